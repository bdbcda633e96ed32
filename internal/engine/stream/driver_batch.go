package stream

import (
	"fmt"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/stream/pace"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file applies pace.Wanted, the rule for a job that names a batch size or an interval.

// batches is the rule for a stream's batches, and what has come of it.
type batches struct {
	pace.Wanted
	lastRecords int64         // the size of the last batch
	lastWait    time.Duration // the time from the last batch's first record until it was cut
	shortNoted  bool          // the user knows that the latency target leaves batches short
}

// wantedBy returns the size and the interval that a job names. The size of a function's calls counts only if the
// function comes before any groups or DISTINCT, because later steps don't get the input's records.
func wantedBy(plan *workpb.StreamStep, spec *pb.JobSpec) pace.Wanted {
	w := pace.Wanted{Records: int64(spec.GetBatch().GetRecords()), Interval: spec.GetBatch().GetInterval().AsDuration()}
	for _, step := range slices.Concat(plan.GetRows(), plan.GetStateful()) {
		w.Call = max(w.Call, int64(step.GetPython().GetOptions().GetSize()))
	}
	return w
}

// cutsBatches reports whether the job's size and interval decide the next bundle.
func (d *driver) cutsBatches() bool { return d.batches.Named() && !d.cutsSingly() }

// take removes the next bundle's records from the buffer. The bundle has about the measured size in bytes, unless the
// job names a size or an interval. For the other arguments, see sources.Buffer.Take.
func (d *driver) take(measured int64, before time.Time, until sources.Positions) []sources.Piece {
	if !d.cutsBatches() {
		return d.buffer.Take(measured, before, until)
	}
	records := d.batches.Most(d.buffer.Records(measured, before))
	return d.buffer.TakeRecords(records, sources.MaxBatchBytes, before, until)
}

// cutNew cuts a bundle of new input, and reports whether there was any. It remembers the size and the wait of a
// batch, and says once if the latency target has ended a batch early.
func (l *lease) cutNew(measured int64, now time.Time) bool {
	if !l.cutsBatches() {
		return l.cut(l.take(measured, now.Add(-l.delay), nil), now)
	}
	b := &l.batches
	first, complete := l.buffer.Gathered(l.delay)
	due, incomplete := b.Due(first, complete, &l.bundles)
	pieces := l.take(measured, now.Add(-l.delay), nil)
	records := sources.RecordsIn(pieces)
	b.lastRecords = records / b.Batches(records)
	b.lastWait = max(now.Sub(first), 0)
	endedByLatency := incomplete && b.Interval == 0 && !due.After(now)
	if endedByLatency && records < b.Size() && !b.shortNoted {
		b.shortNoted = true
		l.announce(note.ShortBatches.New("records", fmt.Sprint(records), "size", fmt.Sprint(b.Size()), "latency", l.pace.Ceiling.String()))
	}
	return l.cut(pieces, now)
}

// cutLastBatch ends the waiting batch when the job is told to stop. A later run may be unable to read the batch's
// records, because they came from standard input or from a file that is now deleted.
func (l *lease) cutLastBatch(now time.Time) {
	if !l.cutsBatches() || !l.tablesReady(now) {
		return
	}
	if _, complete := l.buffer.Gathered(l.delay); complete.IsZero() || l.job.GetSpec().GetSource().GetStdin() {
		l.cutNew(0, now)
	}
}

// noteDroppedBatch tells the user if a stream stops before a batch from standard input has its results.
func (l *lease) noteDroppedBatch(now time.Time) {
	waiting, _, _, _ := l.buffer.Waiting() //nolint:errcheck // the job ends anyway
	for s := range l.crew.bundles {
		waiting += sizeOf(s.pieces)
	}
	if waiting > 0 && l.cutsBatches() && l.job.GetSpec().GetSource().GetStdin() {
		l.losses.missInput(fmt.Sprintf("the stream stops without results for %d bytes of standard input, which it can't read again: "+
			"to finish all records, end the input in place of the stream", waiting), now)
	}
}

// String describes the last batch for the stream's status, with each wanted value beside the measured one.
func (b *batches) String() string {
	text := "the last batch had " + countOf(b.lastRecords, "record")
	if b.Size() > 0 {
		text += fmt.Sprintf(" (%d wanted)", b.Size())
	}
	text += fmt.Sprintf(" after %s", b.lastWait.Round(10*time.Millisecond))
	if b.Interval > 0 {
		text += fmt.Sprintf(" (%s wanted)", b.Interval)
	}
	return text
}
