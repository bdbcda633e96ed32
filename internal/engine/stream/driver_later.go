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

// laterCalls runs the user's programs and functions that come after a GROUP BY or a DISTINCT, over the rows of one
// epoch. It has its own queue, which handles outages in the same way as the driver's queue. The driver waits
// meanwhile, so only this epoch's rows are available to test whether an outage is over.
type laterCalls struct {
	*lease
	links []chain.Link
	first *workpb.Step // the plan of links[0]
	rows  []arrow.RecordBatch

	queue  *queue.Queue[*rowRange]
	reason string // see crew.reason
}

// rowRange is a range [from, to) of an epoch's rows, together with the output of the steps for these rows.
type rowRange struct {
	from, to int64
	answer
}

// afterState runs the steps that come after the stream's GROUP BY or DISTINCT over the given rows.
func (l *lease) afterState(steps []*workpb.Step, links []chain.Link, batches processor.Records, to *sink.Results) error {
	if l.dryRun || !mayProbe(steps, l.job.GetSpec()) {
		return l.through(l.ctx, l.a, links, batches, to)
	}
	queries := slices.IndexFunc(steps, func(s *workpb.Step) bool { return s.GetSql() == nil })
	var rows sink.Results
	defer rows.Release()
	if queries > 0 {
		if err := l.through(l.ctx, l.a, links[:queries], batches, &rows); err != nil {
			return err
		}
		batches = records(nil)
	}
	for batch, err := range batches {
		if err == nil {
			err = rows.WriteRecords(batch)
		}
		if err != nil {
			return err
		}
	}
	if rows.Count() == 0 {
		return nil
	}
	c := &laterCalls{lease: l, links: links[queries:], first: steps[queries], rows: rows.Records, queue: queue.New[*rowRange]("")}
	c.queue.Join(true)
	c.queue.Cut(&rowRange{to: rows.Count()}, 0, 0)
	defer func() {
		for e := range c.queue.All() {
			e.Value.made.Release()
		}
	}()
	return c.finishAll(to)
}

// finishAll runs the steps until every row has either succeeded or been dead-lettered.
func (c *laterCalls) finishAll(to *sink.Results) error {
	halt := c.halt
	for {
		for e := c.queue.Pop(); e != nil; e = c.queue.Pop() {
			to.Take(&e.Value.made)
			if err := c.account(&e.Value.answer); err != nil {
				return err
			}
		}
		now := time.Now()
		o := c.queue.Outage()
		c.tellWait(o, c.reason, now)
		if c.queue.Len() == 0 {
			return nil
		}
		if c.notice.status != "" {
			c.tell(now)
			c.a.Status(c.notice.status)
			c.report(c.notice.since, now)
		}
		if o.Exhausted && blocksInVain(o, now) {
			c.queue.GiveUp()
		}
		if orders := c.queue.Assign(now); len(orders) > 0 {
			if err := c.execute(orders[0]); err != nil {
				return err
			}
			continue
		}
		select {
		case <-time.After(c.queue.Due(now).Sub(now)):
		case <-halt:
			halt = nil
			c.noteUnsaved(o.Since)
		case <-c.ctx.Done():
			return context.Cause(c.ctx)
		}
	}
}

// noteUnsaved warns a user who stops the stream while rows are waiting for a call to succeed. The state already
// includes those rows, so no checkpoint can be written. The next run starts from the previous checkpoint, and
// writes some results again unless the sink stores committed offsets.
func (c *laterCalls) noteUnsaved(waitsSince time.Time) {
	if _, keepsOffsets := c.sink.(sink.Marked); c.draft != nil && !keepsOffsets {
		c.show(note.StreamUnsaved.New())
		c.report(waitsSince, time.Now())
	}
}

// execute runs the steps once for an assignment from the queue, and reports the outcome to the queue.
func (c *laterCalls) execute(order queue.Assignment[*rowRange]) error {
	e := order.Bundle
	r := order.Bundle.Value
	if err := c.process(r, r.from, r.to, modeOf(c.queue, e, true)); err != nil {
		return err
	}
	now := time.Now()
	c.queue.Succeeded(c.queue.Answer(order.To, e.Name, 0), r.succeeded, now)
	if r.failed == nil || e.IsBad() {
		return nil
	}
	at := r.from + r.failed.after
	if at == r.from {
		r.made.Release()
	}
	var after []queue.Part[*rowRange]
	if at+1 < r.to {
		after = append(after, queue.Part[*rowRange]{Value: &rowRange{from: at + 1, to: r.to}})
	}
	c.queue.Hold(e, at > r.from, r.failed.step, now, queue.Part[*rowRange]{Value: &rowRange{from: at, to: at + 1}}, after...)
	c.reason = r.failed.reason
	return nil
}

// process runs the steps over the rows [from, to) of a range, and finds a failed row by bisection, like
// execution.process.
func (c *laterCalls) process(r *rowRange, from, to int64, mode callMode) error {
	w := &watch{callMode: mode, locate: func(step *callingStep, at processor.Mark) (after, size int64) {
		if step.planned != c.first {
			return 0, 0
		}
		return at.Index, 1
	}}
	rows := c.rowsIn(from, to)
	defer rows.Release()
	run := func() error { return c.run(r, w, rows.Records) }
	err := run()
	if mode.last {
		err = retryRun(c.ctx, err, run)
	}
	call, isCall := errors.AsType[*callFailure](err)
	r.succeeded |= w.succeeded
	switch {
	case err == nil:
		r.failed = w.failed
	case !isCall, c.ctx.Err() != nil:
		return err
	case to-from == 1:
		r.failed = call.record(0, 1)
		if mode.last {
			r.bad = append(r.bad, format.NewBadRecord("", -1, format.RowText(rows.Records[0], 0), r.failed.reason))
		}
	default:
		half := (from + to) / 2
		mode.hurries = true
		if err := c.process(r, from, half, mode); err != nil || r.failed != nil {
			return err
		}
		return c.process(r, half, to, mode)
	}
	if r.failed != nil {
		r.failed.after += from - r.from
	}
	return nil
}

// rowsIn returns the rows [from, to). The caller releases them.
func (c *laterCalls) rowsIn(from, to int64) *sink.Results {
	rows := &sink.Results{}
	for _, batch := range c.rows {
		if first, end := max(from, 0), min(to, batch.NumRows()); first < end {
			rows.Records = append(rows.Records, batch.NewSlice(first, end))
		}
		from -= batch.NumRows()
		to -= batch.NumRows()
	}
	return rows
}

// run runs the steps over some rows of a range. It keeps the results and the reported bad records only if the run
// succeeds.
func (c *laterCalls) run(r *rowRange, w *watch, rows []arrow.RecordBatch) error {
	e := c.newExecution(w.in(c.ctx), c.a, &bundle{maySkip: c.a.MaySkip})
	defer e.made.Release()
	e.a.Count = c.a.Count
	e.a.Note = c.a.Note
	err := c.through(e.ctx, e.a, c.links, records(rows), &e.made)
	if err == nil {
		r.made.Take(&e.made)
		r.bad = append(r.bad, e.bad...)
	}
	return err
}
