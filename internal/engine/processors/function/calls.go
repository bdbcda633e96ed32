package function

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/contract/mask"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// carefulCalls is the number of calls that are made in careful mode after each pulse, the periodic progress check.
// A careful call is timed, and its output can always be undone. This costs up to a microsecond per call. Later
// calls do without it, because a function that is so fast is cheap to run again.
const carefulCalls = 512

// openCalls is the number of calls that are "open" after each pulse, the periodic progress check. While an open
// call runs, the records after its own can be handed to other batches. This costs about 10 ns per call, which
// would noticeably slow down a function that is fast enough to exceed this number.
const openCalls = 1 << 17

// caller calls a per-record function, and applies the rules of processor.Calls, such as retries.
type caller[R any] struct {
	*env
	ctx     context.Context
	f       func(R) error
	results results
	took    time.Duration // how long the latest call took; 0 if it wasn't timed (see carefulCalls)
	isRetry bool          // the batch begins with a retry

	slow     *time.Timer
	mu       sync.Mutex
	watching bool // a call is running, so the current record doesn't change

	// moving is locked except during an open call (see openCalls), so that returnRecords can safely read the current
	// record.
	moving   sync.Mutex
	ended    bool
	stopLate func() // nil before the first call
}

// callEach calls f for each record, until the batch ends or stops.
func callEach[R any](ctx context.Context, e *env, read reader[R], results results, f func(R) error) error {
	c := &caller[R]{env: e, ctx: ctx, f: f, results: results}
	c.slow = time.AfterFunc(processor.SlowCall, c.showSlow)
	defer c.slow.Stop()
	c.moving.Lock()
	defer c.end()
	if err := read(ctx, e, c.call); err != processor.ErrStopped {
		return err
	}
	return nil
}

// end waits for any running call of returnRecords, and makes later calls of returnRecords do nothing.
func (c *caller[R]) end() {
	c.ended = true
	c.moving.Unlock()
	if c.stopLate != nil {
		c.stopLate()
	}
}

// returnRecords gives up all records after the one that the function is working on, so that other batches can take them.
func (c *caller[R]) returnRecords() {
	c.moving.Lock()
	defer c.moving.Unlock()
	if !c.ended {
		c.Calls.ReturnRecords(c.mark())
		c.isLast = c.Calls.Returned(c.index + 1)
	}
}

func (c *caller[R]) call(record R) error {
	if c.stopLate == nil {
		c.stopLate = c.Calls.WhenLate(c.returnRecords)
		c.isRetry = c.Calls.Rules().FirstRetry > 0
	}
	c.sincePulse++
	c.careful = c.sincePulse <= carefulCalls
	if c.careful && c.index > 0 && c.Calls.Overdue() && c.Calls.HandBack(c.mark()) {
		return processor.ErrStopped
	}
	err := c.try(record)
	if err == nil && c.took < processor.NotableCall && !c.isRetry {
		return c.results.keep()
	}
	return c.settle(record, err)
}

func (c *caller[R]) mark() processor.Mark {
	file, offset := c.place()
	return processor.Mark{Index: c.index, File: file, Offset: offset}
}

// try makes one call. Its error is a *BadRecord or a *processor.Failure.
func (c *caller[R]) try(record R) (err error) {
	must(c.permit(c.ctx))
	var began time.Time
	c.each = true
	c.took = 0
	if c.careful {
		began = time.Now()
		c.watch(true)
	}
	open := c.sincePulse <= openCalls
	if open {
		c.moving.Unlock()
	}
	defer func() {
		if open {
			c.moving.Lock()
		}
		if c.careful {
			c.took = time.Since(began)
			c.watch(false)
		}
		if c.each { // each is still set, so the function panicked instead of returning
			v := recover()
			if _, left := v.(stop); left {
				panic(v)
			}
			err = c.fault("panicked", v, debug.Stack())
			c.each = false
		}
	}()
	if err = c.f(record); err != nil && !errors.As(err, new(*BadRecord)) {
		err = c.fault("failed", err, nil)
	}
	c.each = false
	// Load first, so that concurrent batches don't contend for the cache line.
	if err == nil && !c.hasSucceeded.Load() {
		c.hasSucceeded.Store(true)
	}
	return err
}

// settle handles a call that was slow, or that failed with err. It retries a failed call, and gives up on the
// record if no retry succeeds.
func (c *caller[R]) settle(record R, err error) error {
	shown := c.Calls.Item(format.ReportOf(c.bad("")))
	for retry := c.Calls.Rules().FirstRetry + 1; ; retry++ {
		// An interrupted call says nothing about its record. Check the context rather than the error, because
		// libraries report a cancellation in many ways.
		if err != nil && c.ctx.Err() != nil {
			return context.Cause(c.ctx)
		}

		failure, failed := err.(*processor.Failure)
		var reason string
		if failed {
			reason = failure.Detail.GetBadRecords()[0].GetReason()
		} else if bad, is := errors.AsType[*BadRecord](err); is {
			reason = mask.Own().Whole(bad.Reason)
		}
		shown.Called(c.took, reason)
		last := !failed || retry > c.Calls.Rules().Retries
		if last && retry > 1 {
			c.Calls.Retried(1, !failed)
		}
		switch {
		case err == nil:
			shown.Succeeded()
			return c.results.keep()
		case !failed:
			if !c.results.drop() {
				return processor.Fatal("function %s emitted values for a bad record%s: return the BadRecord before you call emit",
					c.name, format.Where(c.place()))
			}
			return shown.GaveUp(reason, err)
		case !c.results.drop():
			return failure // some values were already written, so the whole batch must run again
		case last:
			return shown.GaveUp(reason, c.guarded().GiveUp(c.mark(), c.bad(reason), failure))
		}
		c.Calls.Failed(c.took, reason)
		if retry == 1 && c.Log != nil && !c.logged.Swap(true) {
			c.Log(fmt.Appendf(nil, "%v; trying again\n", failure))
		}
		if c.Calls.Postpone(retry, c.hasSucceeded.Load(), c.mark(), failure) {
			return shown.GaveUp(reason, processor.ErrStopped)
		}
		select {
		case <-time.After(c.Calls.Pause(retry, c.hasSucceeded.Load())):
		case <-c.ctx.Done():
			return context.Cause(c.ctx)
		}
		c.careful = true
		err = c.try(record)
	}
}

// watch starts or stops watching the current call. If a watched call is slow, its record is reported to the user.
func (c *caller[R]) watch(on bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.watching = on
	if on {
		c.slow.Reset(processor.SlowCall)
	} else {
		c.Calls.Slow("")
	}
}

func (c *caller[R]) showSlow() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.watching {
		bad := c.bad("")
		c.Calls.Slow(format.Excerpt(bad.Record, protocol.MaxBadRecordBytes) + format.Where(bad.File, bad.Offset))
	}
}

// permit waits until the job's rate limit allows another call.
func (e *env) permit(ctx context.Context) error {
	if e.Permit == nil {
		return nil
	}
	return e.Permit(ctx)
}
