package ledger

import (
	"cmp"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file is the entry point for a failed attempt. handleFailedAttempt takes these steps:
//
//  1. It updates the metrics. A failed program invocation without a retry left leaves this path, and continues
//     in fail_program_invocations.go.
//  2. It records which host may be to blame (fail_blame.go), and whether the failure suggests an outage
//     (fail_breaker.go).
//  3. It logs the failure, which updates the batch's record (batch_failure.go).
//  4. It asks package verdict whether to retry, split or give up the batch, and applies that verdict
//     (fail_verdict.go). If the job must fail, fail_job_error.go builds its error.
//
// A failure's class, such as ClassDiskFull, selects a row of verdict.PolicyByClass. ClassExpired is a loss: the lease
// or its output was lost, rather than the batch having failed.

// attemptError describes a failed attempt that is not logged yet.
type attemptError struct {
	state.AttemptError
	fence model.Fence // set if the worker reported the failure

	// callRetries is the number of calls that the attempt has retried. It is 0 if another fact already logs that
	// number.
	callRetries uint32
}

// handleFailedAttempt records a failed attempt and its slot time, and decides what happens to its batch.
func (l *Ledger) handleFailedAttempt(lease *lease, attemptErr attemptError, took time.Duration) {
	batch := lease.batch
	stage := batch.stage
	if l.liveJobs[stage.job.ID] != stage.job || lease.hasSpeculativeAttempts {
		return
	}

	attemptErr.Worker = lease.worker.ID
	attemptErr.Attempt = batch.leasesGranted
	timePerSlot := took / time.Duration(max(lease.slots, 1))
	if attemptErr.Class == model.ClassDiskFull {
		stage.bottleneckMetrics.RecordDiskFull(timePerSlot, truncatedFailureMessage(attemptErr.Detail))
	} else {
		stage.bottleneckMetrics.RecordFailedAttempt(timePerSlot)
	}

	isLoss := attemptErr.Class == model.ClassExpired
	// A job that the planner refuses, as for a typo in its query, says nothing about the cluster's health.
	isRefusal := batch.kind == model.KindPlan && attemptErr.Class == model.ClassFatal
	if !isLoss && !isRefusal {
		l.fleet.RecordFailure(lease.worker)
	}

	isInvocation := batch.kind == model.KindProcess && batch.isInvocationFailure(attemptErr.AttemptError)
	if isInvocation && !batch.shouldRetryInvocation(attemptErr.Class) {
		stage.job.unloggedSlotTime.Retried += took
		l.handleFinalInvocationFailure(lease, attemptErr)
		l.requeueJob(stage.job)
		return
	}

	if !isRefusal {
		l.counters.countFailedAttempt(attemptErr.Class)
	}
	if !model.IsWorkerSpecificFailure(attemptErr.Class) && !batch.isAtMostOnce() {
		lease.recordLostCalls()
	}
	l.trackFullDisk(batch, attemptErr.AttemptError)
	if isLoss {
		l.logFact(&facts.LeaseLost{Job: uint64(stage.job.ID)})
		l.emit(ReportLostBatch{
			Job: stage.job.ID, Batch: batch.number, Attempt: attemptErr.Attempt, Worker: attemptErr.Worker,
			Reason: attemptErrorMessage(attemptErr.AttemptError),
		})
	} else {
		l.recordFailureBlame(batch, lease.worker, attemptErr.AttemptError)
	}

	kindBeforeVerdict := batch.kind
	l.logAndJudgeFailure(batch, lease.worker, attemptErr, isInvocation)

	if attemptErr.Class == model.ClassIneligible {
		l.recheckStageEligibility(stage)
	}
	if batch.kind == model.KindBisect && kindBeforeVerdict != model.KindBisect {
		stage.job.unloggedSlotTime.Bisected += took
	} else {
		stage.job.unloggedSlotTime.Retried += took
	}
	l.requeueJob(stage.job)
}

// logAndJudgeFailure works out what a failed attempt costs its batch, logs that, and applies the verdict.
func (l *Ledger) logAndJudgeFailure(batch *batch, worker *workers.Worker, attemptErr attemptError, isInvocation bool) {
	class := attemptErr.Class
	policy := verdict.PolicyByClass[class]
	// The only allowed attempt is not used up if the worker couldn't even start the program.
	endsOnlyAttempt := batch.isAtMostOnce() && !model.IsWorkerSpecificFailure(class)

	isOutage, isWaitFutile := false, false
	countsForBreaker := policy.MayBeOutage && !isInvocation && batch.failureMayTripBreaker(endsOnlyAttempt)
	if countsForBreaker {
		isWaitFutile = l.recordBreakerFailure(batch, attemptErr.AttemptError)
		isOutage = !batch.stage.breaker.isClosed()
	}

	// A full disk says nothing about the batch, and the log may be on the same disk. However, the next leader must
	// learn that a batch has had its only attempt, whatever the class of its failure.
	if class == model.ClassDiskFull {
		attemptErr.AttemptError = batch.diskFullErr
	}
	if class != model.ClassDiskFull || endsOnlyAttempt {
		l.logFailedAttempt(batch, attemptErr, &facts.RangeFailed{
			UsesAttempt:             (policy.CountsAgainstRetryLimit && !isOutage) || endsOnlyAttempt,
			EndsOnlyAttempt:         endsOnlyAttempt,
			DuringOutage:            isOutage,
			FailsJob:                policy.FailsJob || l.isSearchEndedByOutage(batch, class),
			InsufficientMemoryBytes: l.exhaustedWholeWorkerBytes(batch, worker, class),
		})
	}

	switch {
	case isWaitFutile:
		l.failJobWithNote(batch, note.NoBatchSucceeded.New("detail", ", and all failed with the same error"))
	case isOutage:
		l.makeBatchReady(batch)
	default:
		l.applyFailureVerdict(batch, l.summarizeFailedBatch(batch).DecideAfterFailure(class))
	}
}

// isSearchEndedByOutage reports whether a failure that is not logged yet will fail the job, because the search for a
// bad record could not read its input in its last attempt.
func (l *Ledger) isSearchEndedByOutage(batch *batch, class model.OutcomeClass) bool {
	if class != model.ClassUnavailable || !model.IsBisectOrDeadLetterLease(batch.kind) {
		return false
	}
	return batch.attemptsUsed()+1 >= l.attemptLimitFor(batch).maxAttempts && !batch.mayBeBeyondRowLimit()
}

// backOffBatch delays a batch's next attempt, with exponential backoff. If the batch was split from a batch that had no
// attempts left, it gets the shortest delay.
func (l *Ledger) backOffBatch(batch *batch) {
	const maxStreamDoublings = 5 // keeps the delay short, because the whole stream waits
	doublings := int(max(batch.attemptsUsed(), 1) - 1)
	switch {
	case batch.failure().InheritedAttempts >= batch.stage.attemptsPerBatch():
		doublings = 0
	case batch.stage.isUnbounded():
		doublings = min(doublings, maxStreamDoublings)
	}
	l.delayBatch(batch, l.drawJitter(doubling.Delay(l.cfg.BackoffMin, l.cfg.BackoffMax, doublings)))
}

// drawJitter returns a random duration up to d. It uses the step's seed and the SplitMix64 finalizer.
func (l *Ledger) drawJitter(d time.Duration) time.Duration {
	l.seed += 0x9e3779b97f4a7c15
	z := l.seed
	z = (z ^ z>>30) * 0xbf58476d1ce4e5b9
	z = (z ^ z>>27) * 0x94d049bb133111eb
	return time.Duration((z^z>>31)%uint64(d)) + 1
}

// rootBatchNumber returns the number of the original batch: the batch itself, or the batch that it was split from.
func (b *batch) rootBatchNumber() uint32 {
	if b.splitFromBatchNumber > 0 {
		return b.splitFromBatchNumber
	}
	return b.number
}

// attemptErrorMessage returns what has happened to an attempt, for people to read.
func attemptErrorMessage(e state.AttemptError) string {
	return cmp.Or(e.Reason, truncatedFailureMessage(e.Detail))
}

// truncatedFailureMessage returns the beginning of a worker's error message, for quoting in the ledger's own messages.
func truncatedFailureMessage(f *pb.Failure) string {
	const maxBytes = 500
	return protocol.Truncate(f.GetMessage(), maxBytes)
}
