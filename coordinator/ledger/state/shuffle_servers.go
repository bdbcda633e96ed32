package state

import (
	"iter"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A shuffle server is a worker that keeps its keyed outputs on its own disk. See package exchange.

// MaxLostShuffleServers is how often a job starts again after losing both copies of an output. Its next run keeps all
// outputs in the store, so the job ends even if workers are lost faster than it can run.
const MaxLostShuffleServers = 2

// MayHold reports whether a stage's outputs may stay on the workers that produce them. Outputs that a client or a
// commit will read must go to the store.
func (job *Job) MayHold(index int) bool {
	if index == 0 || !model.Keyed(job.StagePlan(index)) || job.AwaitsClient(index) {
		return false
	}
	for n := index + 1; n < len(job.Stages); n++ {
		if job.StagePlan(n).Commits && job.reads(n, index) {
			return false
		}
	}
	return index < len(job.Stages)-1 && job.usesShuffleServers()
}

// AllowsLocation reports whether a stage's output is where it may be: inline, in the store, or on two workers if the
// stage allows that.
func (job *Job) AllowsLocation(index int, o *workpb.Output) bool {
	return o.GetShuffleServer() == nil || o.Partner != nil && job.MayHold(index)
}

// usesShuffleServers reports whether the job's keyed outputs may stay on the workers that produce them. Losing both
// copies of one restarts the job, at most MaxLostShuffleServers times. Jobs with an iteration don't use shuffle servers,
// because a restart would lose all of their rounds.
func (job *Job) usesShuffleServers() bool {
	mayLose := job.LostShuffleServers < MaxLostShuffleServers && job.Before == nil
	if !job.Settings.Restartable || !mayLose || job.Phase != PhaseRunning {
		return false
	}
	repeats := func(s *workpb.StagePlan) bool { return model.RepeatOf(s) != nil }
	mayExchange := func(s *workpb.StagePlan) bool { return model.Keyed(s) || s.Replans }
	return slices.ContainsFunc(job.Plan.Stages, mayExchange) && !slices.ContainsFunc(job.Plan.Stages, repeats)
}

// HasShuffleServers reports whether the job still needs outputs that were written to the disks of workers.
func (job *Job) HasShuffleServers() bool {
	return slices.ContainsFunc(job.Stages, func(stage *Stage) bool { return stage.Held })
}

// ShuffleServers returns the workers that hold outputs which the job still needs.
func (job *Job) ShuffleServers() map[model.WorkerID]bool {
	shuffleServers := map[model.WorkerID]bool{}
	for o := range job.HeldOutputs() {
		for _, server := range ShuffleServersOf(o) {
			shuffleServers[model.WorkerID(server.Worker)] = true
		}
	}
	return shuffleServers
}

// HeldOutputs returns the outputs that the job still needs, and that were written to the disks of workers.
func (job *Job) HeldOutputs() iter.Seq[*workpb.Output] {
	return func(yield func(*workpb.Output) bool) {
		for _, stage := range job.Stages {
			if !stage.Held {
				continue
			}
			for _, x := range stage.Done.List {
				if x.Value.GetShuffleServer() != nil && !yield(x.Value) {
					return
				}
			}
		}
	}
}

// ShuffleServersOf returns the workers to whose disks an output was written, the producer first.
func ShuffleServersOf(o *workpb.Output) []*workpb.ShuffleServer {
	switch {
	case o.GetShuffleServer() == nil:
		return nil
	case o.Partner == nil: // an earlier version has logged the output
		return []*workpb.ShuffleServer{o.ShuffleServer}
	}
	return []*workpb.ShuffleServer{o.ShuffleServer, o.Partner}
}

// IsPartner reports whether an object is the accepted output of a range, and a worker has its second copy.
func (s *State) IsPartner(worker model.WorkerID, r model.Range, object string) bool {
	stage := s.stageOf(r)
	if stage == nil || !stage.holds(r.From, object) || s.Job(r.Job).Phase.Over() {
		return false
	}
	partner := stage.Done.List[stage.Done.After(r.From)].Value.Partner
	return partner != nil && partner.Worker == string(worker)
}

// MayLoseResult reports whether the job could still lose a held output, which would restart the job and discard its
// result so far. No client may read the result while this is true. Once the first batch of the result is done, no
// new keyed outputs appear, not even from merges.
func (job *Job) MayLoseResult() bool {
	return job.HasShuffleServers() || job.usesShuffleServers() && job.Result().Done.Size == 0
}
