package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stage is open while its batches may run. Which stages are open depends only on the plan and on which stages
// are complete, so every leader finds the same open stages. An open stage stays open until it is complete.

// lookAhead limits how many stages may be open, counted from the first incomplete stage. This bounds the
// scheduling work for each lease. It also bounds the outputs that wait in the store for their readers.
const lookAhead = 32

// Open returns the indexes of the stages whose batches may run now, in ascending order. The first incomplete stage
// is always open.
func (job *Job) Open() []int {
	first, stage := job.Current()
	if stage == nil {
		return nil
	}
	open := []int{first}
	for n := first + 1; n < min(first+lookAhead, len(job.Stages)); n++ {
		if job.opensBeside(first, n) {
			open = append(open, n)
		}
	}
	return open
}

// IsOpen reports whether a stage's batches may run now.
func (job *Job) IsOpen(index int) bool {
	first, _ := job.Current()
	return index == first || index > first && job.opensBeside(first, index)
}

// opensBeside reports whether a later stage may run at the same time as the first incomplete stage. The argument
// first is the index of that incomplete stage.
func (job *Job) opensBeside(first, index int) bool {
	switch {
	case index >= first+lookAhead, job.Stages[index].Complete():
		return false
	case job.Stages[index].Growing:
		return index-1 == first || job.opensBeside(first, index-1)
	case job.runsAlone(index):
		return false
	}
	for n := first; n < index; n++ {
		if !job.Stages[n].Complete() && job.waitsFor(index, n) {
			return false
		}
	}
	return true
}

// runsAlone reports whether a stage runs after all earlier stages, and before all later ones.
func (job *Job) runsAlone(index int) bool {
	switch s := job.StagePlan(index); {
	case s == nil || s.Replans: // this stage determines the later stages, so they must wait for it
		return true
	case s.Commits || index == len(job.Stages)-1: // the user sees this stage's results, so all earlier stages must be done
		return true
	case s.Feeds: // only the other stages of the same pipeline may run at the same time
		return true
	default: // the user's code runs alone, so that side effects stay in order and models stay loaded
		return model.RunsUsersCode(s) || model.OverRecords(s)
	}
}

// waitsFor reports whether a stage must wait for an earlier stage. If two stages read the same outputs, and these
// outputs may be merged, the two stages run one after the other. Otherwise a merge for one reader would replace
// the inputs of the other reader.
func (job *Job) waitsFor(index, earlier int) bool {
	if job.runsAlone(earlier) {
		return true
	}
	return job.readsAny(index, func(from int) bool {
		return from == earlier || mergeable(job.StagePlan(from)) && job.reads(earlier, from)
	})
}

// mergeable reports whether a stage's outputs may be merged before they are read.
func mergeable(s *workpb.StagePlan) bool {
	return s.Combine != nil || s.Output == workpb.OutputKind_OUTPUT_KIND_KEYED
}

// openReader returns the open stage that reads the outputs of the given stage, or nil. The given stage must be
// mergeable, so it has at most one open reader.
func (job *Job) openReader(from int) *Stage {
	for _, n := range job.Open() {
		if n > from && job.reads(n, from) {
			return job.Stages[n]
		}
	}
	return nil
}

// mayMerge reports whether a stage's outputs may be merged now. This is the case if the stage that reads them is
// open, and has not finished a batch yet.
func (job *Job) mayMerge(index int) bool {
	reader := job.openReader(index)
	return reader != nil && reader.Done.Size == 0
}

// reads reports whether the first given stage reads the outputs of the second.
func (job *Job) reads(index, from int) bool {
	return job.readsAny(index, func(n int) bool { return n == from })
}

// readsAny reports whether match returns true for any of the stages whose outputs the given stage reads.
func (job *Job) readsAny(index int, match func(from int) bool) bool {
	return slices.ContainsFunc(model.Reads(job.Plan, index), func(r *workpb.Read) bool {
		return slices.ContainsFunc(r.Stages, func(from uint32) bool { return match(int(from)) })
	})
}
