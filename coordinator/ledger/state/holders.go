package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A holder is a worker that keeps its keyed outputs on its own disk. If such an output is lost, the whole job
// starts again. Recomputing only the lost output is not an option, because readers derive the bounds of their
// partitions from all outputs.

// MayHold reports whether a stage's outputs may stay on the workers that produce them. Outputs that a client or a
// commit will read must go to the store.
func (j *Job) MayHold(stage int) bool {
	if stage == 0 || !plan.Keyed(j.StagePlan(stage)) || j.AwaitsClient(stage) {
		return false
	}
	for n := stage + 1; n < len(j.Stages); n++ {
		if j.StagePlan(n).Commits && j.reads(n, stage) {
			return false
		}
	}
	return stage < len(j.Stages)-1 && j.usesHolders()
}

// usesHolders reports whether the job's keyed outputs may stay on the workers that produce them. Losing such a
// worker restarts the job, and this may happen only once. Jobs with an iteration don't use holders, because a
// restart would lose all of their rounds.
func (j *Job) usesHolders() bool {
	firstRun := j.LostHolder == "" && j.Before == nil
	if !j.Settings.Restartable || !firstRun || j.Phase != PhaseRunning {
		return false
	}
	repeats := func(s *workpb.StagePlan) bool { return plan.RepeatOf(s) != nil }
	mayExchange := func(s *workpb.StagePlan) bool { return plan.Keyed(s) || s.Replans }
	return slices.ContainsFunc(j.Plan.Stages, mayExchange) && !slices.ContainsFunc(j.Plan.Stages, repeats)
}

// HasHolders reports whether the job still needs outputs that were written to the disks of workers.
func (j *Job) HasHolders() bool {
	return slices.ContainsFunc(j.Stages, func(g *Stage) bool { return g.Held })
}

// Holders returns the workers that hold outputs which the job still needs.
func (j *Job) Holders() map[plan.WorkerID]bool {
	holders := map[plan.WorkerID]bool{}
	for _, g := range j.Stages {
		for _, x := range g.Done.List {
			if h := x.Value.GetHolder(); h != nil {
				holders[plan.WorkerID(h.Worker)] = true
			}
		}
	}
	return holders
}

// MayLoseResult reports whether the job could still lose a holder, which would restart the job and discard its
// result so far. No client may read the result while this is true. Once the first batch of the result is done, no
// new keyed outputs appear, not even from merges.
func (j *Job) MayLoseResult() bool {
	return j.HasHolders() || j.usesHolders() && j.Result().Done.Size == 0
}
