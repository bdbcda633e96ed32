package ledger

import (
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A batch stops at a failed call that has a retry left. The record waits here as a task, and its slot takes
// other work. The log has the retry's number, so a failover gives the record no further calls.

// Up to waitingTasks tasks may wait, and waitingPerLease more for each lease. Beyond that, batches pause in
// their slots. Otherwise all records of a job would use up their retries in one short outage.
const waitingTasks, waitingPerLease = 100, 4

// mayPostpone reports whether a batch may stop instead of pausing. Bounds that the user has chosen stay.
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

// hasRetry reports whether a record is still due a retry, which may be nil.
func (t *task) hasRetry(p *workpb.PostponedRetry) bool {
	return !t.lastCall && t.firstRetry < p.GetNumber() && p.GetNumber() <= t.work.calls().GetRetries()
}

// postpone logs a failed call, and makes its record wait for its retry.
func (l *Ledger) postpone(t *task, e attemptError, p *workpb.PostponedRetry) {
	t.lastErr = attemptError{class: e.class, failure: e.failure, reason: e.reason, attempt: e.attempt} // no worker is blamed yet
	l.record(&facts.RangeFailed{Range: t.rangeOf().Proto(), Fence: e.fence.Proto(), Class: e.class, CallRetries: e.callRetries, Postponed: p})
	t.retryLogged = l.state.Facts
	l.awaitRetry(t, p)
}

// awaitRetry delays a record for the pause before its retry.
func (l *Ledger) awaitRetry(t *task, p *workpb.PostponedRetry) {
	t.firstRetry, t.tries = p.Number, max(t.tries, p.Number)
	l.delay(t, max(p.Pause.AsDuration(), 1))
}
