package python

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/keystate"
	"github.com/millrace/millrace/internal/engine/processor"
)

// talk is one batch's conversation with a Python process. It makes the batch's calls by the rules of
// processor.Calls, with one request open at a time. While it waits for an answer, it writes the results of the
// previous request and prepares the next block.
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
	masked   []string // the input columns passed as masked numpy arrays
	notes    noter
	held     *spool          // results of finished calls that are not passed on yet
	merger   *merger         // the output for the options `filter` and `column`; otherwise nil
	states   *keystate.Table // nil unless the function has a state for each key
	finished int64           // the number of finished input records, including bad ones
	retried  *processor.Item // the record whose failed call is being retried, or nil

	inputSchema *arrow.Schema // set at the end of the input; nil if the input had no record batch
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
	t.openStates()
	if err := t.eachBlock(t.callBlock); err != nil && !errors.Is(err, processor.ErrStopped) {
		return err
	}
	if err := t.expire(); err != nil {
		return err
	}
	return t.finishResults()
}

// callBlock calls the function for all records of a block. It returns an error if the batch can't continue.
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

// callEmpty calls a batch function with no records, because the result may still have columns or a total. There
// are two exceptions, since many models refuse an empty table. If batches are sized by time, a batch is empty only
// by chance. Then only the stage's first batch makes the call, in case all batches are empty, and it ignores a
// failure. In a stream, every empty batch makes the call, and ignores a failure too.
func (t *talk) callEmpty(b *block) (err error) {
	switch rules := t.attempt.Calls.Rules(); {
	case rules.For == 0 && !rules.Endless:
		err = t.callBatch(b, 0)
	case t.attempt.Position == 0, rules.Endless:
		_, err = t.request(b, 0, 0)
	}
	return err
}

// mark returns the position of the block's next record in the input.
func (t *talk) mark(b *block) processor.Mark {
	file, offset := b.place(b.next)
	return processor.Mark{Index: t.finished, File: file, Offset: offset}
}

// finish counts the block's next n records as read. It also skips any bad records that lie among these records or
// directly after them.
func (t *talk) finish(b *block, n int) error {
	t.attempt.Calls.Repeated(int64(max(0, min(b.repeats-b.next, n))))
	t.attempt.Read(int64(n), b.bytes(b.next, b.next+n))
	b.next += n
	t.finished += int64(n)
	for ; len(b.unfit) > 0 && b.unfit[0].before <= b.next; b.unfit = b.unfit[1:] {
		if t.attempt.Calls.Returned(t.finished) {
			return processor.ErrStopped
		}
		t.finished++
		if err := t.attempt.SkipUnread(b.unfit[0].BadRecord); err != nil {
			return err
		}
	}
	return nil
}

// mayRepeat reports whether the function may be called again for a good record. That can be necessary to isolate a
// bad record.
func (t *talk) mayRepeat() bool {
	return t.attempt.Calls != nil && (t.attempt.Calls.Rules().Retries > 0 || t.attempt.MaySkip)
}

// resume runs a retry that an earlier batch postponed. The record to retry is this batch's only record.
func (t *talk) resume(b *block) error {
	b.repeats = b.next + 1
	f, err := t.request(b, b.next+1, t.attempt.Calls.Rules().FirstRetry)
	if f != nil {
		return t.settle(b, f)
	}
	t.attempt.Calls.Retried(0, err == nil)
	return err
}

// callEach calls a per-record function for the block's next record, and possibly for further records up to index
// `end`.
func (t *talk) callEach(b *block, end int) error {
	f, err := t.request(b, end, 0)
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

// callBatch calls a batch function with the block's records from b.next up to `end`. If the call fails, it splits
// the records in half and calls the function for each half.
func (t *talk) callBatch(b *block, end int) error {
	f, err := t.request(b, end, 0)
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
		f, err = t.retry(b, end, f)
		if f == nil {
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

// settle handles a failed call for the block's next record. It retries the call. If the call keeps failing, it
// skips the record or gives up.
func (t *talk) settle(b *block, f *fault) error {
	// The process failed between two calls, and the next record was already released to another batch. Stop
	// without blaming that record.
	if t.attempt.Calls.Returned(t.finished) {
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

// retry repeats a failed call. It returns nil if a retry succeeded, and otherwise the last fault. If another call
// in a shared process may have caused a fault, retry tries again in a separate process rather than return that
// fault.
func (t *talk) retry(b *block, end int, f *fault) (_ *fault, err error) {
	calls := t.attempt.Calls
	made := calls.Rules().FirstRetry
	retries := calls.Rules().Retries
	again := made < retries || f.shared && t.mayRepeat()
	if made > 0 && !again {
		calls.Retried(0, false)
	}
	for n := made + 1; again && f.kind != faultBad; n++ {
		hasSucceeded := t.succeededFor.Load() == t.attempt.JobID
		if t.mayPostpone(b, f) && calls.Postpone(n, hasSucceeded, t.mark(b), t.failure(f, t.failedRecord(f, b, b.next))) {
			return nil, t.retried.GaveUp(f.reason, processor.ErrStopped)
		}
		if err := t.pause(calls.Pause(n, hasSucceeded)); err != nil {
			return nil, err
		}
		b.repeats = max(b.repeats, end)
		if n >= retries && t.endsAlone(f) {
			f, err = t.requestAlone(b, end, n)
		} else {
			f, err = t.request(b, end, n)
		}
		again = f != nil && (n < retries || f.shared)
		if !again {
			// Pass 0 as the number of records, because the method finish counts them.
			calls.Retried(0, f == nil)
		}
	}
	return f, err
}

// endsAlone reports whether the last retry after a fault needs its own process.
func (t *talk) endsAlone(f *fault) bool { return f.shared || f.kind == faultCrash && t.sharesProcess }

// mayPostpone reports whether the next retry can be left to a later batch. A later batch starts without this
// batch's state. So the retry must stay here if it needs its own process, or if the function was already called
// for later records.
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

// logFirst logs a failed call for the records [from, end), if it is the step's first failed call. A stream runs
// for months, so there every failed call is logged. Nothing is logged while failures are expected, as during an
// outage.
func (t *talk) logFirst(f *fault, b *block, from, end int) {
	if t.attempt.Log == nil || f.kind == faultBad || t.attempt.Calls.Rules().Probes {
		return
	}
	// Outside a stream, don't log a call that can't be repeated, because the job then fails immediately.
	if t.attempt.Calls.Rules().Endless || t.mayRepeat() && t.loggedFor.Swap(t.attempt.JobID) != t.attempt.JobID {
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
