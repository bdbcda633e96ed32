package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// circuitBreaker pauses a stage whose batches all fail with the same error, for example because a service is down (M.
// Nygard, Release It!).
//
// While the breaker is closed, batches run normally and it counts identical failures. When there are enough of them, it
// opens, and pauses the stage (fail_pause.go) for a cooldown that doubles after each failed trial.
type circuitBreaker struct {
	errorFingerprint   string                   // the error that the failures have in common
	errorMessage       string                   // the message of the failure that opened the breaker
	failedRanges       batching.Spans[struct{}] // the ranges that have failed with this error since the last success
	failedTrialBatches int                      // the number of failed trials
	cooldown           time.Duration            // the backoff before the next trial; 0 while the breaker is closed
	// lastTrialRootBatchNumber is the number of the original batch from which the last trial came. It is reset to 0
	// once the trial's failure is counted.
	lastTrialRootBatchNumber uint32
	// isDisabled is set once the longest cooldown has passed. Failures are then handled as if there were no breaker.
	isDisabled bool
}

func (b *circuitBreaker) isClosed() bool { return b.cooldown == 0 }

// maxTrialsWithoutSuccess is how many failed trials are tolerated in a stage in which no batch has succeeded.
const maxTrialsWithoutSuccess = 1

// recordBreakerFailure counts a failure that is not logged yet. It opens the breaker after many identical errors, and
// doubles the cooldown after a failed trial. If no batch has ever succeeded, it reports that further waiting is futile.
func (l *Ledger) recordBreakerFailure(batch *batch, attemptErr state.AttemptError) (isFutile bool) {
	stage := batch.stage
	breaker := &stage.breaker
	breaker.lastTrialRootBatchNumber = 0

	switch {
	case breaker.isClosed():
		if batch.suggestsBadData(attemptErr.Class) {
			return false
		}
		breaker.addFailedRange(batch.from, batch.to, protocol.FailureFingerprint(attemptErr.Detail))
		if len(breaker.failedRanges.List) < max(l.cfg.BreakerFailureThreshold, stage.leaseCount) {
			return false
		}
		breaker.cooldown = l.cfg.BackoffMin
		breaker.errorMessage = attemptErrorMessage(attemptErr)
	case l.now < stage.pause.nextTrialAt:
		// This was no trial: the attempt started before the breaker opened.
		return false
	case breaker.failedTrialBatches >= maxTrialsWithoutSuccess && stage.hasNoSuccessThisRun() && !l.awaitsSecondHost(batch):
		return true
	case breaker.cooldown >= l.cfg.MaxBreakerCooldown && stage.freePositions.PositionCount == 0:
		// Only failed batches remain, and they may simply have bad data, so stop waiting for an outage to end.
		*breaker = circuitBreaker{isDisabled: true}
		stage.pause = stagePause{}
		return false
	default:
		breaker.failedTrialBatches++
		breaker.cooldown = min(2*breaker.cooldown, l.cfg.MaxBreakerCooldown)
	}

	trigger := placement.Reason{Kind: placement.BreakerOpen, Detail: breaker.errorMessage, Count: len(breaker.failedRanges.List)}
	l.pauseStage(stage, trigger, breaker.cooldown, model.Never)
	return false
}

// addFailedRange counts a range that has failed. If its error differs from the earlier errors, the count starts over.
func (b *circuitBreaker) addFailedRange(from, to model.Position, fingerprint string) {
	if fingerprint != b.errorFingerprint {
		*b = circuitBreaker{errorFingerprint: fingerprint}
	}
	b.failedRanges.RemoveOverlapping(from, to)
	b.failedRanges.Insert(from, to, struct{}{})
}

// pickBreakerTrialBatch returns the batch that best tests whether an outage is over: a new batch, or else the batch
// with the fewest failures. If every batch may contain a bad record (see mayHaveBadDataInEveryBatch), it prefers the
// halves of the last trial batch.
func (l *Ledger) pickBreakerTrialBatch(stage *stage, worker *workers.Worker) (best *batch) {
	canPlace := func(batch *batch) bool {
		return l.inLeasableRange(batch) && l.checkPlacement(batch, worker).Kind == placement.OK
	}

	for _, batch := range stage.readyBatches {
		if stage.mayHaveBadDataInEveryBatch() && batch.rootBatchNumber() == stage.breaker.lastTrialRootBatchNumber && canPlace(batch) {
			return batch
		}
	}

	if batch, _ := l.cutNewBatch(stage, worker); batch != nil {
		return batch
	}

	for _, batch := range stage.readyBatches {
		if (best == nil || batch.attemptsUsed() <= best.attemptsUsed()) && canPlace(batch) {
			best = batch
		}
	}
	return best
}

// hasNoSuccessThisRun reports whether no batch of the stage has succeeded since the job's start or its last retry.
func (s *stage) hasNoSuccessThisRun() bool {
	return s.durable.BatchCount == s.durable.BatchCountBeforeRetry
}

// failureMayTripBreaker reports whether a failure of the batch can indicate an outage. Failures of retried dead letters
// don't count, because these records are expected to fail again with the same error.
func (b *batch) failureMayTripBreaker(endsOnlyAttempt bool) bool {
	switch stage := b.stage; {
	case !b.processesRecords() || stage.isRetryingDeadLetters() || stage.breaker.isDisabled:
		return false
	case stage.mayHaveBadDataInEveryBatch():
		return !b.canBisect()
	}
	return !endsOnlyAttempt && !b.isRerunForbidden()
}

// isRetryingDeadLetters reports whether the stage may be running only former dead letters. This is true during the
// retry of a done job. It is also true during the retry of a failed job, until a batch succeeds.
func (s *stage) isRetryingDeadLetters() bool {
	retriedWithoutSuccess := s.durable.BatchCountBeforeRetry > 0 && s.hasNoSuccessThisRun()
	return s.job.ProgressBeforeRetry != nil || (retriedWithoutSuccess && s.job.allowsBadRecords())
}

// suggestsBadData reports whether a batch that has just failed with the given class has probably done so because of its
// own data rather than an outage. That can be assumed only if other batches of the stage have succeeded.
func (b *batch) suggestsBadData(class model.OutcomeClass) bool {
	if b.stage.hasNoSuccessThisRun() {
		return false
	}
	isPermanent := verdict.PolicyByClass[class].IsDeterministic
	isPartOfFailedBatch := b.failure().InheritedAttempts > 0
	othersSucceededMeanwhile := b.stage.durable.HasSucceededSince(b.failure())
	return isPermanent || isPartOfFailedBatch || othersSucceededMeanwhile
}

// mayHaveBadDataInEveryBatch reports whether the failures so far could come from a bad record in every batch, instead
// of from an outage. That is assumed if no batch has succeeded and the job allows bad records.
func (s *stage) mayHaveBadDataInEveryBatch() bool {
	return s.durable.BatchCount == 0 && s.job.allowsBadRecords()
}
