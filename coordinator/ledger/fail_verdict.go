package ledger

import (
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/note"
)

// caseOf describes a failed batch for package verdict.
func (l *Ledger) caseOf(batch *batch) verdict.Case {
	stage := batch.stage
	job := stage.job
	c := verdict.Case{
		LastError:    batch.lastErr.class,
		OfInvocation: batch.failedAsInvocation(batch.lastErr),
		SharedDisk:   isOfSharedDisk(batch.diskFull.failure),

		Exhausted:     l.exhausted(batch),
		UsedUp:        batch.usedUp(),
		LastCall:      batch.lastCall,
		IsPart:        batch.inherited > 0,
		Isolated:      batch.isolated,
		HasAllSlots:   batch.slots == allSlots,
		LostTooOften:  batch.lost >= l.cfg.MaxLost,
		OthersSucceed: stage.doneAt > batch.firstFailure,

		Processes:    batch.kind == model.KindProcess,
		Divisible:    batch.divisible(),
		Indivisible:  batch.indivisible,
		HasHalves:    batch.hasHalves(),
		FailedBefore: batch.failedBefore(),
		InputChanged: batch.isLeftToNextRun(),
		Unneeded:     batch.unneeded(),

		Endless:    stage.endless(),
		Placing:    job.placing(),
		HasSuccess: stage.durable.Batches > 0,
		OthersRun:  job.leases > 0 || job.Paused,
		OverBudget: job.overBudget(),
		AllowsBad:  job.allowsBad(),
	}
	c.HasLargerWorker = l.awaitsLargerWorker(batch)
	c.OnlyFails = batch.lastCall && stage.onlyFails(batch)
	c.HasRoomForBad = batch.isExcused() || uint64(job.countedBad()) < min(stage.maxBad(nil), stage.badRecordCutoff())
	if batch.ofRecords() {
		c.OfRecords = !model.Whole(stage.plan)
		c.CutsAnywhere = stage.cutsAnywhere()
		c.HasCalls = c.OfRecords && stage.calls() != nil && !stage.endless()
		c.IsItem = c.HasCalls && (batch.indivisible || batch.to-batch.from == 1) || stage.plan.GetInvocations().GetOfItems()
	}
	return c
}

// carryOut applies a verdict to its batch.
func (l *Ledger) carryOut(batch *batch, v verdict.Verdict) {
	if v.BadCall {
		batch.noteBadCall()
	}
	if v.BadInvocation {
		l.noteBadInvocation(batch)
	}
	switch v.Action {
	case verdict.Retry:
		l.makeReady(batch)
	case verdict.RetryWithAllSlots:
		batch.slots = allSlots
		l.makeReady(batch)
	case verdict.BackOff:
		l.backOff(batch)
	case verdict.AskLater:
		l.delay(batch, time.Second)
	case verdict.AwaitRoom:
		l.awaitRoom(batch)
	case verdict.Bisect:
		l.changeKind(batch, model.KindBisect)
	case verdict.Halve:
		l.split(batch, []int64{int64(batch.from+batch.to) / 2})
	case verdict.DeadLetter:
		l.changeKind(batch, model.KindDeadLetter)
	case verdict.LeaveToNextRun:
		batch.ineligibilities = nil // dead-lettering it doesn't read the input
		l.changeKind(batch, model.KindDeadLetter)
	case verdict.Suspect:
		l.park(batch, batchSuspect)
	case verdict.Park:
		l.park(batch, batchParked)
	case verdict.FailItem:
		l.giveUpLostItem(batch)
	case verdict.FailAfterOthers:
		batch.ran = true
		l.failAfterOthers(batch)
	case verdict.FailJob:
		l.failFor(batch, v.Cause)
	}
	if v.Retried {
		l.checkEligibility(batch)
	}
}

// failFor fails a batch's job with the message that belongs to the cause.
func (l *Ledger) failFor(batch *batch, cause verdict.Cause) {
	switch job := batch.stage.job; cause {
	case verdict.Permanent:
		l.failJobBy(batch, FailedPermanently)
	case verdict.Spent:
		l.failJobAs(batch, note.BatchFailed.New("reason", spentReason(batch)))
	case verdict.OverBudget:
		l.failJobAs(batch, note.BatchFailed.New("reason", spentReason(batch)+overBudget))
	case verdict.Interrupted:
		l.failJobBy(batch, strings.TrimSuffix(noSecondAttempt+": "+batch.lastErr.reason, ": "))
	case verdict.Lost:
		l.failJobAs(batch, note.BatchFailed.New("reason", lostReason(batch)))
	case verdict.DiskFull:
		l.failForRoom(batch, noSecondAttempt)
	case verdict.TooManyBad:
		cause := tooMany(job.countedBad()+1, job.MaxBad())
		if !job.allowsBad() && note.BlamesMemory(batch.lastErr.failure.GetMessage()) {
			cause.Text = "a record failed"
		}
		l.failJobAs(batch, cause)
	case verdict.NoCallSucceeded:
		l.failJobAs(batch, note.NoCallSucceeded.New())
	}
}
