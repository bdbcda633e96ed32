package stream

import (
	"bytes"
	"context"
	"io"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// makeRows runs the steps over the pieces of one fragment. If the plan has a time probe, a query that only reads
// the records' event times, makeRows runs that too. The probe lets records advance the watermark even if the steps
// filter them out.
func (e *execution) makeRows(a *processor.Attempt, pieces []sources.Piece, to *sink.Results) error {
	in := e.input(pieces)
	if len(e.probe) == 0 {
		return e.runUntilTime(a, e.rows, in, to)
	}
	before := e.plan.GetProbe().GetAfter()
	if before > 0 {
		var made sink.Results
		defer made.Release()
		if err := e.runUntilTime(a, e.rows[:before], in, &made); err != nil {
			return err
		}
		in = e.inputOf(&made, e.rows[before-1].Format, pieces[0].Name)
		a = new(*a)
		a.Read = func(int64, int64) {} // these records are not the job's input
	}
	if err := chain.Run(e.ctx, a, e.rows[before:], in, to); err != nil || e.stoppedAtACall() {
		return err
	}
	return e.runProbe(pieces[0].Fragment, in)
}

// stoppedAtACall reports whether the steps have stopped at a failed call. The remaining records run again later, so
// their times must not move the watermark yet.
func (e *execution) stoppedAtACall() bool {
	w, watched := e.ctx.Value(watchKey{}).(*watch)
	return watched && w.failed != nil
}

// inputOf wraps a step's output as the input of the next steps. They may read it more than once.
func (e *execution) inputOf(made *sink.Results, text pb.Format, name string) processor.Input {
	in := processor.Input{Format: text, MaxRecordBytes: e.text.MaxRecordBytes}
	part := processor.Part{Name: name, Given: name, Offset: -1}
	switch {
	case len(made.Records) > 0:
		in.Format, part.Records = pb.Format_FORMAT_ARROW, func(context.Context) processor.Records { return records(made.Records) }
	case len(made.Text) > 0:
		part.Open = func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(made.Text)), nil }
	default:
		return in
	}
	in.Parts = []processor.Part{part}
	return in
}

// silent returns an attempt that reports nothing, for a second run over records. The first run has already counted
// them and reported the bad records.
func (e *execution) silent() *processor.Attempt {
	silent := *e.a
	silent.Read = func(int64, int64) {}
	silent.Note = func(*pb.Note) {}
	silent.MaySkip = true
	silent.Skip = func(*processor.BadRecord) error { return nil }
	return &silent
}

// runProbe runs the time probe, a query that reads only the event times of an input. It records the highest time
// for the fragment.
func (e *execution) runProbe(fragment string, in processor.Input) error {
	var times sink.Results
	defer times.Release()
	err := chain.Run(e.ctx, e.silent(), e.probe, in, &times)
	for _, batch := range times.Records {
		e.see(fragment, batch.Column(0))
	}
	return err
}

// see updates a fragment's highest event time from the times in a column. It ignores times that are too far in the
// future, and reports them in a note.
func (e *execution) see(fragment string, column arrow.Array) {
	high, known := e.high[fragment]
	if !known {
		high = clock.Never
	}
	ahead := clock.At(time.Now().Add(clock.Ahead))
	inFuture := false
	if times, ok := column.(*array.Int64); ok {
		for i, at := range times.Int64Values() {
			switch {
			case times.IsNull(i):
			case clock.Micros(at) > ahead:
				inFuture = true
			default:
				high = max(high, clock.Micros(at))
			}
		}
	}
	e.high[fragment] = high
	if inFuture {
		e.a.Note(note.StreamFutureTimes.New("duration", clock.Ahead.String()))
	}
}

// runUntilTime runs the steps up to the step that assigns event times. If a user's program or function among them
// drops all records, the watermark can't advance, and the user gets a note.
func (e *execution) runUntilTime(a *processor.Attempt, steps []chain.Link, in processor.Input, to *sink.Results) error {
	if err := chain.Run(e.ctx, a, steps, in, to); err != nil || e.stoppedAtACall() {
		return err
	}
	e.lock.Lock()
	dropped := to.Empty() && e.records > 0 && len(e.bad) == 0
	e.lock.Unlock()
	if dropped && slices.ContainsFunc(e.plan.GetRows()[:len(steps)], callsUsersCode) {
		a.Note(note.TimeAfterFilter.New())
	}
	return nil
}
