package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A stage is open while its batches may run. Which stages are open depends only on the plan and on which stages
// are complete, so every leader finds the same open stages. An open stage stays open until it is complete.

// lookAhead is how many stages, from the first incomplete one, may be open. It bounds the work for
// each lease, and the outputs that wait in the store for their readers.
const lookAhead = 32

// Open returns the open stages, ascending. The first incomplete stage is always open.
func (j *Job) Open() []int {
	first, g := j.Current()
	if g == nil {
		return nil
	}
	open := []int{first}
	for n := first + 1; n < min(first+lookAhead, len(j.Stages)); n++ {
		if j.opensBeside(first, n) {
			open = append(open, n)
		}
	}
	return open
}

// IsOpen reports whether a stage is open.
func (j *Job) IsOpen(stage int) bool {
	first, _ := j.Current()
	return stage == first || stage > first && j.opensBeside(first, stage)
}

// opensBeside reports whether a later stage is open at the same time as first, the first incomplete stage.
func (j *Job) opensBeside(first, stage int) bool {
	switch {
	case stage >= first+lookAhead, j.Stages[stage].Complete():
		return false
	case j.Stages[stage].Growing:
		return stage-1 == first || j.opensBeside(first, stage-1)
	case j.runsAlone(stage):
		return false
	}
	for n := first; n < stage; n++ {
		if !j.Stages[n].Complete() && j.waitsFor(stage, n) {
			return false
		}
	}
	return true
}

// runsAlone reports whether a stage runs after all earlier stages, and before all later ones.
func (j *Job) runsAlone(stage int) bool {
	switch s := j.StagePlan(stage); {
	case s == nil || s.Replans: // it decides on the later stages
		return true
	case s.Commits || stage == len(j.Stages)-1: // the user sees its results
		return true
	case s.Feeds: // only its pipeline runs beside it
		return true
	default: // user code runs alone, to order side effects and keep models loaded
		return plan.RunsUsersCode(s) || plan.OverRecords(s)
	}
}

// waitsFor reports whether a stage must wait for an earlier stage. The readers of a mergeable stage run one after
// another, because a merge for one reader would replace the inputs of the other.
func (j *Job) waitsFor(stage, earlier int) bool {
	if j.runsAlone(earlier) {
		return true
	}
	return j.readsAny(stage, func(from int) bool {
		return from == earlier || mergeable(j.StagePlan(from)) && j.reads(earlier, from)
	})
}

// mergeable reports whether a stage's outputs may be merged before they are read.
func mergeable(s *workpb.StagePlan) bool {
	return s.Combine != nil || s.Output == workpb.OutputKind_OUTPUT_KIND_KEYED
}

// openReader returns the open stage that reads a mergeable stage, or nil.
func (j *Job) openReader(from int) *Stage {
	for _, n := range j.Open() {
		if n > from && j.reads(n, from) {
			return j.Stages[n]
		}
	}
	return nil
}

// mayMerge reports whether a stage's outputs have an open reader that has finished no batch.
func (j *Job) mayMerge(stage int) bool {
	reader := j.openReader(stage)
	return reader != nil && reader.Done.Size == 0
}

// reads reports whether a stage reads the outputs of another.
func (j *Job) reads(stage, from int) bool {
	return j.readsAny(stage, func(n int) bool { return n == from })
}

// readsAny reports whether a stage reads the outputs of a stage that matches.
func (j *Job) readsAny(stage int, match func(from int) bool) bool {
	return slices.ContainsFunc(plan.Reads(j.Plan, stage), func(r *workpb.Read) bool {
		return slices.ContainsFunc(r.Stages, func(from uint32) bool { return match(int(from)) })
	})
}
