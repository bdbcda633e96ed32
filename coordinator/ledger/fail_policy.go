package ledger

import (
	"cmp"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file is the entry point for a failed attempt. handleFailedAttempt takes these steps:
//
//  1. It updates the metrics and the batch's history. A failed program invocation without a retry left leaves
//     this path, and continues in fail_program_invocations.go.
//  2. It records which host may be to blame (fail_blame.go), and whether the failure suggests an outage
//     (fail_breaker.go).
//  3. It logs the failure, asks package verdict whether to retry, split or give up the batch, and applies that
//     verdict (fail_verdict.go). If the job must fail, fail_job_error.go builds its error.
//
// A failure's class, such as ClassDiskFull, selects a row of verdict.PolicyByClass. ClassExpired is a loss: the lease
// or its output was lost, rather than the batch having failed.

// attemptError describes a failed attempt.
type attemptError struct {
	class         model.OutcomeClass
	failure       *pb.Failure // the worker's error, or nil
	reason        string      // the message for people
	fence         model.Fence // set if the worker reported the failure
	worker        model.WorkerID
	attemptNumber uint32 // the number of the attempt that reported the worker's error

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

	attemptErr.worker = lease.worker.ID
	attemptErr.attemptNumber = batch.leasesGranted
	policy := verdict.PolicyByClass[attemptErr.class]
	timePerSlot := took / time.Duration(max(lease.slots, 1))
	if attemptErr.class == model.ClassDiskFull {
		stage.bottleneckMetrics.RecordDiskFull(timePerSlot, truncatedFailureMessage(attemptErr.failure))
	} else {
		stage.bottleneckMetrics.RecordFailedAttempt(timePerSlot)
	}

	isLoss := attemptErr.class == model.ClassExpired
	// A job that the planner refuses, as for a typo in its query, says nothing about the cluster's health.
	isRefusal := batch.kind == model.KindPlan && attemptErr.class == model.ClassFatal
	if !isLoss && !isRefusal {
		l.fleet.RecordFailure(lease.worker)
	}

	isInvocation := batch.kind == model.KindProcess && batch.isInvocationFailure(attemptErr)
	if isInvocation && !batch.shouldRetryInvocation(attemptErr.class) {
		stage.job.unloggedSlotTime.Retried += took
		l.handleFinalInvocationFailure(batch, lease.worker, attemptErr)
		l.requeueJob(stage.job)
		return
	}

	if !isRefusal {
		l.counters.countFailedAttempt(attemptErr.class)
	}
	if !model.IsWorkerSpecificFailure(attemptErr.class) && !batch.isAtMostOnce() {
		lease.recordLostCalls()
	}
	l.updateAttemptHistory(batch, attemptErr)
	if isLoss {
		l.logFact(&facts.LeaseLost{Job: uint64(stage.job.ID)})
		l.emit(ReportLostBatch{
			Job: stage.job.ID, Batch: batch.number, Attempt: attemptErr.attemptNumber, Worker: attemptErr.worker,
			Reason: attemptErr.reason,
		})
	} else {
		l.recordFailureBlame(batch, lease.worker, attemptErr)
	}

	countsForBreaker := policy.MayBeOutage && !isInvocation && batch.failureMayTripBreaker()
	kindBeforeVerdict := batch.kind
	if countsForBreaker {
		l.recordBreakerFailure(batch, attemptErr.failure)
	}
	// The next leader must learn that a batch has had its only attempt, whatever the class of its failure.
	usedOnlyAttempt := batch.isAtMostOnce() && batch.rerunForbidden
	switch {
	case attemptErr.class == model.ClassDiskFull && !usedOnlyAttempt:
		// Don't log this failure, because the log may be on the same full disk.
		l.applyFailureVerdict(batch, l.summarizeFailedBatch(batch).DecideAfterFailure(attemptErr.class))
	case !countsForBreaker || stage.breaker.isClosed():
		l.logFailedAttempt(batch, &facts.RangeFailed{
			Fence:       attemptErr.fence.Proto(),
			Class:       attemptErr.class,
			Detail:      attemptErr.failure,
			UsesAttempt: policy.CountsAgainstRetryLimit || usedOnlyAttempt,
			CallRetries: attemptErr.callRetries,
		})
		l.applyFailureVerdict(batch, l.summarizeFailedBatch(batch).DecideAfterFailure(attemptErr.class))
	case batch.phase == batchUndecided:
		// The breaker is open and has not failed the job, so retry the batch without using an attempt.
		l.makeBatchReady(batch)
	}

	if attemptErr.class == model.ClassIneligible {
		l.recheckStageEligibility(stage)
	}
	if batch.kind == model.KindBisect && kindBeforeVerdict != model.KindBisect {
		stage.job.unloggedSlotTime.Bisected += took
	} else {
		stage.job.unloggedSlotTime.Retried += took
	}
	l.requeueJob(stage.job)
}

// updateAttemptHistory adds a failed attempt to the batch's history. It also decides which error the batch keeps as
// lastErr, because the latest error is not always the most informative one.
func (l *Ledger) updateAttemptHistory(batch *batch, attemptErr attemptError) {
	policy := verdict.PolicyByClass[attemptErr.class]
	isDiskFull := attemptErr.class == model.ClassDiskFull
	isWorkerSpecific := model.IsWorkerSpecificFailure(attemptErr.class)

	// The only allowed attempt is not used up if the worker couldn't even start the program.
	if batch.isAtMostOnce() && !isWorkerSpecific {
		batch.rerunForbidden = true
	}
	if attemptErr.class == model.ClassExpired {
		batch.consecutiveLosses++
		batch.needsCrashIsolation = batch.needsCrashIsolation || batch.consecutiveLosses >= lossesBeforeIsolation
	} else if !isDiskFull { // the worker survived, so reset the count of losses
		batch.consecutiveLosses = 0
		batch.needsCrashIsolation = false
	}

	switch {
	case policy.FailsJob:
		batch.lastErr = attemptErr
	case isDiskFull:
		// A full disk says nothing about the batch, so keep the batch's earlier error.
		batch.diskFullErr = l.prefixWorkerName(attemptErr)
		// But if this was its only attempt, an error inherited from a split batch would make its records look bad.
		if batch.isAtMostOnce() {
			batch.lastErr = batch.diskFullErr
		}
		if note.StoreFull.Caused(attemptErr.failure) {
			l.markStoreFull()
		}
	case model.IsBisectOrDeadLetterLease(batch.kind):
		// Prefer the processing error that started the search for the bad record, unless the job is about to fail
		// because the search cannot read its input.
		failsJob := batch.attemptsUsed+1 >= l.attemptLimitFor(batch).maxAttempts && !batch.mayBeBeyondRowLimit()
		failsJobByOutage := failsJob && attemptErr.class == model.ClassUnavailable
		if model.ShouldReplaceRecordedFailure(batch.lastErr.class, policy.CountsAgainstRetryLimit) || failsJobByOutage {
			batch.lastErr = attemptErr
		}
	case batch.isIndivisible && attemptErr.class != model.ClassUnavailable:
		// Keep the details of the earlier error, because they name the bad record.
		attemptErr.failure = batch.lastErr.failure
		attemptErr.attemptNumber = batch.lastErr.attemptNumber
		batch.lastErr = attemptErr
	default:
		batch.lastErr = attemptErr
	}

	if !isDiskFull {
		batch.firstFailedAt = cmp.Or(batch.firstFailedAt, l.now)
	}
	if !isDiskFull && !isWorkerSpecific {
		batch.diskFullErr = attemptError{}
	}
}

// logFailedAttempt counts a failure and records it in the log. A failed merge is not logged, because its inputs still
// exist and nothing is lost.
func (l *Ledger) logFailedAttempt(batch *batch, fact *facts.RangeFailed) {
	if fact.UsesAttempt {
		batch.attemptsUsed++
	}
	if batch.stage.role != roleMerge && (fact.UsesAttempt || fact.Detail != nil) {
		fact.Range = batch.inputRange().Proto()
		l.logFact(fact)
	}
}

// backOffBatch delays a batch's next attempt, with exponential backoff. If the batch was split from a batch that had no
// attempts left, it gets the shortest delay.
func (l *Ledger) backOffBatch(batch *batch) {
	const maxStreamDoublings = 5 // keeps the delay short, because the whole stream waits
	doublings := int(max(batch.attemptsUsed, 1) - 1)
	switch {
	case batch.attemptsInheritedFromParent >= batch.stage.attemptsPerBatch():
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

// truncatedFailureMessage returns the beginning of a worker's error message, for quoting in the ledger's own messages.
func truncatedFailureMessage(f *pb.Failure) string {
	const maxBytes = 500
	return protocol.Truncate(f.GetMessage(), maxBytes)
}
