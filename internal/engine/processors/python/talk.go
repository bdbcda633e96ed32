package python

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/jobspec"
)

// talk makes the calls of one batch, by the rules of processor.Calls. It has one request open at a
// time. Meanwhile it passes on the results of the previous request, and prepares the next block.
type talk struct {
	*function
	ctx     context.Context
	attempt *processor.Attempt
	in      processor.Input
	out     processor.Output

	process  *process  // nil if the batch has none at the moment
	alone    bool      // the next request must not share its process
	declared *declared // nil unless the stage declares its columns
	// given is the schema of the records whose results are being written. It is nil for lines.
	given    *arrow.Schema
	masked   []string // see block.masked
	notes    noter
	held     *spool          // results of finished calls that are not passed on yet
	merger   *merger         // the output, if the function keeps its records
	finished int64           // records of the input, including bad ones
	retried  *processor.Item // the record that settle handles, or nil
}

// Run calls the function for the records of one batch.
func (f *function) Run(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	t := &talk{function: f, ctx: ctx, attempt: a, in: in, out: out}
	if jobspec.KeepsRecords(f.options) {
		t.merger = &merger{Output: takingUnread(ctx, out), options: f.options, ofLines: in.Format == pb.Format_FORMAT_LINES}
		t.out = t.merger
		defer func() { releaseBatches(t.merger.waiting) }()
	}
	defer t.closeResults()
	defer t.release()
	err := t.run()
	if errors.As(err, new(unwritable)) {
		return processor.Fatal("the result of %s can't be written: %v", t.called, err)
	}
	return err
}

func (t *talk) run() error {
	if t.attempt.StartOnly {
		return t.acquire()
	}
	if err := t.openResults(); err != nil {
		return err
	}
	if err := t.acquire(); err != nil {
		return err
	}
	if err := t.eachBlock(t.callBlock); err != nil && !errors.Is(err, processor.ErrStopped) {
		return err
	}
	return t.finishResults()
}

// callBlock finishes the records of a block, or returns the error that prevents this.
func (t *talk) callBlock(b *block) error {
	t.attempt.Calls.Begin()
	err := t.finish(b, 0)
	mayAddRecords := t.takesWholeBatch() && t.merger == nil
	if err == nil && b.len() == 0 && mayAddRecords {
		err = t.callEmpty(b)
	}
	for err == nil && b.next < b.len() {
		switch {
		case t.finished > 0 && t.attempt.Calls.Overdue() && t.attempt.Calls.HandBack(t.mark(b)):
			err = processor.ErrStopped
		case t.attempt.Calls.Rules().FirstRetry > 0:
			err = t.resume(b)
		case t.options.GetBatches():
			err = t.callBatch(b, b.len())
		case t.sharesProcess, t.attempt.Permit != nil, t.attempt.Calls.Overdue():
			err = t.callEach(b, b.next+1)
		default:
			err = t.callEach(b, min(b.next+int(t.pace.Load()), b.len()))
		}
	}
	if err == nil {
		t.attempt.Read(0, b.partBytes)
	}
	return err
}

// callEmpty calls a batch function with no records, because its result may still have columns or a total. But a
// batch that is sized by time is empty only by chance, and many models refuse an empty table. So among such
// batches only the first makes this call, in case all batches are empty, and a failure of the call is ignored. In
// a stream, a failure is ignored too.
func (t *talk) callEmpty(b *block) (err error) {
	switch rules := t.attempt.Calls.Rules(); {
	case rules.For == 0 && !rules.Endless:
		err = t.callBatch(b, 0)
	case t.attempt.Position == 0, rules.Endless:
		_, err = t.request(b, 0)
	}
	return err
}

// mark locates the block's next record.
func (t *talk) mark(b *block) processor.Mark {
	file, offset := b.place(b.next)
	return processor.Mark{Index: t.finished, File: file, Offset: offset}
}

// finish counts the block's next n records as read, and skips the bad records among them and right after them.
func (t *talk) finish(b *block, n int) error {
	t.attempt.Calls.Repeated(int64(max(0, min(b.repeats-b.next, n))))
	t.attempt.Read(int64(n), b.bytes(b.next, b.next+n))
	b.next, t.finished = b.next+n, t.finished+int64(n)
	for ; len(b.unfit) > 0 && b.unfit[0].before <= b.next; b.unfit = b.unfit[1:] {
		if t.attempt.Calls.Released(t.finished) {
			return processor.ErrStopped
		}
		t.finished++
		if err := t.attempt.SkipUnread(b.unfit[0].BadRecord); err != nil {
			return err
		}
	}
	return nil
}

// mayRepeat reports whether a good record may be called again, to get past a bad one.
func (t *talk) mayRepeat() bool {
	return t.attempt.Calls != nil && (t.attempt.Calls.Rules().Retries > 0 || t.attempt.MaySkip)
}

// resume makes the postponed retry of the batch's only record.
func (t *talk) resume(b *block) error {
	b.repeats = b.next + 1
	f, err := t.request(b, b.next+1)
	if f != nil {
		return t.settle(b, f)
	}
	t.attempt.Calls.Retried(0, err == nil)
	return err
}

// callEach calls a per-record function for one or more of the block's records before end.
func (t *talk) callEach(b *block, end int) error {
	f, err := t.request(b, end)
	if f == nil {
		return err
	}
	failed := b.next + f.lost
	if f.lost > 0 && !t.mayRepeat() {
		return t.failure(f, t.failedRecord(f, b, failed))
	}
	t.logFirst(f, b, failed, failed+1)
	for b.repeats = max(b.repeats, failed); b.next < failed; {
		if err := t.callEach(b, failed); err != nil {
			return err
		}
	}
	return t.settle(b, f)
}

// callBatch calls a batch function with the block's records before end. If the call fails, it splits the records
// in half and calls the function for each half.
func (t *talk) callBatch(b *block, end int) error {
	f, err := t.request(b, end)
	if f == nil {
		return err
	}
	t.logFirst(f, b, b.next, end)
	n := end - b.next
	switch fixed := t.takesWholeBatch() && !t.attempt.Divisible; {
	case n == 1:
		return t.settle(b, f)
	case n == 0 || !t.mayRepeat():
		return t.failure(f, nil)
	case fixed && n == b.len():
		if f, err = t.retry(b, end, f); f == nil {
			return err
		}
		if !t.attempt.MaySkip {
			f.class = pb.OutcomeClass_OUTCOME_CLASS_FATAL // the retries are used up
			return t.failure(f, nil)
		}
	}
	b.repeats = b.len()
	if err := t.callBatch(b, b.next+n/2); err != nil {
		return err
	}
	return t.callBatch(b, end)
}

// settle handles the failed call of the block's next record: it retries, skips or gives up.
func (t *talk) settle(b *block, f *fault) error {
	// The process failed between two calls, and the next record already belongs to another batch.
	if t.attempt.Calls.Released(t.finished) {
		return processor.ErrStopped
	}
	t.retried = t.attempt.Calls.Item(format.ReportOf(b.bad(b.next, ""))).Called(f.took, f.reason)
	defer func() { t.retried = nil }()
	f, err := t.retry(b, b.next+1, f)
	if f == nil {
		return err
	}
	if bad := t.failedRecord(f, b, b.next); f.kind == faultBad {
		err = t.attempt.Skip(bad)
	} else {
		err = t.attempt.GiveUp(t.mark(b), bad, t.failure(f, bad))
	}
	if t.retried.GaveUp(f.reason, err) == nil {
		return t.finish(b, 1)
	}
	if b.next < b.repeats {
		t.attempt.Calls.Repeated(1)
	}
	return err
}

// retry repeats a failed call. It returns the last fault, or nil if a call succeeded. It never ends with a fault
// that another call may have caused.
func (t *talk) retry(b *block, end int, f *fault) (_ *fault, err error) {
	calls := t.attempt.Calls
	made, retries := calls.Rules().FirstRetry, calls.Rules().Retries
	again := made < retries || f.shared && t.mayRepeat()
	if made > 0 && !again {
		calls.Retried(0, false)
	}
	for n := made + 1; again && f.kind != faultBad; n++ {
		if t.mayPostpone(b, f) && calls.Postpone(n, t.mark(b), t.failure(f, t.failedRecord(f, b, b.next))) {
			return nil, t.retried.GaveUp(f.reason, processor.ErrStopped)
		}
		if err := t.pause(calls.Pause(n)); err != nil {
			return nil, err
		}
		b.repeats = max(b.repeats, end)
		if n >= retries && t.endsAlone(f) {
			f, err = t.requestAlone(b, end)
		} else {
			f, err = t.request(b, end)
		}
		if again = f != nil && (n < retries || f.shared); !again {
			calls.Retried(0, f == nil) // finish counts the records
		}
	}
	return f, err
}

// endsAlone reports whether the last retry after a fault needs its own process.
func (t *talk) endsAlone(f *fault) bool { return f.shared || f.kind == faultCrash && t.sharesProcess }

// mayPostpone reports whether another batch could make the next retry. That batch would not know about the fault,
// or that later records were already called.
func (t *talk) mayPostpone(b *block, f *fault) bool {
	return t.retried != nil && !t.endsAlone(f) && b.repeats <= b.next+1
}

func (t *talk) pause(length time.Duration) error {
	over := time.After(length)
	if err := t.passOn(); err != nil {
		return err
	}
	select {
	case <-over:
		return nil
	case <-t.ctx.Done():
		return context.Cause(t.ctx)
	}
}

// logFirst logs the step's first failed call, which was for the records [from, end). A stream runs for months, so
// it logs every failed call, except for probes.
func (t *talk) logFirst(f *fault, b *block, from, end int) {
	if t.attempt.Log == nil || f.kind == faultBad || t.attempt.Calls.Rules().Probes {
		return
	}
	// Outside a stream, don't log a call that can't be repeated, because the job then fails immediately.
	if t.attempt.Calls.Rules().Endless || t.mayRepeat() && !t.logged.Swap(true) {
		where := ""
		if end-from == 1 {
			where = format.Where(b.place(from))
		}
		message := t.message(f, where)
		if t.attempt.Calls.Rules().Retries > 0 {
			message += "; trying again"
		}
		t.attempt.Log(fmt.Appendf(nil, "%s\n%s", message, f.traceback))
	}
}
