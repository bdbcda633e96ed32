package ledger

import (
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Package verdict decides what happens to a failed batch, without access to the ledger's state. This file connects the
// two: summarizeFailedBatch collects the inputs of that decision, and applyFailureVerdict carries out its result.

// summarizeFailedBatch describes a failed batch for package verdict.
func (l *Ledger) summarizeFailedBatch(batch *batch) verdict.FailedBatch {
	stage := batch.stage
	job := stage.job
	failure := batch.failure()
	failed := verdict.FailedBatch{
		LastErrorClass:      failure.LastError.Class,
		IsInvocationFailure: batch.isInvocationFailure(failure.LastError),
		IsSharedDiskFull:    isSharedDiskFull(batch.diskFullErr.Detail),

		AttemptsExhausted:       l.isOutOfAttempts(batch),
		CannotStartAgain:        batch.isRerunForbidden(),
		CallRetriesExhausted:    failure.RetriesExhausted(),
		WasSplitFromFailedBatch: failure.InheritedAttempts > 0,
		RunsAloneOnWorker:       failure.NeedsCrashIsolation,
		HasAllWorkerSlots:       failure.NeedsAllSlots,
		ReachedWorkerLossLimit:  failure.ConsecutiveLosses >= l.cfg.MaxConsecutiveLosses,
		OtherBatchSucceeded:     stage.durable.HasSucceededSince(failure),

		IsProcessingBatch:     batch.kind == model.KindProcess,
		CanBisect:             batch.canBisect(),
		FoundNoSplitPoint:     failure.IsIndivisible,
		HasSeveralPartitions:  batch.canHalvePartitionRange(),
		FailedInPreviousRun:   batch.failedInPreviousRun(),
		InputChanged:          batch.isChangedInputForNextRun(),
		MayBeBeyondQueryLimit: batch.mayBeBeyondRowLimit(),

		IsStream:                stage.isUnbounded(),
		IsCommittingOutputFiles: job.isMovingOutputIntoPlace(),
		StageHasFinishedBatch:   stage.durable.BatchCount > 0,
		OtherBatchesRunning:     job.leaseCount > 0 || job.IsPaused,
		RetryBudgetExhausted:    job.exceedsRetryBudget(),
		AllowsBadRecords:        job.allowsBadRecords(),
	}

	failed.HasWorkerWithMoreMemory = l.awaitsLargerWorker(batch)
	failed.AllCallsFail = failure.RetriesExhausted() && stage.seemsToFailEveryCall(batch)
	failed.FitsBadRecordLimit = batch.isExemptFromMaxBad() ||
		uint64(job.badRecordCount()) < min(stage.maxBadRecords(nil), stage.badRecordSearchLimit())

	if batch.processesRecords() {
		isOneRecord := failure.IsIndivisible || batch.to-batch.from == 1
		failed.CanDeadLetter = !model.HasIndivisibleBatches(stage.plan)
		failed.BoundariesHiddenFromUser = stage.canCutAtAnyRecord()
		failed.CallsUserCodePerRecord = failed.CanDeadLetter && stage.userCallTraits() != nil && !stage.isUnbounded()
		failed.IsSingleItem = (failed.CallsUserCodePerRecord && isOneRecord) || stage.plan.GetInvocations().GetOfItems()
	}
	return failed
}

func (l *Ledger) applyFailureVerdict(batch *batch, v verdict.Verdict) {
	if v.IsFinalItemFailure {
		batch.recordFatalBadRecord()
	}
	if v.IsFinalInvocationFailure {
		batch.recordFailedInvocation()
	}

	switch v.Action {
	case verdict.Retry:
		l.makeBatchReady(batch)
	case verdict.RetryWithAllSlots:
		l.amendFailure(batch, &facts.FailureAmended{NeedsAllSlots: true})
		l.makeBatchReady(batch)
	case verdict.RetryAfterBackoff:
		l.backOffBatch(batch)
	case verdict.DecideAgainLater:
		l.delayBatch(batch, time.Second)
	case verdict.AwaitDiskSpace:
		l.pauseForDiskSpace(batch)
	case verdict.Bisect:
		l.retryBatchAsKind(batch, model.KindBisect)
	case verdict.SplitInHalf:
		l.splitBatch(batch, []int64{int64(batch.from+batch.to) / 2}, nil)
	case verdict.DeadLetter:
		l.retryBatchAsKind(batch, model.KindDeadLetter)
	case verdict.LeaveToNextRun:
		batch.ineligibilities = nil // dead-lettering it doesn't read the input
		l.retryBatchAsKind(batch, model.KindDeadLetter)
	case verdict.AwaitDiagnosis:
		l.parkBatch(batch, batchOutageSuspect)
	case verdict.ParkUntilNeeded:
		l.parkBatch(batch, batchParked)
	case verdict.FailItem:
		l.failRepeatedlyLostItem(batch)
	case verdict.FailJobAfterOtherBatches:
		l.failJobOnceOtherBatchesEnd(batch)
	case verdict.FailJob:
		l.failJobForCause(batch, v.Cause)
	}

	if v.MayRunAgain {
		l.failOrPauseIfIneligible(batch)
	}
}

// failJobForCause fails a batch's job with the message that belongs to the cause.
func (l *Ledger) failJobForCause(batch *batch, cause verdict.JobFailureCause) {
	lastErr := batch.failure().LastError
	switch cause {
	case verdict.CausePermanentError:
		l.failJobWithReason(batch, ReasonFailedPermanently)
	case verdict.CauseAttemptsExhausted:
		l.failJobWithNote(batch, note.BatchFailed.New("reason", attemptsExhaustedMessage(batch)))
	case verdict.CauseRetryBudgetExhausted:
		l.failJobWithNote(batch, note.BatchFailed.New("reason", attemptsExhaustedMessage(batch)+retryBudgetExhaustedSuffix))
	case verdict.CauseOnlyAttemptInterrupted:
		l.failJobWithReason(batch, strings.TrimSuffix(reasonRerunForbidden+": "+attemptErrorMessage(lastErr), ": "))
	case verdict.CauseTooManyWorkersLost:
		l.failJobForKillingWorkers(batch, lastErr, note.BatchFailed.New("reason", formatLostBatchReason(batch)))
	case verdict.CauseDiskFull:
		l.failJobWithError(batch, batch.diskFullErr, reasonRerunForbidden)
	case verdict.CauseTooManyBadRecords:
		job := batch.stage.job
		explanation := tooManyBadRecordsNote(job.badRecordCount()+1, job.BadRecordLimit())
		if !job.allowsBadRecords() && note.IndicatesOutOfMemory(lastErr.Detail.GetMessage()) {
			explanation.Text = "a record failed"
		}
		l.failJobWithNote(batch, explanation)
	case verdict.CauseNoCallSucceeded:
		l.failJobWithNote(batch, note.NoCallSucceeded.New())
	}
}
