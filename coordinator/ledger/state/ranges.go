package state

import (
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A range is a run of consecutive positions in one stage, and every lease and outcome refers to one. Outcomes can
// arrive late or twice, so the ledger uses this file to check that a range still needs its result before logging it.

// ReasonResultIsObsolete returns why the ledger can no longer accept a result for a range, or "" if it still can. The
// answer is the same for all leases of the given kind.
func (s *State) ReasonResultIsObsolete(kind model.LeaseKind, r model.Range) string {
	job := s.jobsByID[r.Job]
	if job == nil || job.Phase.HasEnded() {
		return "the job has ended"
	}
	stage, err := job.stageForRange(r)
	if err != nil {
		return "it is no longer needed"
	}

	switch {
	case !job.stageAcceptsLeaseKind(r.Stage, kind):
		return "it is none of that kind"
	case kind == model.KindMerge && !job.mayMergeOutputs(r.Stage):
		return "it is no longer needed"
	case kind == model.KindMerge && (!stage.alignsWithDoneRanges(r.From, r.To) || stage.areOutputsAlreadyMerged(r.From, r.To)):
		return "its inputs were merged already"
	case kind != model.KindMerge && !stage.IsComplete() && !job.IsStageOpen(r.Stage):
		return "what it has read is not complete"
	case kind != model.KindMerge && stage.DoneRanges.Overlaps(r.From, r.To):
		return "the batch is done"
	}
	return ""
}

// stageAcceptsLeaseKind reports whether the log may have facts about leases of the given kind in a stage. The leases of
// a stream's executors never lead to facts.
func (job *Job) stageAcceptsLeaseKind(index int, kind model.LeaseKind) bool {
	switch {
	case index == 0 || kind == model.KindPlan:
		return index == 0 && kind == model.KindPlan
	case model.IsBisectOrDeadLetterLease(kind):
		return model.PositionsIdentifyRecords(job.StagePlan(index))
	}
	return kind == model.KindProcess || kind == model.KindMerge
}

// stageForRange returns a range's stage, or an error if the range is out of bounds.
func (job *Job) stageForRange(r model.Range) (*Stage, error) {
	if r.Stage < 0 || r.Stage >= len(job.Stages) {
		return nil, fmt.Errorf("job %d has no stage %d", job.ID, r.Stage)
	}
	stage := job.Stages[r.Stage]
	if r.From < 0 || r.From >= r.To || r.To > stage.PositionCount {
		return nil, fmt.Errorf("stage %d of job %d has %d positions, and not %d to %d", r.Stage, job.ID, stage.PositionCount, r.From, r.To)
	}
	return stage, nil
}

// findStage returns a range's stage, or nil.
func (s *State) findStage(r model.Range) *Stage {
	job := s.jobsByID[r.Job]
	if job == nil {
		return nil
	}
	stage, _ := job.stageForRange(r)
	return stage
}

// alignsWithDoneRanges reports whether [from, to) starts at the start of a done range, and ends at the end of a done
// range.
func (stage *Stage) alignsWithDoneRanges(from, to model.Position) bool {
	done := stage.DoneRanges.List
	first := stage.DoneRanges.FirstEndingAfter(from)
	last := stage.DoneRanges.FirstEndingAfter(to - 1)
	return last < len(done) && done[first].From == from && done[last].To == to
}

// areOutputsAlreadyMerged reports whether [from, to) is already a single done range, so that there is nothing to merge.
// Keyed outputs that were only concatenated still need a merge, because each of them is sorted separately.
func (stage *Stage) areOutputsAlreadyMerged(from, to model.Position) bool {
	x := stage.DoneRanges.FindExact(from, to)
	return x != nil && (x.Value.GetKind() != workpb.OutputKind_OUTPUT_KIND_KEYED || x.Value.GetBatchCount() <= 1)
}

// applyRangeStarted records the start of a batch that must not run twice. A fact without a worker clears the record.
func (job *Job) applyRangeStarted(f *facts.RangeStarted) error {
	r := model.RangeFromProto(f.Range)
	stage, err := job.stageForRange(r)
	if err != nil {
		return err
	}
	stage.StartedAtMostOnceBatches.RemoveOverlapping(r.From, r.To)
	if f.Worker != "" {
		stage.StartedAtMostOnceBatches.Insert(r.From, r.To, f)
	}
	return nil
}
