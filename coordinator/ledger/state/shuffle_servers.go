package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A shuffle server is a worker that keeps its keyed outputs on its own disk. See package exchange.

// MaxLostShuffleServers is how often a job starts again for a lost shuffle server. Its next run keeps all outputs in the store, so
// the job ends even if workers are lost faster than it can run.
const MaxLostShuffleServers = 2

// MayHold reports whether a stage's outputs may stay on the workers that produce them. Outputs that a client or a
// commit will read must go to the store.
func (job *Job) MayHold(index int) bool {
	if index == 0 || !plan.Keyed(job.StagePlan(index)) || job.AwaitsClient(index) {
		return false
	}
	for n := index + 1; n < len(job.Stages); n++ {
		if job.StagePlan(n).Commits && job.reads(n, index) {
			return false
		}
	}
	return index < len(job.Stages)-1 && job.usesShuffleServers()
}

// usesShuffleServers reports whether the job's keyed outputs may stay on the workers that produce them. Losing such a
// worker restarts the job, at most MaxLostShuffleServers times. Jobs with an iteration don't use shuffle servers, because a
// restart would lose all of their rounds.
func (job *Job) usesShuffleServers() bool {
	mayLose := job.LostShuffleServers < MaxLostShuffleServers && job.Before == nil
	if !job.Settings.Restartable || !mayLose || job.Phase != PhaseRunning {
		return false
	}
	repeats := func(s *workpb.StagePlan) bool { return plan.RepeatOf(s) != nil }
	mayExchange := func(s *workpb.StagePlan) bool { return plan.Keyed(s) || s.Replans }
	return slices.ContainsFunc(job.Plan.Stages, mayExchange) && !slices.ContainsFunc(job.Plan.Stages, repeats)
}

// HasShuffleServers reports whether the job still needs outputs that were written to the disks of workers.
func (job *Job) HasShuffleServers() bool {
	return slices.ContainsFunc(job.Stages, func(stage *Stage) bool { return stage.Held })
}

// ShuffleServers returns the workers that hold outputs which the job still needs.
func (job *Job) ShuffleServers() map[plan.WorkerID]bool {
	shuffleServers := map[plan.WorkerID]bool{}
	for _, stage := range job.Stages {
		for _, x := range stage.Done.List {
			if h := x.Value.GetShuffleServer(); h != nil {
				shuffleServers[plan.WorkerID(h.Worker)] = true
			}
		}
	}
	return shuffleServers
}

// ReadersOf returns the numbers of the unfinished stages that read an output which the given worker holds.
func (job *Job) ReadersOf(worker plan.WorkerID) (readers []int) {
	isHeldThere := func(x Span) bool { return x.Value.GetShuffleServer().GetWorker() == string(worker) }
	hasOutputThere := func(from int) bool { return slices.ContainsFunc(job.Stages[from].Done.List, isHeldThere) }
	for n := 1; n < len(job.Stages); n++ {
		if !job.Stages[n].Complete() && job.readsAny(n, hasOutputThere) {
			readers = append(readers, n)
		}
	}
	return readers
}

// MayLoseResult reports whether the job could still lose a shuffle server, which would restart the job and discard its
// result so far. No client may read the result while this is true. Once the first batch of the result is done, no
// new keyed outputs appear, not even from merges.
func (job *Job) MayLoseResult() bool {
	return job.HasShuffleServers() || job.usesShuffleServers() && job.Result().Done.Size == 0
}
