package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stage is open while its batches may run. Which stages are open depends only on the plan and on which stages
// are complete, so every leader finds the same open stages. An open stage stays open until it is complete.

// maxOpenStages limits how many stages may be open, counted from the first incomplete stage. This bounds the
// scheduling work for each lease. It also bounds the outputs that wait in the store for their readers.
const maxOpenStages = 32

// OpenStages returns the indexes of the stages whose batches may run now, in ascending order. The first incomplete
// stage is always open.
func (job *Job) OpenStages() []int {
	first, stage := job.FirstIncompleteStage()
	if stage == nil {
		return nil
	}

	open := []int{first}
	for n := first + 1; n < min(first+maxOpenStages, len(job.Stages)); n++ {
		if job.canOpenConcurrently(first, n) {
			open = append(open, n)
		}
	}
	return open
}

// IsStageOpen reports whether a stage's batches may run now.
func (job *Job) IsStageOpen(index int) bool {
	first, _ := job.FirstIncompleteStage()
	return index == first || index > first && job.canOpenConcurrently(first, index)
}

// canOpenConcurrently reports whether a later stage may run at the same time as the first incomplete stage. The
// argument first is the index of that incomplete stage.
func (job *Job) canOpenConcurrently(first, index int) bool {
	switch {
	case index >= first+maxOpenStages, job.Stages[index].IsComplete():
		return false
	case job.Stages[index].InputStillGrowing: // a consumer in a pipeline is open whenever its producer is
		return index-1 == first || job.canOpenConcurrently(first, index-1)
	case job.stageRunsAlone(index):
		return false
	}

	for n := first; n < index; n++ {
		if !job.Stages[n].IsComplete() && job.stageWaitsFor(index, n) {
			return false
		}
	}
	return true
}

// stageRunsAlone reports whether a stage runs after all earlier stages, and before all later ones.
func (job *Job) stageRunsAlone(index int) bool {
	switch s := job.StagePlan(index); {
	case s == nil || s.Replans: // this stage determines the later stages, so they must wait for it
		return true
	case s.Commits || index == len(job.Stages)-1: // the user sees this stage's results, so all earlier stages must be done
		return true
	case s.Feeds: // only the other stages of the same pipeline may run at the same time
		return true
	default: // the user's code runs alone, so that side effects stay in order and models stay loaded
		return model.RunsUserCode(s) || model.ReadsUpstreamRecords(s)
	}
}

// stageWaitsFor reports whether a stage must wait for an earlier stage. If two stages read the same outputs, and these
// outputs may be merged, the two stages run one after the other. Otherwise a merge for one reader would replace
// the inputs of the other reader.
func (job *Job) stageWaitsFor(index, earlier int) bool {
	if job.stageRunsAlone(earlier) {
		return true
	}
	return job.stageReadsAny(index, func(from int) bool {
		return from == earlier || hasMergeableOutputs(job.StagePlan(from)) && job.stageReadsFrom(earlier, from)
	})
}

// hasMergeableOutputs reports whether a stage's outputs may be merged before they are read.
func hasMergeableOutputs(s *workpb.StagePlan) bool {
	return s.Combine != nil || s.Output == workpb.OutputKind_OUTPUT_KIND_KEYED
}

// openReaderStage returns the open stage that reads the outputs of the given stage, or nil. The given stage must be
// mergeable, so it has at most one open reader.
func (job *Job) openReaderStage(from int) *Stage {
	for _, n := range job.OpenStages() {
		if n > from && job.stageReadsFrom(n, from) {
			return job.Stages[n]
		}
	}
	return nil
}

// mayMergeOutputs reports whether a stage's outputs may be merged now. This is the case if the stage that reads them is
// open, and has not finished a batch yet.
func (job *Job) mayMergeOutputs(index int) bool {
	reader := job.openReaderStage(index)
	return reader != nil && reader.DoneRanges.PositionCount == 0
}

// stageReadsFrom reports whether the first given stage reads the outputs of the second.
func (job *Job) stageReadsFrom(index, from int) bool {
	return job.stageReadsAny(index, func(n int) bool { return n == from })
}

// stageReadsAny reports whether match returns true for any of the stages whose outputs the given stage reads.
func (job *Job) stageReadsAny(index int, match func(from int) bool) bool {
	return slices.ContainsFunc(model.StageReads(job.Plan, index), func(r *workpb.StageRead) bool {
		return slices.ContainsFunc(r.Stages, func(from uint32) bool { return match(int(from)) })
	})
}
