package state

import (
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A range that has failed keeps a RangeFailure in Stage.FailedRanges until it is done. Because this record is durable,
// a new leader retries the range with the same bounds and with only its remaining attempts. The facts in this file
// find or create that record, and change it as range_failure.go defines.

func (job *Job) applyRangeFailed(f *facts.RangeFailed) error {
	r := model.RangeFromProto(f.Range)
	stage, failure, err := job.ensureRangeFailure(r)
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

	failure.RecordAttempt(f, stage)
	stage.StartedAtMostOnceBatches.RemoveOverlapping(r.From, r.To)

	// After a batch has run out of memory, the stage's new batches are at most half as large.
	if f.Class == model.ClassKilledMemory {
		halfSize := max((r.To-r.From)/2, 1)
		if stage.MaxBatchPositions == 0 || halfSize < stage.MaxBatchPositions {
			stage.MaxBatchPositions = halfSize
		}
	}
	return nil
}

// applyRangeCrashed marks a range as isolated after its worker crashed, so that its next attempt runs alone. It doesn't
// mark the range of a merge: that range is already done, and so can't have a failure record.
func (job *Job) applyRangeCrashed(f *facts.RangeCrashed) error {
	if r := model.RangeFromProto(f.Range); f.Kind != model.KindMerge {
		stage, failure, err := job.ensureRangeFailure(r)
		if err != nil {
			return err
		}
		failure.RecordCrash(f.Kind == model.KindProcess && job.StagePlan(r.Stage).GetCut().GetSerial())
		stage.StartedAtMostOnceBatches.RemoveOverlapping(r.From, r.To)
	}
	if f.WasIsolated {
		job.WorkerCrashCount++
	}
	return nil
}

// applyFailureAmended changes the record of a failed range. It leaves a logged start in place, because the range's
// lease may still be running.
func (job *Job) applyFailureAmended(f *facts.FailureAmended) error {
	r := model.RangeFromProto(f.Range)
	shortenedTo := model.Position(f.ShortenedTo)
	if shortenedTo != 0 && (shortenedTo <= r.From || shortenedTo >= r.To) {
		return fmt.Errorf("positions %d to %d of stage %d of job %d are shortened to end at %d", r.From, r.To, r.Stage, job.ID, shortenedTo)
	}
	stage, failure, err := job.ensureRangeFailure(r)
	if err != nil {
		return err
	}

	failure.Amend(f)
	if shortenedTo != 0 {
		kept := *failure
		stage.FailedRanges.RemoveOverlapping(r.From, r.To)
		stage.FailedRanges.Insert(r.From, shortenedTo, kept)
	}
	return nil
}

// applyRangeSplit splits a failed range. Each part inherits its failures.
func (job *Job) applyRangeSplit(f *facts.RangeSplit) error {
	r := model.RangeFromProto(f.Range)
	stage, whole, err := job.ensureRangeFailure(r)
	if err != nil {
		return err
	}

	whole.refineLastError(f.Detail)
	failure := whole.inheritedByParts()
	stage.FailedRanges.RemoveOverlapping(r.From, r.To)
	stage.StartedAtMostOnceBatches.RemoveOverlapping(r.From, r.To)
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

// ensureRangeFailure returns a range's failure record, which the caller may change. If the range has none, it gets an
// empty one, which replaces the records of all ranges that overlap it.
func (job *Job) ensureRangeFailure(r model.Range) (*Stage, *RangeFailure, error) {
	stage, err := job.stageForRange(r)
	if err != nil {
		return nil, nil, err
	}
	if stage.DoneRanges.Overlaps(r.From, r.To) {
		return nil, nil, fmt.Errorf("positions %d to %d of stage %d of job %d fail, and some are done", r.From, r.To, r.Stage, job.ID)
	}

	if stage.FailedRanges.FindExact(r.From, r.To) == nil {
		stage.FailedRanges.RemoveOverlapping(r.From, r.To)
		stage.FailedRanges.Insert(r.From, r.To, RangeFailure{})
	}
	return stage, &stage.FailedRanges.FindExact(r.From, r.To).Value, nil
}

// excludeFinalFailureFromRetries corrects Job.UserVisibleRetries when the ledger gives up on a batch. The batch's last
// failure was counted as a retry, but won't be retried. Failed calls need no correction, because they are counted only
// when they are retried.
func (job *Job) excludeFinalFailureFromRetries(r model.Range) {
	stage, err := job.stageForRange(r)
	if err != nil {
		return
	}
	x := stage.FailedRanges.FindExact(r.From, r.To)
	if x != nil && x.Value.AttemptsUsed+x.Value.SearchAttemptsUsed > 0 && x.Value.ExtraAttemptState == 0 {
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
