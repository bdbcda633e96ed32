package workers

import (
	"container/list"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Worker is the fleet's record of one worker. It counts the worker's leases, but doesn't know what they are for.
type Worker struct {
	Hello
	IsAttached            bool
	IsAttachedOrMayReturn bool
	IsCordoned            bool // an operator has stopped new leases for it
	IsDraining            bool
	DrainDeadline         model.Time // the deadline of an operator's drain, which may be model.Never; 0 without such a drain
	AttachedAt            model.Time
	DisconnectedAt        model.Time // when it disconnected; valid only while it is not attached
	LastMessageAt         model.Time // the time of its last message
	LeasesRenewedAt       model.Time // when its leases were last renewed
	HeartbeatInterval     time.Duration

	// ScheduledShutdownAt is when the worker's allocation ends, or 0 if it has no end. ScheduledLifetime is how much
	// time the allocation had left when the worker first attached, or 0 if that happened under an earlier leader.
	ScheduledShutdownAt model.Time
	ScheduledLifetime   time.Duration

	LeaseCredit int // how many more leases it will accept
	LeaseCount  int
	// LeasedSlots is how many slots its leases need in total. If that exceeds Slots, the extra leases are queued at the
	// worker. A lease may be queued only if its expected duration is at most MaxPrefetchDuration.
	LeasedSlots         int
	MaxPrefetchDuration time.Duration

	FinishedBatches, FailedAttempts int64
	// RelativeSpeed is the worker's speed, relative to the average speed of the workers that ran the same stages.
	RelativeSpeed float64
	// UsedCores and UsedMemoryBytes are the worker's resource use, as of its last heartbeat.
	UsedCores       float32
	UsedMemoryBytes int64
	// IsDiskFull means that the worker's own check has failed at its last heartbeat.
	IsDiskFull bool
	// RefusesShuffleCopies means that the worker currently keeps no new shuffle outputs on its disk.
	RefusesShuffleCopies bool
	// PassedOverFor names the last host that has found files which this worker's process lacked, or is empty.
	// PassedOverAt is when that happened.
	PassedOverFor string
	PassedOverAt  model.Time

	gossipState              pb.GossipState
	unattachedProcess        unattachedProcess // gossip's report on another process with this worker's name
	isPortClosed             bool              // its address has refused a connection since its session broke
	isSilent                 bool              // see Fleet.MarkSilent
	reconnectsSinceHeartbeat int               // how often its process has attached again since its last heartbeat
	undeliveredGrants        int               // how many of its sessions have lost a grant since its last outcome
	grantLossCooldownEndsAt  model.Time        // see Fleet.RecordUndeliveredGrant; 0 without a cooldown
	lastAttemptFailed        bool              // its last attempt has failed

	wasReadyAtLastReindex     bool // see IsReady
	freeSlotsAtLastReindex    int
	availabilityAtLastReindex Availability
	availabilityListElement   *list.Element // the worker's element in Fleet.byAvailability, or nil
}

// State returns the worker's state as users see it. If several states apply, it returns the first one in the switch
// below.
func (worker *Worker) State() pb.WorkerState {
	switch {
	case worker.Session == 0 && !worker.IsAttachedOrMayReturn && worker.unattachedProcess.isAlive():
		return pb.WorkerState_WORKER_STATE_UNATTACHED
	case !worker.IsAttached:
		return pb.WorkerState_WORKER_STATE_DISCONNECTED
	case worker.IsDraining:
		return pb.WorkerState_WORKER_STATE_DRAINING
	case worker.IsCordoned:
		return pb.WorkerState_WORKER_STATE_CORDONED
	case worker.isSilent || worker.IsFlapping() || worker.grantLossCooldownEndsAt > 0:
		return pb.WorkerState_WORKER_STATE_SUSPECTED
	}
	return pb.WorkerState_WORKER_STATE_READY
}

// SetRefusesShuffleCopies updates Worker.RefusesShuffleCopies.
func (f *Fleet) SetRefusesShuffleCopies(worker *Worker, refuses bool) {
	if worker.RefusesShuffleCopies != refuses {
		worker.RefusesShuffleCopies = refuses
		f.ReadyWorkersVersion++
	}
}

// SetCordoned stops or resumes new leases for a worker.
func (f *Fleet) SetCordoned(worker *Worker, cordoned bool) {
	worker.IsCordoned = cordoned
	f.reindexWorker(worker)
}

// MarkDraining stops new leases for a worker that is shutting down.
func (f *Fleet) MarkDraining(worker *Worker) {
	worker.IsDraining = true
	f.reindexWorker(worker)
}

// AddLeaseCredit lets a worker take more leases. It also sets Worker.MaxPrefetchDuration, which limits the duration of
// the leases that may be queued at the worker.
func (f *Fleet) AddLeaseCredit(worker *Worker, credit int, maxQueuedDuration time.Duration) {
	worker.LeaseCredit = min(worker.LeaseCredit+credit, f.cfg.MaxLeaseCreditPerWorker)
	worker.MaxPrefetchDuration = maxQueuedDuration
	f.reindexWorker(worker)
}

// OccupySlots records that a worker has a new lease, which needs the given number of slots.
func (f *Fleet) OccupySlots(worker *Worker, slots int) {
	worker.LeaseCount++
	worker.LeasedSlots += slots
	f.reindexWorker(worker)
}

// ReleaseSlots undoes OccupySlots.
func (f *Fleet) ReleaseSlots(worker *Worker, slots int) {
	worker.LeaseCount--
	worker.LeasedSlots -= slots
	if worker.LeaseCount < 0 || worker.LeasedSlots < 0 {
		panic("workers: a lease ended twice")
	}
	f.reindexWorker(worker)
}

// FreeSlots returns the worker's number of free slots.
func (worker *Worker) FreeSlots() int { return max(worker.Slots-worker.LeasedSlots, 0) }

// RecordFailure records a failed attempt.
func (f *Fleet) RecordFailure(worker *Worker) {
	worker.FailedAttempts++
	worker.undeliveredGrants = 0
	worker.lastAttemptFailed = true
}

// RecordSuccess records a finished batch.
func (f *Fleet) RecordSuccess(worker *Worker) {
	worker.FinishedBatches++
	worker.undeliveredGrants = 0
	worker.lastAttemptFailed = false
}
