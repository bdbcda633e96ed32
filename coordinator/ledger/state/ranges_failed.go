package state

import (
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A range that has failed keeps a RangeFailure in Stage.FailedRanges until it is done. Because this record is durable,
// a new leader retries the range with the same bounds and with only its remaining attempts. The facts in this file
// take the record out of the stage, change it, and insert it again.

// RangeFailure is the history of a failed range.
type RangeFailure struct {
	AttemptsUsed uint32 // the number of attempts used
	// UsedOnlyAttempt means that the range may run only once, and has done so. Class and Detail then describe that
	// attempt. The parts of a split range don't inherit it, because each part gets an attempt of its own.
	UsedOnlyAttempt bool
	// LoggedAttemptFences identifies the attempts whose reports are already logged.
	LoggedAttemptFences []model.Fence
	Class               model.OutcomeClass
	// Detail is the first error that came with details. A later error may replace it; see recordAttempt.
	Detail              *pb.Failure
	NeedsCrashIsolation bool // its worker crashed, so its next attempt runs alone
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

func (job *Job) applyRangeFailed(f *facts.RangeFailed) error {
	r := model.RangeFromProto(f.Range)
	endsOnlyAttempt := f.UsesAttempt && job.hasAtMostOnceStart(r)
	stage, failure, err := job.takeRangeFailure(r)
	if err != nil {
		return err
	}

	job.UserVisibleRetries += int64(f.CallRetries)
	if f.UsesAttempt && !f.ItemRetriesExhausted {
		job.UserVisibleRetries++
	}
	if f.UsesAttempt && (!f.ItemRetriesExhausted || job.StagePlan(r.Stage).GetCalls().GetRetries() > 0) {
		job.RetriedAttempts++
	}

	failure.recordAttempt(f, endsOnlyAttempt)
	stage.FailedRanges.Insert(r.From, r.To, failure)

	// After a batch has run out of memory, the stage's new batches are at most half as large.
	if f.Class == model.ClassKilledMemory {
		halfSize := max((r.To-r.From)/2, 1)
		if stage.MaxBatchPositions == 0 || halfSize < stage.MaxBatchPositions {
			stage.MaxBatchPositions = halfSize
		}
	}
	return nil
}

// hasAtMostOnceStart reports whether a batch that may run only once has started on the range.
func (job *Job) hasAtMostOnceStart(r model.Range) bool {
	stage, err := job.stageForRange(r)
	return err == nil && stage.StartedAtMostOnceBatches.Overlaps(r.From, r.To)
}

// recordAttempt adds a failed attempt to the range's history.
func (failure *RangeFailure) recordAttempt(f *facts.RangeFailed, endsOnlyAttempt bool) {
	if f.UsesAttempt {
		failure.AttemptsUsed++
	}
	if endsOnlyAttempt {
		failure.UsedOnlyAttempt = true
	}
	if f.ItemRetriesExhausted {
		failure.ExtraAttemptState = ExtraAttemptGranted
		if f.UsesAttempt {
			failure.ExtraAttemptState = NoAttemptLeft
		}
	}
	if f.HostToAvoid != "" {
		failure.HostToAvoid = f.HostToAvoid
	}

	// Remember the fence, so that a repeated report isn't handled twice. The parts of a split range share the list,
	// so it is clipped before each append.
	if f.Fence.GetLeaseNumber() > 0 {
		failure.LoggedAttemptFences = append(slices.Clip(failure.LoggedAttemptFences), model.FenceFromProto(f.Fence))
	}
	if f.PostponedRetry != nil {
		failure.PostponedRetry = f.PostponedRetry
	}

	// The next leader decides from a final failure whether the records are bad, so such a failure replaces any earlier
	// one, and stays even if it has no details. A loss is the exception, because its worker may still report the truth.
	isFinal := f.ItemRetriesExhausted || endsOnlyAttempt
	hasFinalFailure := failure.UsedOnlyAttempt && failure.Class != model.ClassExpired
	if isFinal || (failure.Detail == nil && !hasFinalFailure) || model.ShouldReplaceRecordedFailure(failure.Class, f.UsesAttempt) {
		failure.Class = f.Class
		failure.Detail = f.Detail
	}
	// The range must still run alone only if its lease expired. Any other kind of failure shows that the worker
	// didn't crash.
	failure.NeedsCrashIsolation = failure.NeedsCrashIsolation && f.Class == model.ClassExpired
}

// applyRangeCrashed marks a range as isolated after its worker crashed, so that its next attempt runs alone. It doesn't
// mark the range of a merge: that range is already done, and so can't have a failure record.
func (job *Job) applyRangeCrashed(f *facts.RangeCrashed) error {
	if r := model.RangeFromProto(f.Range); f.Kind != model.KindMerge {
		stage, failure, err := job.takeRangeFailure(r)
		if err != nil {
			return err
		}
		failure.NeedsCrashIsolation = true
		stage.FailedRanges.Insert(r.From, r.To, failure)
	}
	if f.WasIsolated {
		job.WorkerCrashCount++
	}
	return nil
}

// applyRangeSplit splits a failed range. Each part inherits its failure record.
func (job *Job) applyRangeSplit(f *facts.RangeSplit) error {
	r := model.RangeFromProto(f.Range)
	stage, failure, err := job.takeRangeFailure(r)
	if err != nil {
		return err
	}

	failure.UsedOnlyAttempt = false
	from := f.Range.From
	to := f.Range.To
	for _, at := range append(slices.Clone(f.SplitPoints), to) {
		if at <= from || at > to {
			return fmt.Errorf("positions %d to %d of stage %d of job %d are split at %d",
				f.Range.From, to, f.Range.Stage, job.ID, f.SplitPoints)
		}
		stage.FailedRanges.Insert(model.Position(from), model.Position(at), failure)
		from = at
	}
	return nil
}

// takeRangeFailure removes and returns a range's failure record, so that the caller can replace it.
func (job *Job) takeRangeFailure(r model.Range) (*Stage, RangeFailure, error) {
	stage, err := job.stageForRange(r)
	if err != nil {
		return nil, RangeFailure{}, err
	}
	if stage.DoneRanges.Overlaps(r.From, r.To) {
		return nil, RangeFailure{}, fmt.Errorf("positions %d to %d of stage %d of job %d fail, and some are done",
			r.From, r.To, r.Stage, job.ID)
	}

	var failure RangeFailure
	if x := stage.FailedRanges.FindExact(r.From, r.To); x != nil {
		failure = x.Value
	}
	stage.FailedRanges.RemoveOverlapping(r.From, r.To)
	stage.StartedAtMostOnceBatches.RemoveOverlapping(r.From, r.To)
	return stage, failure, nil
}

// excludeFinalFailureFromRetries corrects Job.UserVisibleRetries when the ledger gives up on a batch. The batch's last
// failure was counted as a retry, but won't be retried. Failed calls need no correction, because they are counted only
// when they are retried.
func (job *Job) excludeFinalFailureFromRetries(r model.Range) {
	stage, err := job.stageForRange(r)
	if err != nil {
		return
	}
	if x := stage.FailedRanges.FindExact(r.From, r.To); x != nil && x.Value.AttemptsUsed > 0 && x.Value.ExtraAttemptState == 0 {
		job.UserVisibleRetries = max(job.UserVisibleRetries-1, 0)
	}
}

// IsFailureLogged reports whether an attempt's failure is already logged. The same failure can arrive twice, because a
// worker repeats an outcome until a leader acknowledges it.
func (s *State) IsFailureLogged(f model.Fence, r model.Range) bool {
	stage := s.findStage(r)
	if stage == nil {
		return false
	}
	x := stage.FailedRanges.FindExact(r.From, r.To)
	return x != nil && slices.Contains(x.Value.LoggedAttemptFences, f)
}
