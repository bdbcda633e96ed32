package placement

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// JobView is a read-only view of a job. It is valid until the ledger's next step.
type JobView struct {
	*state.Job
	Stats JobStats
	// UserChosenKey is the job's SubmissionKey, unless that is a request ID.
	UserChosenKey string
	// IneligibleWorkers lists the workers that can't run one of the job's open stages.
	IneligibleWorkers []IneligibleWorker
	// LostAttempts counts the attempts that were lost under this leader because their workers left.
	LostAttempts LostAttempts
	// SlowLeases lists the leases that are taking unusually long. If there are many, it has only the oldest.
	SlowLeases []LeaseView
	// LacksWorkerForSpeculation means that the user asked for speculation, but only one worker can run an open stage.
	LacksWorkerForSpeculation bool
	// PlanningNotes say what a stream's planner is waiting for.
	PlanningNotes []*pb.Note
	// RunningPrograms has the latest status of the running programs.
	RunningPrograms []*pb.RunningProgram
	// SlownessReasons say why the job is slower than it could be.
	SlownessReasons []*pb.SlowReason
	// FixedBatchCosts lists the open stages whose batches are enlarged because of a fixed cost.
	FixedBatchCosts []FixedBatchCost
	// ExpiresAt is when an ended job is forgotten; 0 before it has ended.
	ExpiresAt model.Time
	// ClockSkew is added to the ledger's times to get wall-clock times.
	ClockSkew model.Duration
}

// FixedBatchCost is the time that each batch of a stage takes regardless of its size.
type FixedBatchCost struct {
	Stage    int
	PerBatch model.Duration
}

// LeaseView is a view of an active lease.
type LeaseView struct {
	Fence             model.Fence
	Worker            model.WorkerID
	Kind              model.LeaseKind
	Range             model.Range
	FirstAndLastSplit []*workpb.Split // the first and last split of the source that the lease reads
	Batch, Attempt    uint32
	// Age is the time since the grant. ExpectedDuration is the usual duration on this worker, or 0 if
	// unknown. TimeLeft is the estimated remaining time.
	Age, ExpectedDuration, TimeLeft model.Duration
	// IsQueued means that the lease is queued at its worker, and has no slot yet.
	IsQueued bool
	Progress *workpb.Progress // nil before the first report
	// SlowCallRecordName names the record that a slow call is processing. It is empty if no call is slow.
	SlowCallRecordName string
}

// IneligibleWorker is a worker that can't run a stage, and why.
type IneligibleWorker struct {
	Worker model.WorkerID
	Reason string
}

// WorkerView is a view of a worker.
type WorkerView struct {
	*workers.Worker
	State pb.WorkerState
	// StateReason explains the state, and may be empty.
	StateReason string
	Session     pb.SessionState
	// RunningLeases counts the worker's leases that have a slot, and QueuedLeases those that wait for one.
	RunningLeases, QueuedLeases int
	// JobsExcludingHostCount is the number of jobs from which the worker's host is excluded.
	JobsExcludingHostCount int
	// DiedAt is when the leader found the worker dead; 0 in any other state.
	DiedAt model.Time
}

// FailedAttempt is a failed attempt on a worker.
type FailedAttempt struct {
	FailedAt model.Time
	Job      model.JobID
	Class    model.OutcomeClass // unspecified after a crash, or if only some records have failed
	Message  string             // may contain the job's secrets
}

// NewWorkerView returns a view of a worker's present state.
func NewWorkerView(w *workers.Worker, now model.Time) WorkerView {
	v := WorkerView{Worker: w, State: w.State(), Session: w.SessionState(now), RunningLeases: w.LeaseCount}
	if w.LeasedSlots > w.Slots {
		v.QueuedLeases = min(w.LeasedSlots-w.Slots, w.LeaseCount)
		v.RunningLeases = w.LeaseCount - v.QueuedLeases
	}

	switch v.State {
	case pb.WorkerState_WORKER_STATE_DRAINING:
		v.StateReason = "it is shutting down"
		if w.DrainDeadline == model.Never {
			v.StateReason = "an operator is draining it: it leaves when its running batches have finished"
		} else if w.DrainDeadline > 0 {
			v.StateReason = "an operator is draining it: it leaves within " + RoundForDisplay(max(w.DrainDeadline.Sub(now), 0)).String()
		}
	case pb.WorkerState_WORKER_STATE_CORDONED:
		v.StateReason = "an operator cordoned it: it gets no new batches"
	case pb.WorkerState_WORKER_STATE_SUSPECTED, pb.WorkerState_WORKER_STATE_DISCONNECTED:
		v.StateReason = w.ReasonSuspectedOrDisconnected(now)
	case pb.WorkerState_WORKER_STATE_READY:
		if w.IsDiskFull {
			v.State = pb.WorkerState_WORKER_STATE_DISK_PRESSURE
			v.StateReason = "the disk of its --temp-dir is full"
		}
	}
	return v
}
