// Package verdict decides what happens to a batch that has failed: whether it is retried, bisected or dead-lettered, or
// fails its job. The ledger describes the batch in a [FailedBatch] and carries out the resulting [Verdict]. Where a
// retry runs is decided by package blame.
//
// Most failures enter at [FailedBatch.DecideAfterFailure]. A batch is normally retried, or bisected to isolate a bad
// record. Once it can't be divided and has no attempts left, its data is blamed only if other batches succeed, because
// an outage would make them fail too. Bad data is dead-lettered if the job allows that, and otherwise fails the job.
//
// TestVerdict_InvariantsHoldForRandomBatches checks these invariants:
//
//   - A batch that may not start again is never retried.
//   - A lost worker, a full disk or an outage never turns records into dead letters, except for an item that has lost
//     too many workers.
//   - A job never fails because of a batch that its LIMIT may not need.
package verdict

import "github.com/millrace/millrace/coordinator/ledger/model"

// FailedBatch describes a failed batch, its stage and its job.
type FailedBatch struct {
	// LastErrorClass is the class of the error that the batch reports. It is an earlier attempt's error if the latest
	// attempt found a full disk or only searched for a bad record.
	LastErrorClass      model.OutcomeClass
	IsInvocationFailure bool // that error is the failure of a program's invocation
	IsSharedDiskFull    bool // the batch found the store's or the output's disk full

	// The batch's history.
	AttemptsExhausted       bool // its attempts are spent, or another attempt would fail for certain
	CannotStartAgain        bool // it may not start again
	CallRetriesExhausted    bool // it is one record whose calls have used up their retries
	WasSplitFromFailedBatch bool
	RunsAloneOnWorker       bool
	HasAllWorkerSlots       bool // it already runs with all of a worker's memory
	ReachedWorkerLossLimit  bool
	OtherBatchSucceeded     bool // another batch has succeeded since its first failure

	// HasWorkerWithMoreMemory means that the batch has run out of a whole worker's memory, and a clearly larger worker
	// could run it.
	HasWorkerWithMoreMemory bool

	// The batch's contents.
	IsProcessingBatch        bool // it processes input, as opposed to planning, merging or searching for a bad record
	CanDeadLetter            bool // its records can be dead-lettered
	IsSingleItem             bool // it is the input of one invocation or one call
	CallsUserCodePerRecord   bool
	CanBisect                bool // it may be bisected
	FoundNoSplitPoint        bool // a worker has found no place to split it
	BoundariesHiddenFromUser bool // the user has not chosen its bounds and cannot see them
	HasSeveralPartitions     bool // it is a range of several partitions
	FailedInPreviousRun      bool // it also failed in the previous incremental run
	InputChanged             bool // its input has changed, and the next incremental run can process it
	MayBeBeyondQueryLimit    bool // the job may reach its LIMIT without it

	// The stage and the job.
	IsStream                bool // the stage is a stream
	IsCommittingOutputFiles bool // the job is moving its output into place
	StageHasFinishedBatch   bool
	AllCallsFail            bool // no call of the stage has succeeded, and none is expected to
	OtherBatchesRunning     bool // other batches are running, or will run when the job is resumed
	RetryBudgetExhausted    bool // the job has used up its retry budget
	AllowsBadRecords        bool // the job has a limit on bad records
	FitsBadRecordLimit      bool // that limit allows this batch, or does not count it
}

// Action is what the ledger must do with the batch.
type Action uint8

// The actions.
const (
	Retry                    Action = iota // lease it again immediately
	RetryWithAllSlots                      // lease it again with all slots, and therefore all memory, of a worker
	RetryAfterBackoff                      // lease it again after a pause
	DecideAgainLater                       // call DecideWhenRerunForbidden again after a pause
	AwaitDiskSpace                         // pause the stage until the disk has room
	Bisect                                 // let a worker find a place to split it
	SplitInHalf                            // split it in the middle
	DeadLetter                             // turn it into dead letters
	LeaveToNextRun                         // dead-letter it without reading it
	AwaitDiagnosis                         // wait until another batch's success rules out an outage
	ParkUntilNeeded                        // wait until the LIMIT turns out to need it
	FailItem                               // treat its losses as a failed call, and call DecideAfterFinalCallFailure
	FailJobAfterOtherBatches               // fail the job once the stage's other batches have finished
	FailJob                                // fail the job now
)

// JobFailureCause is the reason why a job fails.
type JobFailureCause uint8

// The causes.
const (
	CausePermanentError         JobFailureCause = iota // no retry can fix the error
	CauseAttemptsExhausted                             // the batch has no attempt left
	CauseRetryBudgetExhausted                          // the job has used up its retry budget
	CauseOnlyAttemptInterrupted                        // the only attempt that --retries 0 allows was interrupted
	CauseTooManyWorkersLost                            // the batch has lost too many workers
	CauseDiskFull                                      // the only attempt that --retries 0 allows found a full disk
	CauseTooManyBadRecords                             // the job has more bad records than it allows
	CauseNoCallSucceeded                               // the function fails for every record
)

// Verdict is the decision about a FailedBatch.
type Verdict struct {
	Action Action
	Cause  JobFailureCause // set only for FailJob
	// MayRunAgain means that the batch may run again, so the ledger must check that some worker can still run it.
	MayRunAgain bool
	// IsFinalItemFailure means that an item has failed for the last time, and IsFinalInvocationFailure that it is a
	// program's item.
	IsFinalItemFailure, IsFinalInvocationFailure bool
}

// DecideAfterFailure decides about a batch whose attempt has just failed with the given class.
func (b FailedBatch) DecideAfterFailure(class model.OutcomeClass) Verdict {
	policy := PolicyByClass[class]
	canBisect := policy.MayBisect && !b.IsInvocationFailure && b.CanBisect
	// If the user chose the batch's bounds or can see them, the batch uses up its attempts before it is bisected.
	isBisectDue := b.BoundariesHiddenFromUser || b.WasSplitFromFailedBatch || b.AttemptsExhausted

	switch {
	case policy.FailsJob:
		return b.failJobIfBatchIsNeeded(CausePermanentError)
	case b.IsProcessingBatch && b.InputChanged:
		return Verdict{Action: LeaveToNextRun}
	case class == model.ClassDiskFull && b.CannotStartAgain:
		return b.failJobIfBatchIsNeeded(CauseDiskFull)
	case class == model.ClassDiskFull && b.IsSharedDiskFull:
		return Verdict{Action: AwaitDiskSpace}
	case policy.CountsAgainstRetryLimit && b.RetryBudgetExhausted:
		return b.failJobIfBatchIsNeeded(CauseRetryBudgetExhausted)
	// An outage is not caused by a bad record, so fail the job instead of dead-lettering records.
	case class == model.ClassUnavailable && (b.CannotStartAgain || b.AttemptsExhausted):
		return b.failJobIfBatchIsNeeded(CauseAttemptsExhausted)
	case b.CannotStartAgain:
		return b.DecideWhenRerunForbidden()
	case class == model.ClassExpired:
		return b.decideAfterWorkerLoss()
	case class == model.ClassKilledMemory && b.HasSeveralPartitions:
		return Verdict{Action: SplitInHalf}
	case canBisect && isBisectDue:
		return Verdict{Action: Bisect}
	default:
		return b.decideRetry(policy.CountsAgainstRetryLimit)
	}
}

// DecideAfterFailedBisect decides about a failed batch that a worker could not split.
func (b FailedBatch) DecideAfterFailedBisect() Verdict {
	return b.decideRetry(true /* usesAttempt */)
}

// decideRetry decides how to retry a batch as a whole. usesAttempt specifies whether the failure counts as an attempt.
func (b FailedBatch) decideRetry(usesAttempt bool) (v Verdict) {
	switch {
	case b.LastErrorClass == model.ClassKilledMemory && !b.HasAllWorkerSlots:
		v.Action = RetryWithAllSlots
	// The larger worker gets its attempt even if splitting the batch has used up the retries.
	case !usesAttempt, b.LastErrorClass == model.ClassKilledMemory && b.HasWorkerWithMoreMemory:
		v.Action = Retry
	case b.AttemptsExhausted:
		v = b.decideWithoutAttemptsLeft()
	default:
		v.Action = RetryAfterBackoff
	}
	v.MayRunAgain = true
	return v
}

// decideAfterWorkerLoss decides about a batch that was lost with its worker. That costs no attempt, but the batch may
// be the cause.
func (b FailedBatch) decideAfterWorkerLoss() Verdict {
	hasSeveralCalls := b.CallsUserCodePerRecord && !b.IsSingleItem

	switch {
	// Search at once for the call that kills workers. The parts inherit the losses, so that costs few more workers.
	case hasSeveralCalls && b.CanBisect && b.RunsAloneOnWorker:
		return Verdict{Action: Bisect}
	case !b.ReachedWorkerLossLimit || b.IsCommittingOutputFiles:
		return b.decideRetry(false /* usesAttempt */)
	case b.IsSingleItem:
		return Verdict{Action: FailItem}
	case b.IsProcessingBatch && !b.IsStream:
		return Verdict{Action: FailJobAfterOtherBatches}
	}
	return b.failJobIfBatchIsNeeded(CauseTooManyWorkersLost)
}

// DecideWhenRerunForbidden decides about a batch that may not start again. If its only attempt was interrupted, the job
// fails only after its other batches have finished. Failing at once would interrupt those batches too.
func (b FailedBatch) DecideWhenRerunForbidden() Verdict {
	interrupted := b.LastErrorClass == model.ClassExpired
	mayHaveBadRecord := PolicyByClass[b.LastErrorClass].MayBisect && !b.IsInvocationFailure

	switch {
	case b.CallRetriesExhausted:
		return b.DecideAfterFinalCallFailure()
	case b.ReachedWorkerLossLimit:
		return Verdict{Action: FailJobAfterOtherBatches}
	case interrupted && b.OtherBatchesRunning:
		return Verdict{Action: DecideAgainLater}
	case interrupted:
		return b.failJobIfBatchIsNeeded(CauseOnlyAttemptInterrupted)
	case !b.AllowsBadRecords || !mayHaveBadRecord:
		return b.failJobIfBatchIsNeeded(CauseAttemptsExhausted)
	case b.CanBisect:
		return Verdict{Action: Bisect}
	}
	return b.decideWithoutAttemptsLeft()
}

// DecideAfterFinalCallFailure decides about a failed record that will not be tried again.
func (b FailedBatch) DecideAfterFinalCallFailure() (v Verdict) {
	switch {
	case b.RetryBudgetExhausted:
		v = b.failJobIfBatchIsNeeded(CauseRetryBudgetExhausted)
	case b.IsInvocationFailure:
		v = b.DecideForBadData()
		v.IsFinalInvocationFailure = true
	case b.AllowsBadRecords && !b.FailedInPreviousRun && b.AllCallsFail:
		v = b.failJobIfBatchIsNeeded(CauseNoCallSucceeded)
	default:
		v = b.DecideForBadData()
	}
	v.IsFinalItemFailure = true
	return v
}

// decideWithoutAttemptsLeft decides about a batch that can't be divided and has no attempts left. If other batches have
// succeeded since this batch first failed, its data must be bad. Otherwise the cause may be an outage.
func (b FailedBatch) decideWithoutAttemptsLeft() Verdict {
	switch {
	case !b.CanDeadLetter:
		return b.failJobIfBatchIsNeeded(CauseAttemptsExhausted)
	case PolicyByClass[b.LastErrorClass].IsDeterministic && b.StageHasFinishedBatch, b.OtherBatchSucceeded:
		return b.DecideForBadData()
	}
	return Verdict{Action: AwaitDiagnosis}
}

// DecideForBadData decides about a batch whose data is known to be bad.
func (b FailedBatch) DecideForBadData() Verdict {
	switch {
	case b.MayBeBeyondQueryLimit:
		return Verdict{Action: ParkUntilNeeded}
	case b.FitsBadRecordLimit:
		return Verdict{Action: DeadLetter}
	case b.FoundNoSplitPoint:
		return b.failJobIfBatchIsNeeded(CauseTooManyBadRecords)
	}
	return b.failJobIfBatchIsNeeded(CauseAttemptsExhausted)
}

// failJobIfBatchIsNeeded fails the job, unless it may reach its LIMIT without the batch.
func (b FailedBatch) failJobIfBatchIsNeeded(cause JobFailureCause) Verdict {
	if b.MayBeBeyondQueryLimit {
		return Verdict{Action: ParkUntilNeeded}
	}
	return Verdict{Action: FailJob, Cause: cause}
}
