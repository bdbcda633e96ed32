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

// The driver normally tunes the size of its bundles itself. This file handles a job that specifies explicit batches
// instead, as in --batch 500 --delay 5s: a bundle is then cut when it has 500 records, or five seconds after its first record.
// autotune.BatchPolicy makes these decisions. The code here applies them, and reports the actual sizes to the user.

// batchingState is a job's batch policy, together with measurements of the last batch.
type batchingState struct {
	autotune.BatchPolicy
	lastBatchRecords   int64         // the size of the last batch
	lastBatchWait      time.Duration // the time from the last batch's first record until it was cut
	warnedShortBatches bool          // the user was warned that the latency target cuts batches short
}

// batchPolicyFromSpec returns the batch size and the delay that a job specifies. The size of a function's calls
// counts only if the function comes before any GROUP BY or DISTINCT, because later steps don't see the input.
func batchPolicyFromSpec(plan *workpb.StreamStep, spec *pb.JobSpec) autotune.BatchPolicy {
	batch := spec.GetBatch()
	policy := autotune.BatchPolicy{RecordsPerBatch: int64(batch.GetRecords()), Delay: batch.GetDelay().AsDuration()}
	for _, step := range slices.Concat(plan.GetRows(), plan.GetStateful()) {
		policy.RecordsPerCall = max(policy.RecordsPerCall, int64(step.GetPython().GetOptions().GetSize()))
	}
	return policy
}

// usesExplicitBatches reports whether the job's size and delay decide the next bundle.
func (d *driver) usesExplicitBatches() bool {
	return d.batching.IsExplicit() && !d.needsSingleRecordBundles()
}

// takeBundleInput removes the next bundle's records from the buffer. The bundle has about tunedBytes, unless the job
// specifies explicit batches. It contains only records that arrived before the given time and, unless until is nil, lie
// before those positions.
func (d *driver) takeBundleInput(tunedBytes int64, before time.Time, until sources.Positions) []sources.Chunk {
	if !d.usesExplicitBatches() {
		return d.inputBuffer.Take(tunedBytes, before, until)
	}
	records := d.batching.MaxBundleRecords(d.inputBuffer.EstimateRecords(tunedBytes, before))
	return d.inputBuffer.TakeRecords(records, sources.MaxBatchBytes, before, until)
}

// enqueueNewInput cuts a bundle of new input, and reports whether there was any. For explicit batches, it also records
// the batch's size and wait, and warns once if the latency target has ended a batch early.
func (l *leasedDriver) enqueueNewInput(tunedBytes int64, now time.Time) bool {
	if !l.usesExplicitBatches() {
		return l.enqueueBundle(l.takeBundleInput(tunedBytes, now.Add(-l.minRecordAge), nil), now)
	}
	b := &l.batching
	first, complete := l.inputBuffer.NextBatchTimes(l.minRecordAge)
	due, incomplete := b.BatchDueAt(first, complete, &l.bundleSizer)
	chunks := l.takeBundleInput(tunedBytes, now.Add(-l.minRecordAge), nil)
	records := sources.CountRecords(chunks)
	b.lastBatchRecords = records / b.CountBatches(records)
	b.lastBatchWait = max(now.Sub(first), 0)
	endedByLatency := incomplete && b.Delay == 0 && !due.After(now)
	if endedByLatency && records < b.BatchRecords() && !b.warnedShortBatches {
		b.warnedShortBatches = true
		l.logAndSaveNote(note.ShortBatches.New(
			"records", fmt.Sprint(records), "size", fmt.Sprint(b.BatchRecords()), "latency", l.epochTuner.LatencyTarget.String()))
	}
	return l.enqueueBundle(chunks, now)
}

// enqueueLastBatch cuts the waiting batch early when the job is stopped. A later run may be unable to read the batch's
// records, because they came from standard input or from a file that is now deleted.
func (l *leasedDriver) enqueueLastBatch(now time.Time) {
	if !l.usesExplicitBatches() {
		return
	}
	if tables := l.refreshTablesIfDue(now); tables != tablesReady {
		return
	}
	_, completeAt := l.inputBuffer.NextBatchTimes(l.minRecordAge)
	if isIncomplete := completeAt.IsZero(); isIncomplete || l.readsPipe {
		l.enqueueNewInput(0, now)
	}
}

// warnDroppedBatch warns the user if a stream stops before a batch from standard input has its results.
func (l *leasedDriver) warnDroppedBatch(now time.Time) {
	waiting, _, _, _ := l.inputBuffer.PendingInput() //nolint:errcheck // the job ends anyway
	for b := range l.pool.queuedBundles {
		waiting += totalChunkBytes(b.chunks)
	}
	if waiting > 0 && l.usesExplicitBatches() && l.readsPipe {
		l.lossReporter.recordSourceNote(note.StoppedBeforeBatch.New("bytes", fmt.Sprint(waiting)), now)
	}
}

// String describes the last batch for the stream's status, with each wanted value beside the measured one.
func (b *batchingState) String() string {
	text := "the last batch had " + note.FormatCount(b.lastBatchRecords, "record")
	if b.BatchRecords() > 0 {
		text += fmt.Sprintf(" (%d wanted)", b.BatchRecords())
	}
	text += fmt.Sprintf(" after %s", b.lastBatchWait.Round(10*time.Millisecond))
	if b.Delay > 0 {
		text += fmt.Sprintf(" (%s wanted)", b.Delay)
	}
	return text
}
