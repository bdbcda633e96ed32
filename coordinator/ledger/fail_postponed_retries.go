package ledger

import (
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a call fails and has a retry left, its batch can stop there. The record then waits in the ledger as a batch
// of its own, and the slot is free for other work. The retry's number is logged, so a failover doesn't give the
// record extra calls.

// The number of records whose retry is postponed is limited to maxPostponedRetriesBase, plus
// maxPostponedRetriesPerLease for each lease. Beyond that limit, a batch keeps its slot while it backs off. Without the
// limit, all records of a job would fail during one short outage, and use up their retries.
const (
	maxPostponedRetriesBase     = 100
	maxPostponedRetriesPerLease = 4
)

// mayPostponeRetry reports whether a batch may stop at a failed call, instead of keeping its slot while it backs off.
// It returns false if the user has chosen the batch's bounds.
func (b *batch) mayPostponeRetry() bool {
	stage := b.stage
	hasRetries := stage.userCallTraits().GetRetries() > 0 && !b.isAtMostOnce()
	if !hasRetries || !b.processesRecords() || !stage.batchesCanEndEarly() {
		return false
	}
	waitingBatches := len(stage.batches.List) - stage.leaseCount
	maxWaiting := maxPostponedRetriesBase + maxPostponedRetriesPerLease*stage.leaseCount
	wasPostponedBefore := b.nextCallRetryNumber > 0
	hasCapacity := wasPostponedBefore || waitingBatches < maxWaiting
	isOneItem := b.to-b.from == 1 || stage.plan.ByItem
	return hasCapacity && (stage.isSizedByCallTime() || isOneItem)
}

// canMakePostponedRetry reports whether the batch's record may still make a postponed retry, which may be nil.
func (b *batch) canMakePostponedRetry(retry *workpb.PostponedRetry) bool {
	return !b.callRetriesExhausted && b.nextCallRetryNumber < retry.GetNumber() &&
		retry.GetNumber() <= b.stage.userCallTraits().GetRetries()
}

// postponeRetry logs a failed call, and makes its record wait for its retry.
func (l *Ledger) postponeRetry(batch *batch, attemptErr attemptError, retry *workpb.PostponedRetry) {
	// Record the error without a worker, because no worker is blamed while the record has retries left.
	batch.lastErr = attemptError{
		class: attemptErr.class, failure: attemptErr.failure, reason: attemptErr.reason,
		attemptNumber: attemptErr.attemptNumber,
	}

	l.logFact(&facts.RangeFailed{
		Range:          batch.inputRange().Proto(),
		Fence:          attemptErr.fence.Proto(),
		Class:          attemptErr.class,
		CallRetries:    attemptErr.callRetries,
		PostponedRetry: retry,
	})
	batch.durableFactsBeforeRetry = l.state.FactCount
	l.delayUntilRetry(batch, retry)
}

// delayUntilRetry delays a record's batch until its retry is due.
func (l *Ledger) delayUntilRetry(batch *batch, retry *workpb.PostponedRetry) {
	batch.nextCallRetryNumber = retry.Number
	batch.leasesGranted = max(batch.leasesGranted, retry.Number)
	l.delayBatch(batch, max(retry.Backoff.AsDuration(), 1))
}
