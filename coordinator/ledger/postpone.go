package ledger

import (
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A batch can stop at a failed call that has a retry left. The record then waits in the ledger as a task, and the
// slot is free for other work. The retry's number is logged, so a failover doesn't give the record extra calls.

// At most waitingTasks tasks, plus waitingPerLease for each lease, may wait for a retry. Beyond that limit,
// batches back off in their slots. Otherwise one short outage would use up the retries of all records of a job.
const waitingTasks, waitingPerLease = 100, 4

// mayPostpone reports whether a batch may stop at a failed call, instead of backing off in its slot. A batch whose
// bounds the user chose may not.
func (t *task) mayPostpone() bool {
	k := t.work
	hasRetries := k.calls().GetRetries() > 0 && !t.runsOnce()
	if !hasRetries || !t.ofRecords() || !k.mayStop() {
		return false
	}
	hasRoom := t.firstRetry > 0 || len(k.tasks.List)-k.leases < waitingTasks+waitingPerLease*k.leases
	isOneItem := t.to-t.from == 1 || k.plan.ByItem
	return hasRoom && (k.sizedByCalls() || isOneItem)
}

// hasRetry reports whether the task's record is still entitled to the retry p, which may be nil.
func (t *task) hasRetry(p *workpb.PostponedRetry) bool {
	return !t.lastCall && t.firstRetry < p.GetNumber() && p.GetNumber() <= t.work.calls().GetRetries()
}

// postpone logs a failed call, and makes its record wait for its retry.
func (l *Ledger) postpone(t *task, e attemptError, p *workpb.PostponedRetry) {
	// No worker is blamed yet.
	t.lastErr = attemptError{class: e.class, failure: e.failure, reason: e.reason, attempt: e.attempt}
	l.record(&facts.RangeFailed{Range: t.rangeOf().Proto(), Fence: e.fence.Proto(), Class: e.class, CallRetries: e.callRetries, Postponed: p})
	t.retryLogged = l.state.Facts
	l.awaitRetry(t, p)
}

// awaitRetry delays a record for the pause before its retry.
func (l *Ledger) awaitRetry(t *task, p *workpb.PostponedRetry) {
	t.firstRetry, t.tries = p.Number, max(t.tries, p.Number)
	l.delay(t, max(p.Pause.AsDuration(), 1))
}
