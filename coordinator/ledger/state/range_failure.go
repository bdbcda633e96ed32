package state

import (
	"cmp"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file defines the record of a range's failures, and how each fact changes that record. The leader keeps no second
// copy: it logs a fact, reads the record, and then decides. A new leader therefore has the same counts and errors as
// its predecessor. The file ranges_failed.go keeps the records in their stages.

// RangeFailure is the history of a failed range. The zero value describes a range that has not failed.
type RangeFailure struct {
	// AttemptsUsed counts the attempts at the batch's own work. SearchAttemptsUsed counts those at bisecting or
	// dead-lettering the batch, since the last bisection that succeeded.
	AttemptsUsed, SearchAttemptsUsed uint32
	// InheritedAttempts is the part of AttemptsUsed that was spent before the range was split off a larger one.
	InheritedAttempts uint32
	// UsedOnlyAttempt means that the range may run only once, and has done so. The parts of a split range don't inherit
	// it, because each part gets an attempt of its own.
	UsedOnlyAttempt bool
	// LoggedAttemptFences identifies the attempts whose reports are already logged.
	LoggedAttemptFences []model.Fence

	// LastError is the error by which the batch is judged. FirstClass and FirstDetail describe the first error that came
	// with details, which is often the cause of the later ones. See keepErrors for the exceptions to both.
	LastError   AttemptError
	FirstClass  model.OutcomeClass
	FirstDetail *pb.Failure
	// FirstFailedAt is the time of the first failure of the range, or of the range that it was split from. It is 0 if
	// the time is unknown. SuccessesBeforeFailure is the stage's SuccessCount at that moment.
	FirstFailedAt          model.Time
	SuccessesBeforeFailure int64

	ConsecutiveLosses   uint32 // how many times in a row the batch has lost its worker
	CrashCount          uint32 // how often its worker has crashed
	NeedsCrashIsolation bool   // the batch may be taking workers down, so its next attempt runs alone
	IsGivenUp           bool   // the batch has lost too many workers, and may not start again
	IsLostItem          bool   // the batch that was given up is one item, which counts as failed

	NeedsAllSlots bool // the batch needs all of a worker's memory
	// InsufficientMemoryBytes is the most memory that the batch has run out of while it had a whole worker, or 0.
	InsufficientMemoryBytes int64

	// IsIndivisible means that the range is a single failed item, or that a worker has found no place to split it.
	IsIndivisible bool
	// ExtraAttemptState is ExtraAttemptGranted or NoAttemptLeft if the range is one item that has used up its retries,
	// and 0 otherwise.
	ExtraAttemptState uint32
	// HostToAvoid is the host that the range's extra attempt should avoid. It is empty unless that attempt has been
	// granted.
	HostToAvoid string
	// PostponedRetry applies to a range with a single record. It describes the latest retry of that record that a
	// worker has left to a later lease, or is nil.
	PostponedRetry *workpb.PostponedRetry
}

// The values of RangeFailure.ExtraAttemptState.
const (
	ExtraAttemptGranted = 1 // the item has been granted its extra attempt
	NoAttemptLeft       = 2 // the item may not start again
)

// lossesBeforeIsolation is how many times in a row a batch may lose its worker before the batch must run alone. This
// catches crashes that are never reported, as when the OS kills the supervisor along with its worker.
const lossesBeforeIsolation = 5

// AttemptError describes how one attempt has failed.
type AttemptError struct {
	Class       model.OutcomeClass
	Detail      *pb.Failure // the worker's error, or nil
	Reason      string      // what has happened, if the attempt has no Detail of its own
	Worker      model.WorkerID
	Attempt     uint32 // the number of the attempt that reported Detail; 0 if it is unknown
	WasReported bool   // the worker reported the failure, as opposed to the ledger noticing it
}

// RetriesExhausted reports whether the range is one item that has no ordinary retry left.
func (failure *RangeFailure) RetriesExhausted() bool {
	return failure.ExtraAttemptState > 0 || failure.IsLostItem
}

// HasOnlyLosses reports whether the range has been lost with its workers, and nothing suggests that it is at fault.
func (failure *RangeFailure) HasOnlyLosses() bool {
	hasError := failure.AttemptsUsed > 0 || failure.FirstDetail != nil || failure.PostponedRetry != nil
	return failure.LastError.Class == model.ClassExpired && !hasError && failure.CrashCount == 0
}

// HasSucceededSince reports whether a batch of the stage has succeeded since a range first failed.
func (stage *Stage) HasSucceededSince(failure *RangeFailure) bool {
	return failure.LastError.Class != model.ClassUnspecified && stage.SuccessCount > failure.SuccessesBeforeFailure
}

// RecordAttempt adds a failed attempt to the history of a range of the given stage. Like RecordCrash and Amend, it is
// exported only for the record of a merge, which is not part of the state.
func (failure *RangeFailure) RecordAttempt(f *facts.RangeFailed, stage *Stage) {
	if failure.LastError.Class == model.ClassUnspecified {
		failure.SuccessesBeforeFailure = stage.SuccessCount
	}
	failure.FirstFailedAt = cmp.Or(failure.FirstFailedAt, model.Time(f.At))

	if f.UsesAttempt && model.IsBisectOrDeadLetterLease(f.Kind) {
		failure.SearchAttemptsUsed++
	} else if f.UsesAttempt {
		failure.AttemptsUsed++
	}

	// The logs of version 0.1.0 lack EndsOnlyAttempt, and only the logged start shows that the batch may run once.
	r := model.RangeFromProto(f.Range)
	endsOnlyAttempt := f.EndsOnlyAttempt || f.UsesAttempt && stage.StartedAtMostOnceBatches.Overlaps(r.From, r.To)
	if endsOnlyAttempt {
		failure.UsedOnlyAttempt = true
	}
	if f.ItemRetriesExhausted {
		failure.IsIndivisible = true
		failure.ExtraAttemptState = ExtraAttemptGranted
		if f.UsesAttempt {
			failure.ExtraAttemptState = NoAttemptLeft
		}
	}
	failure.HostToAvoid = cmp.Or(f.HostToAvoid, failure.HostToAvoid)
	failure.PostponedRetry = cmp.Or(f.PostponedRetry, failure.PostponedRetry)
	failure.InsufficientMemoryBytes = max(failure.InsufficientMemoryBytes, f.InsufficientMemoryBytes)

	// Remember the fence, so that a repeated report isn't handled twice. The parts of a split range share the list,
	// so it is clipped before each append.
	if f.Fence.GetLeaseNumber() > 0 {
		failure.LoggedAttemptFences = append(slices.Clip(failure.LoggedAttemptFences), model.FenceFromProto(f.Fence))
	}

	switch {
	case f.Class != model.ClassExpired:
		// The worker has survived the batch.
		failure.ConsecutiveLosses = 0
		failure.NeedsCrashIsolation = false
	case !f.UsesAttempt: // a loss uses an attempt only if that is the batch's only one
		failure.ConsecutiveLosses++
		failure.NeedsCrashIsolation = failure.NeedsCrashIsolation || failure.ConsecutiveLosses >= lossesBeforeIsolation
	}

	failure.keepErrors(f, endsOnlyAttempt)
}

// keepErrors decides which errors the record keeps after a failed attempt, because the latest error is not always the
// most informative one.
func (failure *RangeFailure) keepErrors(f *facts.RangeFailed, endsOnlyAttempt bool) {
	latest := AttemptError{
		Class: f.Class, Detail: f.Detail, Reason: f.Reason, Worker: model.WorkerID(f.Worker), Attempt: f.Attempt,
		WasReported: f.Fence.GetLeaseNumber() > 0,
	}
	// A final failure shows whether the records are bad, so it replaces any earlier one, even if it has no details.
	isFinal := f.ItemRetriesExhausted || endsOnlyAttempt
	// An error that was only one worker's problem gives way to any that uses up an attempt.
	supersedes := func(kept model.OutcomeClass) bool { return f.UsesAttempt && model.IsWorkerSpecificFailure(kept) }

	// A final failure stays. A loss is the exception, because its worker may still report the truth.
	hasFinalFailure := failure.UsedOnlyAttempt && failure.FirstClass != model.ClassExpired
	isFirst := failure.FirstDetail == nil && !hasFinalFailure && !f.DuringOutage
	if isFinal || isFirst || supersedes(failure.FirstClass) {
		failure.FirstClass = f.Class
		failure.FirstDetail = f.Detail
	}

	switch last := failure.LastError; {
	case f.Kind == model.KindUnspecified:
		// Version 0.1.0 didn't log whether the batch or the search for its bad record has failed.
		failure.LastError = AttemptError{Class: failure.FirstClass, Detail: failure.FirstDetail}
	case isFinal || f.FailsJob:
		failure.LastError = latest
	case failure.UsedOnlyAttempt && model.IsWorkerSpecificFailure(f.Class):
		// A late report from a worker that couldn't start the batch doesn't explain why the batch may not run again.
	case model.IsBisectOrDeadLetterLease(f.Kind) && !supersedes(last.Class):
		// Keep the error that started the search for the bad record.
	case f.Kind == model.KindProcess && failure.IsIndivisible && f.Class != model.ClassUnavailable:
		// Keep the details of the earlier error, because they name the bad record.
		latest.Detail = last.Detail
		latest.Attempt = last.Attempt
		failure.LastError = latest
	default:
		failure.LastError = latest
	}
}

// RecordCrash adds a crash of the batch's worker to the history, so that the batch's next attempt runs alone.
func (failure *RangeFailure) RecordCrash(isStreamDriver bool) {
	failure.NeedsCrashIsolation = true
	failure.CrashCount++
	// A driver that exhausts its worker's memory is sometimes reported as crashed, and sometimes falls silent first.
	if !isStreamDriver {
		failure.ConsecutiveLosses = 0
	}
}

// Amend adds a conclusion of the ledger to the history. It ignores a change of the range's bounds.
func (failure *RangeFailure) Amend(f *facts.FailureAmended) {
	failure.NeedsAllSlots = failure.NeedsAllSlots || f.NeedsAllSlots
	failure.IsGivenUp = failure.IsGivenUp || f.IsGivenUp
	if f.EndsIsolation {
		failure.NeedsCrashIsolation = false
	}
	if f.IsIndivisible {
		failure.IsIndivisible = true
		failure.SearchAttemptsUsed = 0
	}
	if f.FailsItem {
		failure.IsLostItem = true
		failure.IsIndivisible = true
		failure.NeedsCrashIsolation = false
		failure.ConsecutiveLosses = 0
		failure.LastError = AttemptError{Class: model.ClassRetryable, Attempt: failure.LastError.Attempt}
	}
	failure.refineLastError(f.Detail)
}

// refineLastError replaces the details of the last error by better ones, which may be nil if there are none.
func (failure *RangeFailure) refineLastError(detail *pb.Failure) {
	if detail != nil {
		failure.LastError.Detail = detail
		failure.LastError.Reason = ""
	}
}

// inheritedByParts returns the record with which each part of a split range begins. It has the failures that any part
// may have caused, but none of the conclusions about the range as a whole.
func (failure *RangeFailure) inheritedByParts() RangeFailure {
	return RangeFailure{
		AttemptsUsed:           failure.AttemptsUsed,
		InheritedAttempts:      failure.AttemptsUsed,
		LoggedAttemptFences:    failure.LoggedAttemptFences,
		LastError:              failure.LastError,
		FirstClass:             failure.FirstClass,
		FirstDetail:            failure.FirstDetail,
		FirstFailedAt:          failure.FirstFailedAt,
		SuccessesBeforeFailure: failure.SuccessesBeforeFailure,
		ConsecutiveLosses:      failure.ConsecutiveLosses,
		NeedsCrashIsolation:    failure.NeedsCrashIsolation,
		NeedsAllSlots:          failure.NeedsAllSlots,
		ExtraAttemptState:      failure.ExtraAttemptState,
		HostToAvoid:            failure.HostToAvoid,
	}
}
