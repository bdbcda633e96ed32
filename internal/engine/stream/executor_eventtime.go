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
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// This file finds the highest event time in each fragment of a bundle, from which the driver computes the watermark.
//
// Reading the times from the steps' output isn't always enough. With a filter such as WHERE level = 'error', an hour
// without errors would stop the watermark, and leave the last window open. So the plan may contain a separate query
// (StreamStep.Probe) that reads the times of the records before the steps that may drop them.

// runRowSteps runs the steps over the chunks of one fragment, and also the event time query if the plan has one.
func (r *bundleRun) runRowSteps(a *processor.Attempt, chunks []sources.Chunk, to *sink.EpochResults) error {
	in := r.bundleInput(chunks)
	if len(r.eventTimeSteps) == 0 {
		return r.runStepsBeforeEventTime(a, r.rowSteps, in, to)
	}

	// The query may need the output of the first few steps. It then shares that output with the remaining steps.
	stepsBefore := r.plan.GetProbe().GetAfter()
	if stepsBefore > 0 {
		var output sink.EpochResults
		defer output.Release()
		if err := r.runStepsBeforeEventTime(a, r.rowSteps[:stepsBefore], in, &output); err != nil {
			return err
		}
		in = r.outputAsInput(&output, r.rowSteps[stepsBefore-1].OutputFormat, chunks[0].DisplayName)
		a = new(*a)
		a.ReportRead = func(int64, int64) {} // these records are not the job's input
	}

	if err := chain.Run(r.ctx, a, r.rowSteps[stepsBefore:], in, r.outputBudget.limit(to)); err != nil || r.stoppedAtFailedCall() {
		return err
	}
	return r.runEventTimeQuery(chunks[0].Fragment, in)
}

// stoppedAtFailedCall reports whether the steps have stopped at a failed call. The remaining records run again later,
// so their times must not move the watermark yet.
func (r *bundleRun) stoppedAtFailedCall() bool {
	tracker, isTracked := r.ctx.Value(callTrackerKey{}).(*callTracker)
	return isTracked && tracker.failedRecord != nil
}

// outputAsInput wraps a step's output as the input of the next steps. They may read it more than once.
func (r *bundleRun) outputAsInput(output *sink.EpochResults, textFormat pb.Format, name string) processor.Input {
	in := processor.Input{Format: textFormat, MaxRecordBytes: r.inputTemplate.MaxRecordBytes}
	part := processor.Part{Name: name, UserPath: name, Offset: -1}
	switch {
	case len(output.Records) > 0:
		in.Format = pb.Format_FORMAT_ARROW
		part.Records = func(context.Context) processor.Records { return iterateBatches(output.Records) }
	case len(output.Text) > 0:
		part.OpenText = func(context.Context) (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(output.Text)), nil }
	default:
		return in
	}
	in.Parts = []processor.Part{part}
	return in
}

// silentAttempt returns an attempt that reports nothing, for a second run over records. The first run has already
// counted them and reported the bad records.
func (r *bundleRun) silentAttempt() *processor.Attempt {
	silent := *r.attempt
	silent.ReportRead = func(int64, int64) {}
	silent.EmitNote = func(*pb.Note) {}
	silent.MaySkipBadRecords = true
	silent.SkipBadRecord = func(*processor.BadRecord) error { return nil }
	return &silent
}

// runEventTimeQuery runs the event time query over an input, and records the fragment's highest time.
func (r *bundleRun) runEventTimeQuery(fragment string, in processor.Input) error {
	var times sink.EpochResults
	defer times.Release()
	err := chain.Run(r.ctx, r.silentAttempt(), r.eventTimeSteps, in, r.outputBudget.limit(&times))
	for _, batch := range times.Records {
		r.recordMaxEventTime(fragment, batch.Column(0))
	}
	return err
}

// recordMaxEventTime updates a fragment's highest event time from the times in a column. It ignores times that are too
// far in the future, and reports them in a note.
func (r *bundleRun) recordMaxEventTime(fragment string, column arrow.Array) {
	maxTime, known := r.maxEventTimes[fragment]
	if !known {
		maxTime = watermark.MinTime
	}

	futureLimit := watermark.FromTime(time.Now().Add(watermark.MaxFutureSkew))
	inFuture := false
	if times, ok := column.(*array.Int64); ok {
		for i, at := range times.Int64Values() {
			switch {
			case times.IsNull(i):
			case watermark.UnixMicros(at) > futureLimit:
				inFuture = true
			default:
				maxTime = max(maxTime, watermark.UnixMicros(at))
			}
		}
	}

	r.maxEventTimes[fragment] = maxTime
	if inFuture {
		r.attempt.EmitNote(note.StreamFutureTimes.New("duration", watermark.MaxFutureSkew.String()))
	}
}

// runStepsBeforeEventTime runs the steps up to the step that assigns event times. If a user's program or function among
// them drops all records, the watermark can't advance, and the user gets a note.
func (r *bundleRun) runStepsBeforeEventTime(
	a *processor.Attempt, steps []chain.PreparedStep, in processor.Input, to *sink.EpochResults,
) error {
	if err := chain.Run(r.ctx, a, steps, in, r.outputBudget.limit(to)); err != nil || r.stoppedAtFailedCall() {
		return err
	}
	r.lock.Lock()
	dropped := to.IsEmpty() && r.recordCount > 0 && len(r.badRecords) == 0
	r.lock.Unlock()
	if dropped && slices.ContainsFunc(r.plan.GetRows()[:len(steps)], callsUserCode) {
		a.EmitNote(note.TimeAfterFilter.New())
	}
	return nil
}
