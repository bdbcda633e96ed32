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
	wasPostponedBefore := b.nextCallRetryNumber() > 0
	hasCapacity := wasPostponedBefore || waitingBatches < maxWaiting
	isOneItem := b.to-b.from == 1 || stage.plan.ByItem
	return hasCapacity && (stage.isSizedByCallTime() || isOneItem)
}

// nextCallRetryNumber returns the retry number that the batch's next lease starts at; see Lease.first_retry_number.
func (b *batch) nextCallRetryNumber() uint32 {
	if b.failure().RetriesExhausted() {
		return 0
	}
	return b.failure().PostponedRetry.GetNumber()
}

// canMakePostponedRetry reports whether the batch's record may still make a postponed retry, which may be nil.
func (b *batch) canMakePostponedRetry(retry *workpb.PostponedRetry) bool {
	return !b.failure().RetriesExhausted() && b.nextCallRetryNumber() < retry.GetNumber() &&
		retry.GetNumber() <= b.stage.userCallTraits().GetRetries()
}

// postponeRetry logs a failed call, and makes its record wait for its retry.
func (l *Ledger) postponeRetry(batch *batch, attemptErr attemptError, retry *workpb.PostponedRetry) {
	// Log only the error's message. Such failures can be frequent, and the record's last call brings the details.
	attemptErr.Reason = attemptErrorMessage(attemptErr.AttemptError)
	attemptErr.Detail = nil
	l.logFailedAttempt(batch, attemptErr, &facts.RangeFailed{PostponedRetry: retry})
	batch.durableFactsBeforeRetry = l.state.FactCount
	l.delayUntilRetry(batch, retry)
}

// delayUntilRetry delays a record's batch until its retry is due.
func (l *Ledger) delayUntilRetry(batch *batch, retry *workpb.PostponedRetry) {
	batch.leasesGranted = max(batch.leasesGranted, retry.Number)
	l.delayBatch(batch, max(retry.Backoff.AsDuration(), 1))
}
