package processor

import (
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file keeps records from waiting behind a slow call, or behind the backoff before a retry. There are two ways:
//
//   - Releasing. If the batch's time budget runs out while a call is still running, the step gives the records after
//     the current one back to the coordinator, which puts them into other batches. The call itself keeps running.
//     For example, if record 3 of 100 takes an hour, records 4 to 100 run elsewhere in the meantime.
//   - Postponing. Instead of sleeping before a retry, the step ends the batch before the failed record. The
//     coordinator schedules the retry as a new batch after the backoff, so the slot is free in the meantime.
//
// Both create another batch, so they happen only if the wait would exceed that overhead (see timeToFirstRecord).

const (
	// minReleaseDelay is how long an overdue batch waits for its running call before it returns the remaining records.
	// If the call returns sooner, the step ends the batch with TryEndBatchBefore instead.
	minReleaseDelay = 100 * time.Millisecond
	// minPostponedBackoff is the shortest pause for which it pays to postpone the retry to another batch.
	minPostponedBackoff = 20 * time.Millisecond
)

// timeToFirstRecord returns how long the batch took to reach its first record. It estimates the overhead of moving
// records to a new batch.
func (c *CallTracker) timeToFirstRecord() time.Duration {
	r := c.Report()
	return r.FirstRecordAt.Sub(c.createdAt) - r.StartupBeforeFirstRecord
}

// TimeUntilRelease returns the time until the step should call ReleaseRecordsAfter. The second result is false if the
// step should never call it.
func (c *CallTracker) TimeUntilRelease() (time.Duration, bool) {
	left, limited := c.BatchTimeLeft()
	if !limited || c.policy.ReleaseRecordsAfter == nil || c.hasTriedRelease.Load() {
		return 0, false
	}
	return left + max(minReleaseDelay, c.timeToFirstRecord()), true
}

// ScheduleRelease calls f in another goroutine once the duration that TimeUntilRelease returns has passed. The returned
// stop function cancels the call. If f has already started, stop waits until f returns.
func (c *CallTracker) ScheduleRelease(f func()) (stop func()) {
	wait, shouldRelease := c.TimeUntilRelease()
	if !shouldRelease {
		return func() {}
	}

	done := make(chan struct{})
	timer := time.AfterFunc(wait, func() { defer close(done); f() })
	return func() {
		if !timer.Stop() {
			<-done
		}
	}
}

// ReleaseRecordsAfter gives the records after `last` to other batches. That works only if these records have their own
// positions in the input. The step must not have started on any of them, and must wait for ReleaseRecordsAfter to
// return before it starts the next record.
func (c *CallTracker) ReleaseRecordsAfter(last RecordPosition) {
	if alreadyTried := c.hasTriedRelease.Swap(true); alreadyTried {
		return
	}
	if c.policy.ReleaseRecordsAfter(last) {
		c.recordsKeptAfterRelease.Store(last.Index + 1)
	}
}

// IsRecordReleased reports whether the record at the given index now belongs to another batch. If so, the step must end
// as it does after ErrBatchEndedEarly.
func (c *CallTracker) IsRecordReleased(index int64) bool {
	if c == nil || !c.policy.MayEndEarly {
		return false
	}
	kept := c.recordsKeptAfterRelease.Load()
	return kept > 0 && index >= kept
}

// TryPostponeRetry tries to end the batch before a failed record, so that a later batch makes the retry and the pause
// doesn't occupy a slot. It reports whether it ended the batch. If so, the step must pass ErrBatchEndedEarly to
// MarkFailed on the record's ItemTracker. The argument stepHasSucceeded is as for StartRetryBackoff, and failure is as
// for HandleFailedRecord.
func (c *CallTracker) TryPostponeRetry(retry int, stepHasSucceeded bool, at RecordPosition, failure *Failure) bool {
	if !c.Policy().MayPostponeRetries {
		return false
	}

	pause := c.retryBackoff(retry, stepHasSucceeded)
	if pause < max(minPostponedBackoff, 2*c.timeToFirstRecord()) {
		return false // waiting here is cheaper than starting another batch
	}
	if ended := c.tryEndEarly(at, failure); !ended {
		return false
	}

	c.withLock(func() {
		c.report.PostponedRetry = &workpb.PostponedRetry{Number: uint32(retry), Backoff: durationpb.New(pause)}
	})
	return true
}
