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

// postStateRunner runs the user's programs and functions that come after a GROUP BY or a DISTINCT, over the rows of one
// epoch. It has its own queue, which handles outages in the same way as the driver's queue. The driver waits
// meanwhile, so only this epoch's rows are available to test whether an outage is over.
type postStateRunner struct {
	*lease
	steps     []chain.PreparedStep
	firstStep *workpb.Step // the plan of links[0]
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
func (l *lease) runPostStateSteps(steps []*workpb.Step, links []chain.PreparedStep, batches processor.Records, to *sink.EpochResults) error {
	if l.isDryRun || !mayRetryDuringOutage(steps, l.job.GetSpec()) {
		return l.runChain(l.ctx, l.attempt, links, batches, to)
	}
	queries := slices.IndexFunc(steps, func(s *workpb.Step) bool { return s.GetSql() == nil })
	var rows sink.EpochResults
	defer rows.Release()
	if queries > 0 {
		if err := l.runChain(l.ctx, l.attempt, links[:queries], batches, &rows); err != nil {
			return err
		}
		batches = iterateBatches(nil)
	}
	for batch, err := range batches {
		if err == nil {
			err = rows.WriteRecords(batch)
		}
		if err != nil {
			return err
		}
	}
	if rows.RecordCount() == 0 {
		return nil
	}
	c := &postStateRunner{lease: l, steps: links[queries:], firstStep: steps[queries], rows: rows.Records, queue: queue.New[*rowRange]("")}
	c.queue.AddExecutor(true)
	c.queue.AddBundle(&rowRange{to: rows.RecordCount()}, 0, 0)
	defer func() {
		for e := range c.queue.All() {
			e.Value.output.Release()
		}
	}()
	return c.runUntilDone(to)
}

// runUntilDone runs the steps until every row has either succeeded or been dead-lettered.
func (c *postStateRunner) runUntilDone(to *sink.EpochResults) error {
	halt := c.stopRequested
	for {
		for e := c.queue.PopReady(); e != nil; e = c.queue.PopReady() {
			to.MoveFrom(&e.Value.output)
			if err := c.reportBundleResult(&e.Value.bundleResult); err != nil {
				return err
			}
		}
		now := time.Now()
		o := c.queue.Outage()
		c.updateOutageNotice(o, c.lastHeldError, now)
		if c.queue.Len() == 0 {
			return nil
		}
		if c.outageNotice.statusText != "" {
			c.logLossNotes(now)
			c.attempt.SetStatus(c.outageNotice.statusText)
			c.reportStreamStatus(c.outageNotice.waitStartedAt, now)
		}
		if o.NothingLeftToTry && isOutageWaitFutile(o, now) {
			c.queue.ForceLastTries()
		}
		if orders := c.queue.AssignBundles(now); len(orders) > 0 {
			if err := c.runAssignment(orders[0]); err != nil {
				return err
			}
			continue
		}
		select {
		case <-time.After(c.queue.NextWakeupAt(now).Sub(now)):
		case <-halt:
			halt = nil
			c.warnCannotCheckpoint(o.StartedAt)
		case <-c.ctx.Done():
			return context.Cause(c.ctx)
		}
	}
}

// warnCannotCheckpoint warns a user who stops the stream while rows are waiting for a call to succeed. The state already
// includes those rows, so no checkpoint can be written. The next run starts from the previous checkpoint, and
// writes some results again unless the sink stores committed offsets.
func (c *postStateRunner) warnCannotCheckpoint(waitsSince time.Time) {
	if _, keepsOffsets := c.sink.(sink.MarkerReader); c.bookmarkDraft != nil && !keepsOffsets {
		c.logNote(note.StreamUnsaved.New())
		c.reportStreamStatus(waitsSince, time.Now())
	}
}

// runAssignment runs the steps once for an assignment from the queue, and reports the outcome to the queue.
func (c *postStateRunner) runAssignment(order queue.Assignment[*rowRange]) error {
	e := order.Bundle
	r := order.Bundle.Value
	if err := c.runWithBisection(r, r.from, r.to, failurePolicyForEntry(c.queue, e, true)); err != nil {
		return err
	}
	now := time.Now()
	c.queue.RecordSucceededSteps(c.queue.RecordResult(order.Executor, e.ID, 0), r.succeededSteps, now)
	if r.failedRecord == nil || e.IsLastTry() {
		return nil
	}
	at := r.from + r.failedRecord.offset
	if at == r.from {
		r.output.Release()
	}
	var after []queue.BundlePart[*rowRange]
	if at+1 < r.to {
		after = append(after, queue.BundlePart[*rowRange]{Value: &rowRange{from: at + 1, to: r.to}})
	}
	c.queue.HoldFailedRecord(e, at > r.from, r.failedRecord.stepIndex, now, queue.BundlePart[*rowRange]{Value: &rowRange{from: at, to: at + 1}}, after...)
	c.lastHeldError = r.failedRecord.reason
	return nil
}

// runWithBisection runs the steps over the rows [from, to) of a range, and finds a failed row by bisection, like
// bundleRun.runWithBisection.
func (c *postStateRunner) runWithBisection(r *rowRange, from, to int64, mode callFailurePolicy) error {
	tracker := &callTracker{callFailurePolicy: mode, locateRecord: func(step *userCodeStep, at processor.RecordPosition) (after, size int64) {
		if step.plan != c.firstStep {
			return 0, 0
		}
		return at.Index, 1
	}}
	rows := c.sliceRows(from, to)
	defer rows.Release()
	run := func() error { return c.runSteps(r, tracker, rows.Records) }
	err := run()
	if mode.isLastTry {
		err = retryRun(c.ctx, err, run)
	}
	call, isCall := errors.AsType[*callFailure](err)
	r.succeededSteps |= tracker.succeededSteps
	switch {
	case err == nil:
		r.failedRecord = tracker.failedRecord
	case !isCall, c.ctx.Err() != nil:
		return err
	case to-from == 1:
		r.failedRecord = call.toFailedRecord(0, 1)
		if mode.isLastTry {
			r.badRecords = append(r.badRecords, format.NewBadRecord("", -1, format.FormatRowAsJSON(rows.Records[0], 0), r.failedRecord.reason))
		}
	default:
		half := (from + to) / 2
		mode.skipsRetries = true
		if err := c.runWithBisection(r, from, half, mode); err != nil || r.failedRecord != nil {
			return err
		}
		return c.runWithBisection(r, half, to, mode)
	}
	if r.failedRecord != nil {
		r.failedRecord.offset += from - r.from
	}
	return nil
}

// sliceRows returns the rows [from, to). The caller releases them.
func (c *postStateRunner) sliceRows(from, to int64) *sink.EpochResults {
	rows := &sink.EpochResults{}
	for _, batch := range c.rows {
		if first, end := max(from, 0), min(to, batch.NumRows()); first < end {
			rows.Records = append(rows.Records, batch.NewSlice(first, end))
		}
		from -= batch.NumRows()
		to -= batch.NumRows()
	}
	return rows
}

// runSteps runs the steps over some rows of a range. It keeps the results and the reported bad records only if the run
// succeeds.
func (c *postStateRunner) runSteps(r *rowRange, tracker *callTracker, rows []arrow.RecordBatch) error {
	e := c.newBundleRun(tracker.attachToContext(c.ctx), c.attempt, &bundle{maySkipBadRecords: c.attempt.MaySkipBadRecords})
	defer e.output.Release()
	e.attempt.AddToCounter = c.attempt.AddToCounter
	e.attempt.EmitNote = c.attempt.EmitNote
	err := c.runChain(e.ctx, e.attempt, c.steps, iterateBatches(rows), &e.output)
	if err == nil {
		r.output.MoveFrom(&e.output)
		r.badRecords = append(r.badRecords, e.badRecords...)
	}
	return err
}
