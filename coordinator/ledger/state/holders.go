package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A holder is a worker that keeps its keyed outputs on its own disk. A single lost output is never recomputed,
// because readers derive the bounds of their partitions from all outputs. Instead, the whole job starts again.

// MayHold reports whether a stage's outputs may stay on their workers. A client and a commit read only from the store.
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

// usesHolders reports whether the job's keyed outputs may stay on their workers. The job must be able to start
// again, which it can do only once. Iterations don't use holders, because a restart would lose all of their
// rounds.
func (j *Job) usesHolders() bool {
	firstRun := j.LostHolder == "" && j.Before == nil
	if !j.Settings.Restartable || !firstRun || j.Phase != PhaseRunning {
		return false
	}
	repeats := func(s *workpb.StagePlan) bool { return plan.RepeatOf(s) != nil }
	mayExchange := func(s *workpb.StagePlan) bool { return plan.Keyed(s) || s.Replans }
	return slices.ContainsFunc(j.Plan.Stages, mayExchange) && !slices.ContainsFunc(j.Plan.Stages, repeats)
}

// HasHolders reports whether the job still needs outputs that were written to workers.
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

// MayLoseResult reports whether losing a holder could still discard the result so far. No client may read the
// result until this is false. All keyed outputs, including the outputs of merges, exist before the result's first
// batch.
func (j *Job) MayLoseResult() bool {
	return j.HasHolders() || j.usesHolders() && j.Result().Done.Size == 0
}
