package state

import (
	"iter"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A shuffle server is a worker that keeps keyed outputs, which are the input of a shuffle, on its own disk instead of
// in the store. Such a local output has a second copy on another worker, the partner. If both copies are lost, the job
// restarts, so this file allows local outputs only where a restart is harmless. See also package exchange.

// MaxShuffleLossRestarts is how often a job starts again after losing both copies of an output. Its next run keeps all
// outputs in the store, so the job ends even if workers are lost faster than it can run.
const MaxShuffleLossRestarts = 2

// MayKeepOutputsOnWorkers reports whether a stage's outputs may stay on the workers that produce them. Outputs that a
// client or a commit will read must go to the store.
func (job *Job) MayKeepOutputsOnWorkers(index int) bool {
	if index == 0 || !model.HasKeySortedOutput(job.StagePlan(index)) || job.KeepsOutputsForClient(index) {
		return false
	}
	for n := index + 1; n < len(job.Stages); n++ {
		if job.StagePlan(n).Commits && job.stageReadsFrom(n, index) {
			return false
		}
	}
	return index < len(job.Stages)-1 && job.mayUseShuffleServers()
}

// AllowsOutputLocation reports whether a stage's output is where it may be: inline, in the store, or on two workers if
// the stage allows that.
func (job *Job) AllowsOutputLocation(index int, o *workpb.Output) bool {
	return o.GetShuffleServer() == nil || o.Partner != nil && job.MayKeepOutputsOnWorkers(index)
}

// mayUseShuffleServers reports whether the job's keyed outputs may stay on the workers that produce them. Losing both
// copies of one restarts the job, at most MaxShuffleLossRestarts times. Jobs with an iteration don't use shuffle
// servers, because a restart would lose all of their rounds.
func (job *Job) mayUseShuffleServers() bool {
	mayRestart := job.ShuffleLossRestarts < MaxShuffleLossRestarts && job.ProgressBeforeRetry == nil
	if !job.Settings.IsRestartable || !mayRestart || job.Phase != PhaseRunning {
		return false
	}

	repeats := func(s *workpb.StagePlan) bool { return model.RepeatStep(s) != nil }
	mayExchange := func(s *workpb.StagePlan) bool { return model.HasKeySortedOutput(s) || s.Replans }
	return slices.ContainsFunc(job.Plan.Stages, mayExchange) && !slices.ContainsFunc(job.Plan.Stages, repeats)
}

// HasLocalOutputs reports whether the job still needs outputs that were written to the disks of workers.
func (job *Job) HasLocalOutputs() bool {
	return slices.ContainsFunc(job.Stages, func(stage *Stage) bool { return stage.HasLocalOutputs })
}

// ShuffleServers returns the workers that hold outputs which the job still needs.
func (job *Job) ShuffleServers() map[model.WorkerID]bool {
	shuffleServers := map[model.WorkerID]bool{}
	for o := range job.LocalOutputs() {
		for _, server := range OutputShuffleServers(o) {
			shuffleServers[model.WorkerID(server.Worker)] = true
		}
	}
	return shuffleServers
}

// LocalOutputs returns the outputs that the job still needs, and that were written to the disks of workers.
func (job *Job) LocalOutputs() iter.Seq[*workpb.Output] {
	return func(yield func(*workpb.Output) bool) {
		for _, stage := range job.Stages {
			if !stage.HasLocalOutputs {
				continue
			}
			for _, x := range stage.DoneRanges.List {
				if x.Value.GetShuffleServer() != nil && !yield(x.Value) {
					return
				}
			}
		}
	}
}

// OutputShuffleServers returns the workers to whose disks an output was written, the producer first.
func OutputShuffleServers(o *workpb.Output) []*workpb.ShuffleServer {
	if o.GetShuffleServer() == nil {
		return nil
	}
	return []*workpb.ShuffleServer{o.ShuffleServer, o.Partner}
}

// HoldsPartnerCopyOfOutput reports whether an object is the accepted output of a range, and a worker has its second
// copy.
func (s *State) HoldsPartnerCopyOfOutput(worker model.WorkerID, r model.Range, object string) bool {
	stage := s.findStage(r)
	if stage == nil || !stage.referencesOutput(r.From, object) || s.Job(r.Job).Phase.HasEnded() {
		return false
	}
	partner := stage.DoneRanges.List[stage.DoneRanges.FirstEndingAfter(r.From)].Value.Partner
	return partner != nil && partner.Worker == string(worker)
}

// MayRestartOnShuffleLoss reports whether the job could still lose a local output, which would restart the job and
// discard its result so far. No client may read the result while this is true. Once the first batch of the result is
// done, no new keyed outputs appear, not even from merges.
func (job *Job) MayRestartOnShuffleLoss() bool {
	return job.HasLocalOutputs() || job.mayUseShuffleServers() && job.ResultStage().DoneRanges.PositionCount == 0
}
