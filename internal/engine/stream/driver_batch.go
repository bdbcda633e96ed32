package stream

import (
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/stream/autotune"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file applies pace.BatchPolicy, the rule for a job that names a batch size or an interval.

// batchingState is the rule for a stream's batches, and what has come of it.
type batchingState struct {
	autotune.BatchPolicy
	lastBatchRecords   int64         // the size of the last batch
	lastBatchWait      time.Duration // the time from the last batch's first record until it was cut
	warnedShortBatches bool          // the user knows that the latency target leaves batches short
}

// batchPolicyFromSpec returns the size and the interval that a job names. The size of a function's calls counts only if the
// function comes before any groups or DISTINCT, because later steps don't get the input's records.
func batchPolicyFromSpec(plan *workpb.StreamStep, spec *pb.JobSpec) autotune.BatchPolicy {
	policy := autotune.BatchPolicy{RecordsPerBatch: int64(spec.GetBatch().GetRecords()), Interval: spec.GetBatch().GetInterval().AsDuration()}
	for _, step := range slices.Concat(plan.GetRows(), plan.GetStateful()) {
		policy.RecordsPerCall = max(policy.RecordsPerCall, int64(step.GetPython().GetOptions().GetSize()))
	}
	return policy
}

// usesExplicitBatches reports whether the job's size and interval decide the next bundle.
func (d *driver) usesExplicitBatches() bool {
	return d.batching.IsExplicit() && !d.needsSingleRecordBundles()
}

// takeBundleInput removes the next bundle's records from the buffer. The bundle has about the measured size in bytes, unless the
// job names a size or an interval. For the other arguments, see sources.Buffer.Take.
func (d *driver) takeBundleInput(tunedBytes int64, before time.Time, until sources.Positions) []sources.Chunk {
	if !d.usesExplicitBatches() {
		return d.inputBuffer.Take(tunedBytes, before, until)
	}
	records := d.batching.MaxBundleRecords(d.inputBuffer.EstimateRecords(tunedBytes, before))
	return d.inputBuffer.TakeRecords(records, sources.MaxBatchBytes, before, until)
}

// enqueueNewInput cuts a bundle of new input, and reports whether there was any. It remembers the size and the wait of a
// batch, and says once if the latency target has ended a batch early.
func (l *leasedDriver) enqueueNewInput(tunedBytes int64, now time.Time) bool {
	if !l.usesExplicitBatches() {
		return l.enqueueBundle(l.takeBundleInput(tunedBytes, now.Add(-l.recordDelay), nil), now)
	}
	b := &l.batching
	first, complete := l.inputBuffer.NextBatchTimes(l.recordDelay)
	due, incomplete := b.BatchDueAt(first, complete, &l.bundleSizer)
	chunks := l.takeBundleInput(tunedBytes, now.Add(-l.recordDelay), nil)
	records := sources.CountRecords(chunks)
	b.lastBatchRecords = records / b.CountBatches(records)
	b.lastBatchWait = max(now.Sub(first), 0)
	endedByLatency := incomplete && b.Interval == 0 && !due.After(now)
	if endedByLatency && records < b.BatchRecords() && !b.warnedShortBatches {
		b.warnedShortBatches = true
		l.logAndSaveNote(note.ShortBatches.New("records", fmt.Sprint(records), "size", fmt.Sprint(b.BatchRecords()), "latency", l.epochTuner.LatencyTarget.String()))
	}
	return l.enqueueBundle(chunks, now)
}

// enqueueLastBatch ends the waiting batch when the job is told to stop. A later run may be unable to read the batch's
// records, because they came from standard input or from a file that is now deleted.
func (l *leasedDriver) enqueueLastBatch(now time.Time) {
	if !l.usesExplicitBatches() || !l.refreshTablesIfDue(now) {
		return
	}
	if _, complete := l.inputBuffer.NextBatchTimes(l.recordDelay); complete.IsZero() || l.job.GetSpec().GetSource().GetStdin() {
		l.enqueueNewInput(0, now)
	}
}

// warnDroppedBatch tells the user if a stream stops before a batch from standard input has its results.
func (l *leasedDriver) warnDroppedBatch(now time.Time) {
	waiting, _, _, _ := l.inputBuffer.PendingInput() //nolint:errcheck // the job ends anyway
	for b := range l.pool.queuedBundles {
		waiting += totalChunkBytes(b.chunks)
	}
	if waiting > 0 && l.usesExplicitBatches() && l.job.GetSpec().GetSource().GetStdin() {
		l.lossReporter.recordInputWarning(fmt.Sprintf("the stream stops without results for %d bytes of standard input, which it can't read again: "+
			"to finish all records, end the input in place of the stream", waiting), now)
	}
}

// String describes the last batch for the stream's status, with each wanted value beside the measured one.
func (b *batchingState) String() string {
	text := "the last batch had " + formatCount(b.lastBatchRecords, "record")
	if b.BatchRecords() > 0 {
		text += fmt.Sprintf(" (%d wanted)", b.BatchRecords())
	}
	text += fmt.Sprintf(" after %s", b.lastBatchWait.Round(10*time.Millisecond))
	if b.Interval > 0 {
		text += fmt.Sprintf(" (%s wanted)", b.Interval)
	}
	return text
}
