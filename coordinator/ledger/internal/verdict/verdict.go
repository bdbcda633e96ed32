// Package verdict decides what happens to a batch that has failed: whether it is retried, bisected or dead-lettered, or
// fails its job. The ledger describes the batch in a [Case] and carries out the resulting [Verdict]. Where a retry
// runs is decided by package blame.
//
// TestInvariants checks these invariants:
//
//   - A batch that may not start again is never retried.
//   - A lost worker, a full disk or an outage never turns records into dead letters, except for an item that has lost
//     too many workers.
//   - A job never fails because of a batch that its LIMIT may not need.
package verdict

import "github.com/millrace/millrace/coordinator/ledger/model"

// Case describes a failed batch, its stage and its job.
type Case struct {
	// LastError is the class of the error that the batch reports. It is an earlier attempt's error if the latest attempt
	// found a full disk or only searched for a bad record.
	LastError    model.Class
	OfInvocation bool // that error is the failure of a program's invocation
	SharedDisk   bool // the batch found the store's or the output's disk full

	// The batch's history.
	Exhausted     bool // its attempts are spent, or another attempt would fail for certain
	UsedUp        bool // it may not start again
	LastCall      bool // it is one record whose calls have used up their retries
	IsPart        bool // it was split from a failed batch
	Isolated      bool // it runs alone on a worker
	HasAllSlots   bool // it already runs with all of a worker's memory
	LostTooOften  bool // it has reached the limit on lost workers
	OthersSucceed bool // another batch has succeeded since its first failure

	// HasLargerWorker means that the batch has run out of a whole worker's memory, and a clearly larger worker could run it.
	HasLargerWorker bool

	// The batch's contents.
	Processes    bool // it processes input, as opposed to planning, merging or searching for a bad record
	OfRecords    bool // its records can be dead-lettered
	IsItem       bool // it is the input of one invocation or one call
	HasCalls     bool // it calls the user's code for each record
	Divisible    bool // it may be bisected
	Indivisible  bool // a worker has found no place to split it
	CutsAnywhere bool // the user has not chosen its bounds and cannot see them
	HasHalves    bool // it is a range of several partitions
	FailedBefore bool // it also failed in the previous incremental run
	InputChanged bool // its input has changed, and the next incremental run can process it
	Unneeded     bool // the job may reach its LIMIT without it

	// The stage and the job.
	Endless       bool // the stage is a stream
	Placing       bool // the job is moving its output into place
	HasSuccess    bool // the stage has a finished batch
	OnlyFails     bool // no call of the stage has succeeded, and none is expected to
	OthersRun     bool // other batches are running, or will run when the job is resumed
	OverBudget    bool // the job has used up its retry budget
	AllowsBad     bool // the job has a limit on bad records
	HasRoomForBad bool // that limit allows this batch, or does not count it
}

// Action is what the ledger must do with the batch.
type Action uint8

// The actions.
const (
	Retry             Action = iota // lease it again immediately
	RetryWithAllSlots               // lease it again with all slots, and therefore all memory, of a worker
	BackOff                         // lease it again after a pause
	AskLater                        // call AfterLastStart again after a pause
	AwaitRoom                       // pause the stage until the disk has room
	Bisect                          // let a worker find a place to split it
	Halve                           // split it in the middle
	DeadLetter                      // turn it into dead letters
	LeaveToNextRun                  // dead-letter it without reading it
	Suspect                         // wait until another batch's success rules out an outage
	Park                            // wait until the LIMIT turns out to need it
	FailItem                        // treat its losses as a failed call, and call AfterLastCall
	FailAfterOthers                 // fail the job once the stage's other batches have finished
	FailJob                         // fail the job now
)

// Cause is the reason why a job fails.
type Cause uint8

// The causes.
const (
	Permanent       Cause = iota // no retry can fix the error
	Spent                        // the batch has no attempt left
	OverBudget                   // the job has used up its retry budget
	Interrupted                  // the only attempt that --retries 0 allows was interrupted
	Lost                         // the batch has lost too many workers
	DiskFull                     // the only attempt that --retries 0 allows found a full disk
	TooManyBad                   // the job has more bad records than it allows
	NoCallSucceeded              // the function fails for every record
)

// Verdict is the decision about a Case.
type Verdict struct {
	Action Action
	Cause  Cause // set only for FailJob
	// Retried means that the batch may run again, so the ledger must check that some worker can still run it.
	Retried bool
	// BadCall means that an item has failed for the last time, and BadInvocation that it is a program's item.
	BadCall, BadInvocation bool
}

// AfterFailure decides about a batch whose attempt has just failed with the given class.
func (c Case) AfterFailure(class model.Class) Verdict {
	switch policy := Policies[class]; {
	case policy.Ends:
		return c.fail(Permanent)
	case c.Processes && c.InputChanged:
		return Verdict{Action: LeaveToNextRun}
	case class == model.ClassDiskFull && c.UsedUp:
		return c.fail(DiskFull)
	case class == model.ClassDiskFull && c.SharedDisk:
		return Verdict{Action: AwaitRoom}
	case policy.UsesAttempt && c.OverBudget:
		return c.fail(OverBudget)
	// An outage is not caused by a bad record, so fail the job instead of dead-lettering records.
	case class == model.ClassUnavailable && (c.UsedUp || c.Exhausted):
		return c.fail(Spent)
	case c.UsedUp:
		return c.AfterLastStart()
	case class == model.ClassExpired:
		return c.lost()
	case class == model.ClassKilledMemory && c.HasHalves:
		return Verdict{Action: Halve}
	// If the user chose the batch's bounds or can see them, the batch uses up its attempts first.
	case policy.Bisects && !c.OfInvocation && c.Divisible && (c.CutsAnywhere || c.IsPart || c.Exhausted):
		return Verdict{Action: Bisect}
	default:
		return c.retry(policy.UsesAttempt)
	}
}

// AfterSearch decides about a failed batch that a worker could not split.
func (c Case) AfterSearch() Verdict { return c.retry(true) }

func (c Case) retry(usesAttempt bool) (v Verdict) {
	switch {
	case c.LastError == model.ClassKilledMemory && !c.HasAllSlots:
		v.Action = RetryWithAllSlots
	// The larger worker gets its attempt even if splitting the batch has used up the retries.
	case !usesAttempt, c.LastError == model.ClassKilledMemory && c.HasLargerWorker:
		v.Action = Retry
	case c.Exhausted:
		v = c.giveUp()
	default:
		v.Action = BackOff
	}
	v.Retried = true
	return v
}

// lost decides about a batch that was lost with its worker. That costs no attempt, but the batch may be the cause.
func (c Case) lost() Verdict {
	switch {
	// Look for the call at once. The parts inherit the losses, so the search costs few more workers.
	case c.HasCalls && !c.IsItem && c.Divisible && c.Isolated:
		return Verdict{Action: Bisect}
	case !c.LostTooOften || c.Placing:
		return c.retry(false)
	case c.IsItem:
		return Verdict{Action: FailItem}
	case c.Processes && !c.Endless:
		return Verdict{Action: FailAfterOthers}
	}
	return c.fail(Lost)
}

// AfterLastStart decides about a batch that is used up. If its only attempt was interrupted, the job fails only after
// its other batches have finished. Failing at once would interrupt those batches too.
func (c Case) AfterLastStart() Verdict {
	switch interrupted := c.LastError == model.ClassExpired; {
	case c.LastCall:
		return c.AfterLastCall()
	case c.LostTooOften:
		return Verdict{Action: FailAfterOthers}
	case interrupted && c.OthersRun:
		return Verdict{Action: AskLater}
	case interrupted:
		return c.fail(Interrupted)
	case !c.AllowsBad || !Policies[c.LastError].UsesAttempt:
		return c.fail(Spent)
	case c.Divisible:
		return Verdict{Action: Bisect}
	}
	return c.giveUp()
}

// AfterLastCall decides about a failed record that will not be tried again.
func (c Case) AfterLastCall() (v Verdict) {
	switch {
	case c.OverBudget:
		v = c.fail(OverBudget)
	case c.OfInvocation:
		v = c.AfterDiagnosis()
		v.BadInvocation = true
	case c.AllowsBad && !c.FailedBefore && c.OnlyFails:
		v = c.fail(NoCallSucceeded)
	default:
		v = c.AfterDiagnosis()
	}
	v.BadCall = true
	return v
}

// giveUp decides about a batch that can't be divided and has no attempts left. If other batches have succeeded since
// this batch first failed, its data must be bad. Otherwise the cause may be an outage.
func (c Case) giveUp() Verdict {
	switch {
	case !c.OfRecords:
		return c.fail(Spent)
	case Policies[c.LastError].Certain && c.HasSuccess, c.OthersSucceed:
		return c.AfterDiagnosis()
	}
	return Verdict{Action: Suspect}
}

// AfterDiagnosis decides about a batch whose data is known to be bad.
func (c Case) AfterDiagnosis() Verdict {
	switch {
	case c.Unneeded:
		return Verdict{Action: Park}
	case c.HasRoomForBad:
		return Verdict{Action: DeadLetter}
	case c.Indivisible:
		return c.fail(TooManyBad)
	}
	return c.fail(Spent)
}

func (c Case) fail(cause Cause) Verdict {
	if c.Unneeded {
		return Verdict{Action: Park}
	}
	return Verdict{Action: FailJob, Cause: cause}
}
