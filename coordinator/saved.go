package coordinator

import (
	"errors"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/coordinator/wire"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A local run has no log, because a log would slow it down. If its job ends unfinished, the run saves
// one snapshot, from which a later coordinator starts.

// Saved is the state of a stopped coordinator that had no log.
type Saved struct {
	// Log is the name from which the job IDs derive.
	Log      consensus.Name
	Snapshot []byte
}

// Save returns the state, and the objects in the store that it needs. Run must have returned.
func (c *Coordinator) Save() (saved Saved, objects []*workpb.Output, err error) {
	s := c.owner.replica.State
	for _, j := range s.Jobs {
		if j.Consumed() {
			return saved, nil, errors.New("the result is too large")
		} else if !j.Resumable && j.Phase != state.PhaseDone {
			return saved, nil, errors.New("the job has ended while its files were moved into place")
		}
		objects = slices.AppendSeq(objects, j.Objects())
	}
	return Saved{c.owner.unlogged, s.Snapshot()}, objects, nil
}

// Continued is a saved state whose job is ready to run again.
type Continued struct {
	log   consensus.Name
	state *state.State
}

// Continue reopens the saved job, with the limits, the retries and the speculation of a new spec. If the
// job's output can't be repaired, the error has the code api.Conflict.
func (saved Saved) Continue(spec *pb.JobSpec) (*Continued, error) {
	s, err := state.Restore(saved.Snapshot)
	if err != nil {
		return nil, err
	}
	j := s.Job(s.LastJob)
	if j == nil || j.Plan == nil || !j.Phase.Over() {
		return nil, errors.New("it has no ended job")
	}
	s.Workers, s.Skew = nil, 0 // the worker has ended with its coordinator
	setLimits(j, spec)
	err = reopen(s, j, max(plan.Time(time.Now().UnixNano()), j.Ended))
	return &Continued{saved.Log, s}, err
}

// setLimits copies the settings that finished batches don't depend on into a job.
func setLimits(j *state.Job, from *pb.JobSpec) {
	spec, old, now := wire.Spec(j.Spec), j.Settings, wire.Settings(from)
	spec.Limits, spec.Retries, spec.Speculate = from.Limits, from.Retries, from.Speculate
	j.Spec = plan.Marshal(spec)
	old.Limits, old.MaxAttempts, old.MaxBad, old.Speculate = now.Limits, now.MaxAttempts, now.MaxBad, now.Speculate
	for _, stage := range j.Plan.Stages {
		if stage.Calls != nil && from.Retries != nil {
			stage.Calls.Retries = from.GetRetries()
		}
	}
}

// reopen makes an ended job live, if it has work left.
func reopen(s *state.State, j *state.Job, now plan.Time) error {
	f := &facts.JobReopened{At: int64(now), Job: uint64(j.ID)}
	switch {
	case !j.CanReopen(): // only its result is still to be read, so it must not expire
		j.Rested, j.Ended = j.Rested+now.Sub(j.Ended), now
		return nil
	case j.Repair() != workpb.Repair_REPAIR_UNSPECIFIED:
		if err := checkRepair(j); err != nil {
			return err
		}
		return s.Apply(f)
	}
	err := s.Apply(f)
	j.Before = nil // after another failure, the job keeps its new batches too
	return err
}
