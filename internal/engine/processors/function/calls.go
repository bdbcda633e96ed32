package function

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file calls a Go function for each record, with the retries and early ends that processor.CallTracker describes.
// A function may take nanoseconds or hours per record, and the bookkeeping that a slow function needs would dominate
// the time of a fast one. The calls are therefore counted in each progressInterval, and the bookkeeping is dropped as
// the count rises:
//
//    - The first undoableCallsPerInterval calls are timed, and their output can always be rolled back.
//    - The first unlockedCallsPerInterval calls allow the later records to be released while the call runs.
//    - Any further calls are made directly.
//
// A slow function never reaches these limits.

// undoableCallsPerInterval is how many calls per progressInterval are timed and undoable, which costs up to a
// microsecond each. Later calls do without it, because a function that is so fast is cheap to run again.
const undoableCallsPerInterval = 512

// unlockedCallsPerInterval is how many calls per progressInterval run with currentRecordMu unlocked, so that the
// records after their own can be handed to other batches. This costs about 10 ns per call, which would noticeably slow
// down a function that is fast enough to exceed this number.
const unlockedCallsPerInterval = 1 << 17

// recordCaller calls a per-record function, and applies the rules of processor.CallTracker, such as retries.
type recordCaller[R any] struct {
	*attemptState
	ctx              context.Context
	userFunc         func(R) error
	results          callResults
	lastCallDuration time.Duration // how long the latest call took; 0 if it wasn't timed (see undoableCallsPerInterval)
	startsWithRetry  bool          // the batch begins with a retry

	slowCallTimer         *time.Timer
	slowCallMu            sync.Mutex
	isWatchingForSlowCall bool // a call is running, so the current record doesn't change

	// currentRecordMu is locked except while the user's function runs (see unlockedCallsPerInterval), so that
	// releaseLaterRecords can safely read the current record.
	currentRecordMu    sync.Mutex
	hasEnded           bool
	cancelReleaseTimer func() // nil before the first call
}

// callForEachRecord calls f for each record, until the batch ends or stops.
func callForEachRecord[R any](
	ctx context.Context, attempt *attemptState, read recordReader[R], results callResults, f func(R) error,
) error {
	c := &recordCaller[R]{attemptState: attempt, ctx: ctx, userFunc: f, results: results}
	c.slowCallTimer = time.AfterFunc(processor.SlowCallThreshold, c.reportSlowCall)
	defer c.slowCallTimer.Stop()
	c.currentRecordMu.Lock()
	defer c.stopReleasing()
	if err := read(ctx, attempt, c.processRecord); err != processor.ErrBatchEndedEarly {
		return err
	}
	return nil
}

// stopReleasing waits for any running call of releaseLaterRecords, and makes later calls of releaseLaterRecords do
// nothing.
func (c *recordCaller[R]) stopReleasing() {
	c.hasEnded = true
	c.currentRecordMu.Unlock()
	if c.cancelReleaseTimer != nil {
		c.cancelReleaseTimer()
	}
}

// releaseLaterRecords gives up all records after the one that the function is working on, so that other batches can
// take them.
func (c *recordCaller[R]) releaseLaterRecords() {
	c.currentRecordMu.Lock()
	defer c.currentRecordMu.Unlock()
	if !c.hasEnded {
		c.Calls.ReleaseRecordsAfter(c.recordPosition())
		c.isLastRecord = c.Calls.IsRecordReleased(c.finishedRecords + 1)
	}
}

// processRecord calls the function for one record, unless the batch is overdue and can end before that record.
func (c *recordCaller[R]) processRecord(record R) error {
	if c.cancelReleaseTimer == nil {
		c.cancelReleaseTimer = c.Calls.ScheduleRelease(c.releaseLaterRecords)
		c.startsWithRetry = c.Calls.Policy().ResumeAtRetry > 0
	}

	c.callsSinceProgressReport++
	c.isCallUndoable = c.callsSinceProgressReport <= undoableCallsPerInterval
	mayEndHere := c.isCallUndoable && c.finishedRecords > 0 // every batch finishes at least one record
	if mayEndHere && c.Calls.ShouldEndBatch() && c.Calls.TryEndBatchBefore(c.recordPosition()) {
		return processor.ErrBatchEndedEarly
	}

	err := c.callOnce(record)
	if err == nil && c.lastCallDuration < processor.MinTrackedCallDuration && !c.startsWithRetry {
		return c.results.commitCall()
	}
	return c.handleSlowOrFailedCall(record, err)
}

func (c *recordCaller[R]) recordPosition() processor.RecordPosition {
	file, offset := c.currentLocation()
	return processor.RecordPosition{Index: c.finishedRecords, File: file, Offset: offset}
}

// callOnce makes one call. Its error is a *BadRecord or a *processor.Failure.
func (c *recordCaller[R]) callOnce(record R) (err error) {
	unwindOnError(c.awaitCallPermit(c.ctx))

	var began time.Time
	c.isInRecordCall = true
	c.lastCallDuration = 0
	if c.isCallUndoable {
		began = time.Now()
		c.setSlowCallWatch(true)
	}
	isUnlocked := c.callsSinceProgressReport <= unlockedCallsPerInterval
	if isUnlocked {
		c.currentRecordMu.Unlock()
	}

	defer func() {
		if isUnlocked {
			c.currentRecordMu.Lock()
		}
		if c.isCallUndoable {
			c.lastCallDuration = time.Since(began)
			c.setSlowCallWatch(false)
		}
		if c.isInRecordCall { // the flag is still set, so the function panicked instead of returning
			v := recover()
			if _, isUnwinding := v.(unwindPanic); isUnwinding {
				panic(v)
			}
			err = c.newUserCodeFailure("panicked", v, debug.Stack())
			c.isInRecordCall = false
		}
	}()

	if err = c.userFunc(record); err != nil && !errors.As(err, new(*BadRecord)) {
		err = c.newUserCodeFailure("failed", err, nil)
	}
	c.isInRecordCall = false

	// Load first, so that concurrent batches don't contend for the cache line.
	if err == nil && !c.hasSucceeded.Load() {
		c.hasSucceeded.Store(true)
	}
	return err
}

// handleSlowOrFailedCall handles a call that was slow, or that failed with err. It retries a failed call, and gives up
// on the record if no retry succeeds.
func (c *recordCaller[R]) handleSlowOrFailedCall(record R, err error) error {
	tracker := c.Calls.TrackItem(format.BadRecordToProto(c.currentAsBadRecord("")))
	for retry := c.Calls.Policy().ResumeAtRetry + 1; ; retry++ {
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
			reason = redact.ProcessEnvSecrets().RedactExactMatches(bad.Reason)
		}
		tracker.RecordCall(c.lastCallDuration, reason)

		isLastCall := !failed || retry > c.Calls.Policy().MaxRetries
		if isLastCall && retry > 1 {
			c.Calls.RecordRetryOutcome(1, !failed)
		}
		switch {
		case err == nil:
			tracker.MarkSucceeded()
			return c.results.commitCall()
		case !failed: // the function has returned a BadRecord, which is never retried
			if !c.results.rollBackCall() {
				return processor.Fatal("function %s emitted values for a bad record%s: return the BadRecord before you call emit",
					c.functionName, format.FormatPosition(c.currentLocation()))
			}
			return tracker.MarkFailed(reason, err)
		case !c.results.rollBackCall():
			return failure // some values were already written, so the whole batch must run again
		case isLastCall:
			outcome := c.gatedAttempt().HandleFailedRecord(c.recordPosition(), c.currentAsBadRecord(reason), failure)
			return tracker.MarkFailed(reason, outcome)
		}

		// Retry the call, either in a later batch or after a backoff.
		c.Calls.RecordFailedCall(c.lastCallDuration, reason)
		if retry == 1 && c.Log != nil && !c.hasLoggedRetry.Swap(true) {
			c.Log(fmt.Appendf(nil, "%v; trying again\n", failure))
		}
		if c.Calls.TryPostponeRetry(retry, c.hasSucceeded.Load(), c.recordPosition(), failure) {
			return tracker.MarkFailed(reason, processor.ErrBatchEndedEarly)
		}
		if err := sleep.For(c.ctx, c.Calls.StartRetryBackoff(retry, c.hasSucceeded.Load())); err != nil {
			return err
		}
		c.isCallUndoable = true
		err = c.callOnce(record)
	}
}

// setSlowCallWatch starts or stops watching the current call. If a watched call is slow, its record is reported to the
// user.
func (c *recordCaller[R]) setSlowCallWatch(on bool) {
	c.slowCallMu.Lock()
	defer c.slowCallMu.Unlock()
	c.isWatchingForSlowCall = on
	if on {
		c.slowCallTimer.Reset(processor.SlowCallThreshold)
	} else {
		c.Calls.SetSlowRecord("")
	}
}

func (c *recordCaller[R]) reportSlowCall() {
	c.slowCallMu.Lock()
	defer c.slowCallMu.Unlock()
	if c.isWatchingForSlowCall {
		bad := c.currentAsBadRecord("")
		c.Calls.SetSlowRecord(format.RecordExcerpt(bad.Record, protocol.MaxBadRecordBytes) + format.FormatPosition(bad.File, bad.Offset))
	}
}

// awaitCallPermit waits until the job's rate limit allows another call.
func (s *attemptState) awaitCallPermit(ctx context.Context) error {
	if s.WaitForRateLimit == nil {
		return nil
	}
	return s.WaitForRateLimit(ctx)
}
