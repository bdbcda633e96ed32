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
	IsAttached        bool
	IsExpected        bool // it is attached, or may come back
	IsCordoned        bool // an operator has stopped new leases for it
	IsDraining        bool
	DrainDeadline     model.Time // the deadline of an operator's drain, which may be model.Never; 0 without such a drain
	AttachedAt        model.Time
	DisconnectedAt    model.Time // when it disconnected; valid only while it is not attached
	LastMessageAt     model.Time // the time of its last message
	LeasesRenewedAt   model.Time // when its leases were last renewed
	HeartbeatInterval time.Duration

	// AllocationEndsAt is when the worker's allocation ends, or 0 if it has no end. AllocationLifetime is how much time
	// the allocation had left when the worker first attached, or 0 if that happened under an earlier leader.
	AllocationEndsAt   model.Time
	AllocationLifetime time.Duration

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

	gossipState              pb.GossipState
	gossipConflict           gossipConflict
	unattachedProcess        unattachedProcess // gossip's report on another process with this worker's name
	isPortClosed             bool              // its address has refused a connection since its session broke
	isSilent                 bool              // a lease expired, and no message has come since
	reconnectsSinceHeartbeat int               // how often its process has attached again since its last heartbeat
	missedGrants             int               // how many of its sessions have lost a grant since its last outcome
	cooldownEndsAt           model.Time        // see Fleet.RecordMissedGrant; 0 without a cooldown
	lastAttemptFailed        bool              // its last attempt has failed

	indexedAsReady      bool          // the value of IsReady at the last reindex
	indexedFreeSlots    int           // the number of free slots at the last reindex
	indexedAvailability Availability  // the worker's availability at the last reindex
	availabilityElement *list.Element // the worker's element in Fleet.byAvailability, or nil
}

var gossipStatePhrases = [...]string{
	pb.GossipState_GOSSIP_STATE_UNSPECIFIED: "the other members don't know it",
	pb.GossipState_GOSSIP_STATE_ALIVE:       "the other members reach it",
	pb.GossipState_GOSSIP_STATE_SUSPECT:     "the other members can't reach it",
	pb.GossipState_GOSSIP_STATE_DEAD:        "the other members report it dead",
	pb.GossipState_GOSSIP_STATE_LEFT:        "the other members report that it left",
}

func isDeadOrLeft(state pb.GossipState) bool {
	return state == pb.GossipState_GOSSIP_STATE_DEAD || state == pb.GossipState_GOSSIP_STATE_LEFT
}

// unattachedProcess is the gossip state of a process that has not attached.
type unattachedProcess struct {
	incarnation uint64
	gossipState pb.GossipState
}

func (p unattachedProcess) isAlive() bool {
	return p.gossipState == pb.GossipState_GOSSIP_STATE_ALIVE || p.gossipState == pb.GossipState_GOSSIP_STATE_SUSPECT
}

func (p unattachedProcess) gossipStateFor(incarnation uint64) pb.GossipState {
	if p.incarnation == incarnation {
		return p.gossipState
	}
	return pb.GossipState_GOSSIP_STATE_UNSPECIFIED
}

// State returns the worker's state as users see it. If several states apply, it returns the first one in the switch
// below.
func (worker *Worker) State() pb.WorkerState {
	switch {
	case worker.Session == 0 && !worker.IsExpected && worker.unattachedProcess.isAlive():
		return pb.WorkerState_WORKER_STATE_UNATTACHED
	case !worker.IsAttached:
		return pb.WorkerState_WORKER_STATE_DISCONNECTED
	case worker.IsDraining:
		return pb.WorkerState_WORKER_STATE_DRAINING
	case worker.IsCordoned:
		return pb.WorkerState_WORKER_STATE_CORDONED
	case worker.isSilent || worker.IsFlapping() || worker.cooldownEndsAt > 0 || worker.isSuspectedByGossip():
		return pb.WorkerState_WORKER_STATE_SUSPECTED
	}
	return pb.WorkerState_WORKER_STATE_READY
}

// IsFlapping reports whether the worker keeps reconnecting without delivering a heartbeat, as it does when its network
// drops large packets. Until a heartbeat arrives, it gets no leases, and attaching renews none. The first reconnection
// doesn't count, or a short outage would cost running work.
func (worker *Worker) IsFlapping() bool { return worker.reconnectsSinceHeartbeat > 1 }

// silenceDeadline is when the worker counts as silent: three heartbeat intervals after its last message.
func (worker *Worker) silenceDeadline() model.Time {
	return worker.LastMessageAt.Add(3 * worker.HeartbeatInterval)
}

// HasLiveSession reports whether the worker has a session that has not fallen silent.
func (worker *Worker) HasLiveSession(now model.Time) bool {
	return worker.IsAttached && now < worker.silenceDeadline()
}

// IsDead reports whether the worker shows both signs of death.
func (worker *Worker) IsDead(now model.Time) bool {
	return worker.isReportedDead() && !worker.HasLiveSession(now) && !worker.mayBeRestarting()
}

// mayBeRestarting reports whether the worker's supervisor may be replacing a crashed process. In that case, gossip's
// verdict is about the old process only. The new process may still attach and report the crash.
func (worker *Worker) mayBeRestarting() bool {
	gone := worker.isPortClosed || worker.gossipState == pb.GossipState_GOSSIP_STATE_LEFT
	return worker.SupervisorID != 0 && !worker.IsAttached && !gone
}

// isReportedDead reports whether gossip calls the worker dead, or its port is closed. This is the sign of death that
// doesn't depend on its session.
func (worker *Worker) isReportedDead() bool {
	return isDeadOrLeft(worker.GossipState()) || worker.isPortClosed
}

// HasLeft reports whether the worker announced its shutdown and is gone.
func (worker *Worker) HasLeft() bool {
	// Without gossip, there is no port to probe, so nothing confirms that a draining worker has exited. Assume
	// that it has, because forgetting a live worker is usually harmless. The exceptions are a worker with leases,
	// and a worker that may have missed an operator's order to drain.
	isUnknownToGossip := worker.gossipState == pb.GossipState_GOSSIP_STATE_UNSPECIFIED
	isPresumedGone := isUnknownToGossip && worker.LeaseCount == 0 && worker.DrainDeadline == 0
	hasExited := worker.IsDraining && (worker.isPortClosed || isPresumedGone)
	return !worker.IsAttached && (hasExited || worker.gossipState == pb.GossipState_GOSSIP_STATE_LEFT)
}

// NextLivenessCheckAt returns when to check again whether the worker is dead. If gossip reports an attached worker as
// dead, that is the time at which its session would count as silent. For all other workers, NextLivenessCheckAt returns
// Never.
func (worker *Worker) NextLivenessCheckAt() model.Time {
	if worker.IsAttached && isDeadOrLeft(worker.gossipState) {
		return worker.silenceDeadline()
	}
	return model.Never
}

// RecordHeartbeat records a heartbeat, which renews the worker's leases.
func (f *Fleet) RecordHeartbeat(worker *Worker, now model.Time) {
	worker.LeasesRenewedAt = now
	worker.reconnectsSinceHeartbeat = 0
	if now >= worker.cooldownEndsAt {
		worker.cooldownEndsAt = 0
	}
	f.RecordMessage(worker, now)
	f.reindexWorker(worker)
}

// RecordMissedGrant records that a session broke before one of its grants arrived. If that keeps happening, the worker
// gets no leases for a while. Its heartbeats can't show that it has recovered, because they travel in the other
// direction.
func (f *Fleet) RecordMissedGrant(worker *Worker, now model.Time) {
	const suspectAfter, cooldown = 3, time.Minute
	worker.missedGrants++
	if worker.missedGrants >= suspectAfter {
		worker.cooldownEndsAt = now.Add(cooldown)
		f.reindexWorker(worker)
	}
}

// RecordMessage records a message from a worker.
func (f *Fleet) RecordMessage(worker *Worker, now model.Time) {
	worker.LastMessageAt = now
	f.updateGossipConflict(worker)
	if worker.isSilent {
		worker.isSilent = false
		f.reindexWorker(worker)
	}
}

// gossipConflict tracks a disagreement about a process: gossip suspects that the process is dead, but its session is
// active.
type gossipConflict struct {
	startedAt       model.Time // when the disagreement began; 0 if there is none
	isGossipIgnored bool       // gossip is ignored, unless it reports that the process left
}

// updateGossipConflict overrules gossip if a worker keeps sending messages although gossip has suspected it for a whole
// lease period. Gossip's probes can't reach a worker behind NAT or a firewall, so such a worker would otherwise
// get no leases.
func (f *Fleet) updateGossipConflict(worker *Worker) {
	switch {
	case worker.gossipState != pb.GossipState_GOSSIP_STATE_SUSPECT && worker.gossipState != pb.GossipState_GOSSIP_STATE_DEAD:
		worker.gossipConflict.startedAt = 0
	case worker.gossipConflict.startedAt == 0:
		worker.gossipConflict.startedAt = worker.LastMessageAt
	case worker.LastMessageAt >= worker.gossipConflict.startedAt.Add(f.cfg.LeaseDuration):
		worker.gossipState = pb.GossipState_GOSSIP_STATE_UNSPECIFIED
		worker.gossipConflict.isGossipIgnored = true
		f.reindexWorker(worker)
	}
}

// MarkSilent records that a lease expired. The worker gets no leases until its next message.
func (f *Fleet) MarkSilent(worker *Worker) {
	worker.isSilent = true
	f.reindexWorker(worker)
}

// MarkPortClosed records that a worker's address refused a connection after its session broke.
func (f *Fleet) MarkPortClosed(worker *Worker) { worker.isPortClosed = true }

// SetRefusesShuffleCopies updates Worker.RefusesShuffleCopies.
func (f *Fleet) SetRefusesShuffleCopies(worker *Worker, refuses bool) {
	if worker.RefusesShuffleCopies != refuses {
		worker.RefusesShuffleCopies = refuses
		f.ReadySetVersion++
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

// AddCredit lets a worker take more leases. It also sets Worker.MaxPrefetchDuration, which limits the duration of the
// leases that may be queued at the worker.
func (f *Fleet) AddCredit(worker *Worker, credit int, maxQueuedDuration time.Duration) {
	worker.LeaseCredit = min(worker.LeaseCredit+credit, f.cfg.MaxCreditPerWorker)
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

// LivenessReason explains why a worker is suspected or disconnected.
func (worker *Worker) LivenessReason(now model.Time) string {
	suspected := worker.isSuspectedByGossip()
	switch {
	case worker.cooldownEndsAt > 0 && !worker.IsDead(now):
		return "its leases keep getting lost on the way to it, so its network may be dropping large packets (check the MTU)"
	case worker.IsFlapping() && !worker.IsDead(now):
		return "it keeps reconnecting without delivering a heartbeat, so its network may be dropping large packets (check the MTU)"
	case worker.SessionState(now) == pb.SessionState_SESSION_STATE_SILENT && suspected:
		return "it is silent, and " + gossipStatePhrases[worker.gossipState]
	case worker.SessionState(now) == pb.SessionState_SESSION_STATE_SILENT:
		return "it is silent: its heartbeats have stopped"
	case worker.IsAttached:
		return gossipStatePhrases[worker.gossipState] + ", but it is connected"
	case worker.Session == 0:
		return "it has not attached since this coordinator became leader"
	case worker.IsDraining && worker.isPortClosed:
		return "it shut down cleanly"
	case worker.IsDraining && !suspected:
		return "it has disconnected during its drain"
	case worker.isPortClosed:
		return "its connection broke, and its address refuses connections"
	case suspected:
		return "its connection broke, and " + gossipStatePhrases[worker.gossipState]
	}
	return "its connection broke"
}

// GossipState returns the gossip state of a worker.
func (worker *Worker) GossipState() pb.GossipState {
	if worker.Session == 0 {
		return worker.unattachedProcess.gossipState
	}
	return worker.gossipState
}

// SessionState returns whether the worker seems alive, judging only by its session.
func (worker *Worker) SessionState(now model.Time) pb.SessionState {
	switch {
	case worker.Session == 0:
		return pb.SessionState_SESSION_STATE_UNSPECIFIED
	case !worker.IsAttached:
		return pb.SessionState_SESSION_STATE_BROKEN
	case worker.isSilent || worker.IsFlapping() || now >= worker.silenceDeadline():
		return pb.SessionState_SESSION_STATE_SILENT
	}
	return pb.SessionState_SESSION_STATE_ALIVE
}

// RecordFailure records a failed attempt.
func (f *Fleet) RecordFailure(worker *Worker) {
	worker.FailedAttempts++
	worker.missedGrants = 0
	worker.lastAttemptFailed = true
}

// RecordSuccess records a finished batch.
func (f *Fleet) RecordSuccess(worker *Worker) {
	worker.FinishedBatches++
	worker.missedGrants = 0
	worker.lastAttemptFailed = false
}

// isSuspectedByGossip reports whether gossip says that the worker is suspect, is dead, or has left.
func (worker *Worker) isSuspectedByGossip() bool {
	return worker.gossipState != pb.GossipState_GOSSIP_STATE_UNSPECIFIED && worker.gossipState != pb.GossipState_GOSSIP_STATE_ALIVE
}
