package ledger

import (
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// When a call fails and has a retry left, its batch can stop there. The record then waits in the ledger as a batch
// of its own, and the slot is free for other work. The retry's number is logged, so a failover doesn't give the
// record extra calls.

// The number of records whose retry is postponed is limited to waitingBatches, plus waitingPerLease for each lease.
// Beyond that limit, a batch keeps its slot while it backs off. Without the limit, all records of a job would fail
// during one short outage, and use up their retries.
const waitingBatches, waitingPerLease = 100, 4

// mayPostpone reports whether a batch may stop at a failed call, instead of keeping its slot while it backs off.
// It returns false if the user has chosen the batch's bounds.
func (t *batch) mayPostpone() bool {
	k := t.stage
	hasRetries := k.calls().GetRetries() > 0 && !t.runsOnce()
	if !hasRetries || !t.ofRecords() || !k.mayStop() {
		return false
	}
	hasRoom := t.firstRetry > 0 || len(k.batches.List)-k.leases < waitingBatches+waitingPerLease*k.leases
	isOneItem := t.to-t.from == 1 || k.plan.ByItem
	return hasRoom && (k.sizedByCalls() || isOneItem)
}

// hasRetry reports whether the batch's record may still make the postponed retry p. The argument may be nil.
func (t *batch) hasRetry(p *workpb.PostponedRetry) bool {
	return !t.lastCall && t.firstRetry < p.GetNumber() && p.GetNumber() <= t.stage.calls().GetRetries()
}

// postpone logs a failed call, and makes its record wait for its retry.
func (l *Ledger) postpone(t *batch, e attemptError, p *workpb.PostponedRetry) {
	// Record the error without a worker, because no worker is blamed while the record has retries left.
	t.lastErr = attemptError{class: e.class, failure: e.failure, reason: e.reason, attempt: e.attempt}
	l.record(&facts.RangeFailed{Range: t.rangeOf().Proto(), Fence: e.fence.Proto(), Class: e.class, CallRetries: e.callRetries, Postponed: p})
	t.retryLogged = l.state.Facts
	l.awaitRetry(t, p)
}

// awaitRetry delays a record's batch until its retry is due.
func (l *Ledger) awaitRetry(t *batch, p *workpb.PostponedRetry) {
	t.firstRetry, t.tries = p.Number, max(t.tries, p.Number)
	l.delay(t, max(p.Pause.AsDuration(), 1))
}
