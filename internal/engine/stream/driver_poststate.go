package stream

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file runs a user's programs and functions that come after a GROUP BY or a DISTINCT. The driver calls them
// itself, over the rows of one epoch, and waits for them.
//
// When a call fails, either the row is bad or the called service is down. A private queue tells these apart, as the
// driver's queue does for bundles (see fail_outage.go). It starts with one range that covers all rows. If row 4 fails,
// the range [0, 10) is split into [0, 4), which is finished, [4, 5), which is held, and [5, 10). A later row's success
// shows that the service works, so row 4 then gets a last try, and is dead-lettered if that fails too.

// postStateRunner runs steps over the rows of one epoch, and retries failed rows during an outage.
type postStateRunner struct {
	*leasedDriver
	steps     []chain.PreparedStep
	firstStep *workpb.Step // the plan of steps[0]
	rows      []arrow.RecordBatch

	queue         *queue.Queue[*rowRange]
	lastHeldError string // see executorPool.lastHeldError
}

// rowRange is a range [from, to) of an epoch's rows, together with the output of the steps for these rows.
type rowRange struct {
	from, to int64
	bundleResult
}

// runPostStateSteps runs the steps that come after the stream's GROUP BY or DISTINCT over the given rows.
func (l *leasedDriver) runPostStateSteps(
	steps []*workpb.Step, prepared []chain.PreparedStep, batches processor.Records, to *sink.EpochResults,
) error {
	if l.isDryRun || !mayRetryDuringOutage(steps, l.job.GetSpec()) {
		return l.runChainOnDriver(l.ctx, l.attempt, prepared, batches, to)
	}

	// Run the leading SQL steps only once, and collect the rows in memory so that any range of them can run again.
	sqlStepCount := slices.IndexFunc(steps, func(s *workpb.Step) bool { return s.GetSql() == nil })
	var rows sink.EpochResults
	defer rows.Release()
	if sqlStepCount > 0 {
		if err := l.runChainOnDriver(l.ctx, l.attempt, prepared[:sqlStepCount], batches, &rows); err != nil {
			return err
		}
		batches = iterateBatches(nil)
	}
	for batch, err := range batches {
		if err != nil {
			return err
		}
		if err := rows.WriteRecords(batch); err != nil {
			return err
		}
	}
	if rows.RecordCount() == 0 {
		return nil
	}

	runner := &postStateRunner{
		leasedDriver: l, steps: prepared[sqlStepCount:], firstStep: steps[sqlStepCount], rows: rows.Records, queue: queue.New[*rowRange](""),
	}
	runner.queue.AddExecutor(true)
	runner.queue.AddBundle(&rowRange{to: rows.RecordCount()}, 0, 0)
	defer func() {
		for e := range runner.queue.All() {
			e.Value.output.Release()
		}
	}()
	return runner.runUntilDone(to)
}

// runUntilDone runs the steps until every row has either succeeded or been dead-lettered.
func (p *postStateRunner) runUntilDone(to *sink.EpochResults) error {
	stopRequested := p.stopRequested
	for {
		for e := p.queue.PopReady(); e != nil; e = p.queue.PopReady() {
			to.MoveFrom(&e.Value.output)
			if err := p.reportBundleResult(&e.Value.bundleResult); err != nil {
				return err
			}
		}

		now := time.Now()
		outage := p.queue.Outage()
		p.updateOutageNotice(outage, p.lastHeldError, now)
		if p.queue.Len() == 0 {
			return nil
		}
		if p.isWaitingOnOutage() { // the driver's main loop is blocked, so report in its place
			p.logLossNotes(now)
			p.attempt.SetStatus(p.outageNotice.statusText)
			p.reportStreamStatus(p.outageNotice.waitStartedAt, now)
		}

		if outage.NothingLeftToTry && areHeldRecordsLikelyBad(outage, now) {
			p.queue.ForceLastTries()
		}
		if assignments := p.queue.AssignBundles(now); len(assignments) > 0 {
			if err := p.runAssignment(assignments[0]); err != nil {
				return err
			}
			continue
		}

		select {
		case <-time.After(p.queue.NextWakeupAt(now).Sub(now)):
		case <-stopRequested:
			stopRequested = nil
			p.warnCannotCheckpoint(outage.StartedAt)
		case <-p.ctx.Done():
			return context.Cause(p.ctx)
		}
	}
}

// warnCannotCheckpoint warns a user who stops the stream while rows are waiting for a call to succeed. The state
// already includes those rows, so no checkpoint can be written. The next run starts from the previous checkpoint, and
// writes some results again unless the sink stores committed offsets.
func (p *postStateRunner) warnCannotCheckpoint(waitsSince time.Time) {
	if _, keepsOffsets := p.sink.(sink.MarkerReader); p.bookmarkDraft != nil && !keepsOffsets {
		p.logNote(note.StreamUnsaved.New())
		p.reportStreamStatus(waitsSince, time.Now())
	}
}

// runAssignment runs the steps once for an assignment from the queue, and reports the outcome to the queue.
func (p *postStateRunner) runAssignment(assignment queue.Assignment[*rowRange]) error {
	e := assignment.Bundle
	r := assignment.Bundle.Value
	if err := p.runWithBisection(r, r.from, r.to, failurePolicyForEntry(p.queue, e, true)); err != nil {
		return err
	}
	now := time.Now()
	p.queue.RecordSucceededSteps(p.queue.RecordResult(assignment.Executor, e.ID, 0), r.succeededSteps, now)
	if r.failedRecord == nil || e.IsLastTry() {
		return nil
	}

	// Split the range into the finished rows, which stay in this entry, the failed row, and the rows after it.
	failedRow := r.from + r.failedRecord.offset
	if failedRow == r.from {
		r.output.Release()
	}
	held := queue.BundlePart[*rowRange]{Value: &rowRange{from: failedRow, to: failedRow + 1}}
	var after []queue.BundlePart[*rowRange]
	if failedRow+1 < r.to {
		after = append(after, queue.BundlePart[*rowRange]{Value: &rowRange{from: failedRow + 1, to: r.to}})
	}
	p.queue.HoldFailedRecord(e, failedRow > r.from, r.failedRecord.stepIndex, now, held, after...)
	p.lastHeldError = r.failedRecord.reason
	return nil
}

// runWithBisection runs the steps over the rows [from, to) of a range. If a call fails for an unknown row, it finds the
// row by bisection, like bundleRun.runWithBisection. It stops at the first failed row, and sets r.failedRecord with an
// offset that counts from the start of the range.
func (p *postStateRunner) runWithBisection(r *rowRange, from, to int64, policy callFailurePolicy) error {
	tracker := &callTracker{callFailurePolicy: policy}
	tracker.locateRecord = func(step *userCodeStep, at processor.RecordPosition) (offset, size int64) {
		if step.plan != p.firstStep {
			return 0, 0 // a later step's positions don't refer to these rows
		}
		return at.Index, 1
	}

	rows := p.sliceRows(from, to)
	defer rows.Release()
	run := func() error { return p.runSteps(r, tracker, rows.Records) }
	err := run()
	if policy.isLastTry {
		err = retryRun(p.ctx, err, run)
	}

	call, isCall := errors.AsType[*callFailure](err)
	r.succeededSteps |= tracker.succeededSteps
	switch {
	case err == nil:
		r.failedRecord = tracker.failedRecord
	case !isCall, p.ctx.Err() != nil:
		return err
	case to-from == 1:
		r.failedRecord = call.toFailedRecord(0, 1)
		if policy.isLastTry {
			text := format.FormatRowAsJSON(rows.Records[0], 0)
			r.badRecords = append(r.badRecords, format.NewBadRecord("", -1, text, r.failedRecord.reason))
		}
	default:
		half := (from + to) / 2
		policy.skipsRetries = true
		if err := p.runWithBisection(r, from, half, policy); err != nil || r.failedRecord != nil {
			return err
		}
		return p.runWithBisection(r, half, to, policy)
	}
	if r.failedRecord != nil {
		r.failedRecord.offset += from - r.from
	}
	return nil
}

// sliceRows returns the rows [from, to). The caller releases them.
func (p *postStateRunner) sliceRows(from, to int64) *sink.EpochResults {
	rows := &sink.EpochResults{}
	for _, batch := range p.rows {
		if first, end := max(from, 0), min(to, batch.NumRows()); first < end {
			rows.Records = append(rows.Records, batch.NewSlice(first, end))
		}
		from -= batch.NumRows()
		to -= batch.NumRows()
	}
	return rows
}

// runSteps runs the steps over some rows of a range. It keeps the results and the bad records only on success.
func (p *postStateRunner) runSteps(r *rowRange, tracker *callTracker, rows []arrow.RecordBatch) error {
	run := p.newBundleRun(tracker.attachToContext(p.ctx), p.attempt, &bundle{maySkipBadRecords: p.attempt.MaySkipBadRecords})
	defer run.output.Release()
	run.attempt.AddToCounter = p.attempt.AddToCounter
	run.attempt.EmitNote = p.attempt.EmitNote
	if err := p.runChainOnDriver(run.ctx, run.attempt, p.steps, iterateBatches(rows), &run.output); err != nil {
		return err
	}
	r.output.MoveFrom(&run.output)
	r.badRecords = append(r.badRecords, run.badRecords...)
	return nil
}
