package ledger

import (
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
)

// caseOf describes a failed batch for package verdict.
func (l *Ledger) caseOf(batch *batch) verdict.FailedBatch {
	stage := batch.stage
	job := stage.job
	c := verdict.FailedBatch{
		LastErrorClass:      batch.lastErr.class,
		IsInvocationFailure: batch.failedAsInvocation(batch.lastErr),
		IsSharedDiskFull:    isOfSharedDisk(batch.diskFull.failure),

		AttemptsExhausted:    l.exhausted(batch),
		CannotStartAgain:     batch.usedUp(),
		CallRetriesExhausted: batch.lastCall,
		IsPartOfFailedBatch:  batch.inherited > 0,
		IsIsolated:           batch.isolated,
		HasAllSlots:          batch.slots == allSlots,
		LostTooOften:         batch.lost >= l.cfg.MaxLost,
		OtherBatchSucceeded:  stage.doneAt > batch.firstFailure,

		ProcessesInput:       batch.kind == model.KindProcess,
		CanBisect:            batch.divisible(),
		FoundNoSplitPoint:    batch.indivisible,
		HasSeveralPartitions: batch.hasHalves(),
		FailedInPreviousRun:  batch.failedBefore(),
		InputChanged:         batch.isLeftToNextRun(),
		MayBeBeyondLimit:     batch.unneeded(),

		IsStream:             stage.endless(),
		IsMovingFiles:        job.placing(),
		StageHasSuccess:      stage.durable.BatchCount > 0,
		OtherBatchesRunning:  job.leases > 0 || job.IsPaused,
		RetryBudgetExhausted: job.overBudget(),
		AllowsBadRecords:     job.allowsBad(),
	}
	c.HasLargerWorker = l.awaitsLargerWorker(batch)
	c.AllCallsFail = batch.lastCall && stage.onlyFails(batch)
	c.FitsBadRecordLimit = batch.isExcused() || uint64(job.countedBad()) < min(stage.maxBad(nil), stage.badRecordCutoff())
	if batch.ofRecords() {
		c.CanDeadLetter = !model.HasIndivisibleBatches(stage.plan)
		c.HasInternalBounds = stage.cutsAnywhere()
		c.CallsPerRecord = c.CanDeadLetter && stage.calls() != nil && !stage.endless()
		c.IsSingleItem = c.CallsPerRecord && (batch.indivisible || batch.to-batch.from == 1) || stage.plan.GetInvocations().GetOfItems()
	}
	return c
}

// carryOut applies a verdict to its batch.
func (l *Ledger) carryOut(batch *batch, v verdict.Verdict) {
	if v.IsFinalItemFailure {
		batch.noteBadCall()
	}
	if v.IsFinalInvocationFailure {
		l.noteBadInvocation(batch)
	}
	switch v.Action {
	case verdict.Retry:
		l.makeReady(batch)
	case verdict.RetryWithAllSlots:
		batch.slots = allSlots
		l.makeReady(batch)
	case verdict.RetryAfterBackoff:
		l.backOff(batch)
	case verdict.DecideAgainLater:
		l.delay(batch, time.Second)
	case verdict.AwaitDiskSpace:
		l.awaitRoom(batch)
	case verdict.Bisect:
		l.changeKind(batch, model.KindBisect)
	case verdict.SplitInHalf:
		l.split(batch, []int64{int64(batch.from+batch.to) / 2})
	case verdict.DeadLetter:
		l.changeKind(batch, model.KindDeadLetter)
	case verdict.LeaveToNextRun:
		batch.ineligibilities = nil // dead-lettering it doesn't read the input
		l.changeKind(batch, model.KindDeadLetter)
	case verdict.AwaitDiagnosis:
		l.park(batch, batchSuspect)
	case verdict.ParkUntilNeeded:
		l.park(batch, batchParked)
	case verdict.FailItem:
		l.giveUpLostItem(batch)
	case verdict.FailJobAfterOtherBatches:
		batch.ran = true
		l.failAfterOthers(batch)
	case verdict.FailJob:
		l.failFor(batch, v.Cause)
	}
	if v.MayRunAgain {
		l.checkEligibility(batch)
	}
}

// failFor fails a batch's job with the message that belongs to the cause.
func (l *Ledger) failFor(batch *batch, cause verdict.JobFailureCause) {
	switch job := batch.stage.job; cause {
	case verdict.CausePermanentError:
		l.failJobBy(batch, FailedPermanently)
	case verdict.CauseAttemptsExhausted:
		l.failJobAs(batch, note.BatchFailed.New("reason", spentReason(batch)))
	case verdict.CauseRetryBudgetExhausted:
		l.failJobAs(batch, note.BatchFailed.New("reason", spentReason(batch)+overBudget))
	case verdict.CauseOnlyAttemptInterrupted:
		l.failJobBy(batch, strings.TrimSuffix(noSecondAttempt+": "+batch.lastErr.reason, ": "))
	case verdict.CauseTooManyWorkersLost:
		l.failJobAs(batch, note.BatchFailed.New("reason", lostReason(batch)))
	case verdict.CauseDiskFull:
		l.failForRoom(batch, noSecondAttempt)
	case verdict.CauseTooManyBadRecords:
		cause := tooMany(job.countedBad()+1, job.BadRecordLimit())
		if !job.allowsBad() && note.BlamesMemory(batch.lastErr.failure.GetMessage()) {
			cause.Text = "a record failed"
		}
		l.failJobAs(batch, cause)
	case verdict.CauseNoCallSucceeded:
		l.failJobAs(batch, note.NoCallSucceeded.New())
	}
}
