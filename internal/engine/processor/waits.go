package processor

import (
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file keeps records from waiting behind a slow call, or behind the pause before a retry.

const (
	// lateAfter is how long an overdue batch waits for its running call before it returns the remaining records.
	// If the call returns sooner, the batch ends with HandBack.
	lateAfter = 100 * time.Millisecond
	// shortestPostponed is the shortest pause for which it pays to postpone the retry to another batch.
	shortestPostponed = 20 * time.Millisecond
)

// seeking returns how long the batch took to reach its first record. It estimates the overhead of moving records
// to a new batch.
func (c *Calls) seeking() time.Duration {
	r := c.Report()
	return r.Began.Sub(c.created) - r.LoadingFirst
}

// LateIn returns the time until the step should call ReturnRecords. The second result is false if the step should never
// call it.
func (c *Calls) LateIn() (time.Duration, bool) {
	left, limited := c.Left()
	if !limited || c.rules.ReturnRecords == nil || c.asked.Load() {
		return 0, false
	}
	return left + max(lateAfter, c.seeking()), true
}

// WhenLate calls f in another goroutine once the duration that LateIn returns has passed. The returned stop
// function cancels the call. If f has already started, stop waits until f returns.
func (c *Calls) WhenLate(f func()) (stop func()) {
	wait, ever := c.LateIn()
	if !ever {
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

// ReturnRecords gives the records after `last` to other batches. That works only if these records have their own
// positions in the input. The step must not have started on any of them, and must wait for ReturnRecords to return
// before it starts the next record.
func (c *Calls) ReturnRecords(last Mark) {
	if !c.asked.Swap(true) && c.rules.ReturnRecords(last) {
		c.kept.Store(last.Index + 1)
	}
}

// Returned reports whether the record at the given index now belongs to another batch. If so, the step must end as
// it does after ErrStopped.
func (c *Calls) Returned(index int64) bool {
	if c == nil || !c.rules.MayStop {
		return false
	}
	kept := c.kept.Load()
	return kept > 0 && index >= kept
}

// Postpone tries to end the batch before a failed record, so that a later batch makes the retry and the pause
// doesn't occupy a slot. It reports whether it ended the batch. If so, the step must pass ErrStopped to GaveUp on
// the record's Item. The argument stepHasSucceeded is as for Pause, and failure is as for GiveUp.
func (c *Calls) Postpone(retry int, stepHasSucceeded bool, at Mark, failure *Failure) bool {
	if !c.Rules().MayPostpone {
		return false
	}
	pause := c.pause(retry, stepHasSucceeded)
	if isShort := pause < max(shortestPostponed, 2*c.seeking()); isShort || !c.stop(at, failure) {
		return false
	}
	c.locked(func() {
		c.report.Postponed = &workpb.PostponedRetry{Number: uint32(retry), Backoff: durationpb.New(pause)}
	})
	return true
}
