package ledger

import (
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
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
func (b *batch) mayPostpone() bool {
	stage := b.stage
	hasRetries := stage.calls().GetRetries() > 0 && !b.runsOnce()
	if !hasRetries || !b.ofRecords() || !stage.mayStop() {
		return false
	}
	hasRoom := b.firstRetry > 0 || len(stage.batches.List)-stage.leases < waitingBatches+waitingPerLease*stage.leases
	isOneItem := b.to-b.from == 1 || stage.plan.ByItem
	return hasRoom && (stage.sizedByCalls() || isOneItem)
}

// hasRetry reports whether the batch's record may still make the postponed retry p. The argument may be nil.
func (b *batch) hasRetry(p *workpb.PostponedRetry) bool {
	return !b.lastCall && b.firstRetry < p.GetNumber() && p.GetNumber() <= b.stage.calls().GetRetries()
}

// postpone logs a failed call, and makes its record wait for its retry.
func (l *Ledger) postpone(batch *batch, e attemptError, p *workpb.PostponedRetry) {
	// Record the error without a worker, because no worker is blamed while the record has retries left.
	batch.lastErr = attemptError{class: e.class, failure: e.failure, reason: e.reason, attempt: e.attempt}
	l.record(&facts.RangeFailed{
		Range:       batch.rangeOf().Proto(),
		Fence:       e.fence.Proto(),
		Class:       e.class,
		CallRetries: e.callRetries,
		Postponed:   p,
	})
	batch.retryLogged = l.state.FactCount
	l.awaitRetry(batch, p)
}

// awaitRetry delays a record's batch until its retry is due.
func (l *Ledger) awaitRetry(batch *batch, p *workpb.PostponedRetry) {
	batch.firstRetry = p.Number
	batch.tries = max(batch.tries, p.Number)
	l.delay(batch, max(p.Pause.AsDuration(), 1))
}
