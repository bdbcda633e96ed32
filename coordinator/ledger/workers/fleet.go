// Package workers tracks which workers are alive, and which can take another lease. It
// knows nothing about jobs.
//
// There are two signs of a worker's death. The first is that its session ends or falls silent. The second is that
// gossip reports it dead, or that its port is closed. A worker that shows both signs is dead. A worker that shows only
// one sign gets no new leases, but keeps its current leases until they expire.
//
// There is one exception. If a worker has a supervisor and its session has ended, a report from gossip doesn't count as
// a sign, because the supervisor may be starting a new process.
//
// An attach alone doesn't show that a session works. See Worker.IsFlapping.
//
// This package is not part of the public API, and makes no compatibility promise.
package workers

import (
	"cmp"
	"container/list"
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Config has the timeouts and limits that apply to workers.
type Config struct {
	// LeaseDuration is how long a lease lasts without a renewal.
	LeaseDuration time.Duration
	// HeartbeatInterval is the interval between a worker's heartbeats. It grows in large fleets.
	HeartbeatInterval time.Duration
	// ReconnectTimeout is how long a worker may be disconnected before the ledger stops expecting it back.
	ReconnectTimeout time.Duration
	// MaxWorkers limits attached workers. MaxSlotsPerWorker and MaxCreditPerWorker limit each worker's slots and
	// credit.
	MaxWorkers, MaxSlotsPerWorker, MaxCreditPerWorker int
}

// Fleet holds the known workers. A worker is known if it is attached, was attached recently, or appears in gossip.
type Fleet struct {
	cfg            Config
	workersByID    map[model.WorkerID]*Worker
	attachedCount  int
	byAvailability [NumAvailabilities]list.List
	// ReadySetVersion increases whenever the set of ready workers, their slots or their RefusesShuffleCopies may have
	// changed.
	ReadySetVersion uint64
	// FreeSlots is the number of free slots on ready workers.
	FreeSlots int
}

// NewFleet returns a fleet without workers.
func NewFleet(cfg Config) *Fleet {
	return &Fleet{cfg: cfg, workersByID: map[model.WorkerID]*Worker{}}
}

// Hello is a worker's description of itself when it attaches.
type Hello struct {
	ID      model.WorkerID
	Session model.SessionID
	// Incarnation identifies the worker's process, and increases with each restart. It is 0 if unknown.
	Incarnation uint64
	Slots       int
	Cores       int // the worker's number of CPU cores; 0 if unknown
	GPUs        int
	MemoryBytes int64
	Labels      map[string]string
	// Processors lists the processors that the worker can run. "command:*" matches every program.
	Processors []string
	// Host is the name of the worker's machine.
	Host string
	// ExchangeAddress is the worker's port for other workers, or "" if it has none.
	ExchangeAddress string
	// Zone is the worker's location, and RemoteAddress is the remote address of its session. Both are for display.
	Zone, RemoteAddress string
	// SupervisorID identifies the process that restarts the worker after a crash; 0 if there is none.
	SupervisorID uint64
	// LastCrash describes the worker's last crash under its current supervisor.
	LastCrash CrashReport
	// AllocationTimeLeft is the time until the worker's allocation ends; 0 if the allocation has no end.
	AllocationTimeLeft time.Duration
}

// CrashReport describes how a worker's previous process ended.
type CrashReport struct {
	// Count is the number of crashes so far.
	Count uint32
	// Reason is the cause, in words for users.
	Reason string
	// WasDeliberate means that the process exited on purpose, because of one attempt. The next process reports the
	// outcome of that attempt.
	WasDeliberate bool
}

// IsRestartedAs reports whether the process that sent hello was started to replace the worker's process after a crash.
// It tells which process is newer by comparing their crash counts, because clocks can be set back.
func (worker *Worker) IsRestartedAs(hello Hello) bool {
	return hello.SupervisorID != 0 && hello.SupervisorID == worker.SupervisorID && hello.LastCrash.Count > worker.LastCrash.Count
}

// RefusalReason is why a session is refused.
type RefusalReason uint8

// The reasons for refusing a session.
const (
	NotRefused              RefusalReason = iota // the session is accepted
	RefusedStaleSession                          // the worker has a later session
	RefusedNameInUse                             // another process of that name is alive: rename it, or stop the other one
	RefusedFleetFull                             // too many workers are attached: try again later
	RefusedWrongCertificate                      // the name belongs to another certificate: rename the worker
)

// Get returns a worker, or nil if it is unknown.
func (f *Fleet) Get(id model.WorkerID) *Worker { return f.workersByID[id] }

// GetInSession returns the worker with the given ID, if the given session is that worker's current session. Otherwise
// it returns nil.
func (f *Fleet) GetInSession(id model.WorkerID, session model.SessionID) *Worker {
	if worker := f.workersByID[id]; worker != nil && worker.IsAttached && worker.Session == session {
		return worker
	}
	return nil
}

// All returns all workers, sorted by name.
func (f *Fleet) All() []*Worker {
	return slices.SortedFunc(maps.Values(f.workersByID), func(a, b *Worker) int { return cmp.Compare(a.ID, b.ID) })
}

// AnyWorker reports whether any worker satisfies a condition.
func (f *Fleet) AnyWorker(match func(*Worker) bool) bool {
	for _, worker := range f.workersByID { // map order doesn't affect the answer
		if match(worker) {
			return true
		}
	}
	return false
}

// AttachedCount returns how many workers have a session.
func (f *Fleet) AttachedCount() int { return f.attachedCount }

// getOrAddWorker returns a worker, and creates it if it is unknown.
func (f *Fleet) getOrAddWorker(id model.WorkerID) *Worker {
	worker := f.workersByID[id]
	if worker == nil {
		worker = &Worker{Hello: Hello{ID: id}, RelativeSpeed: 1}
		f.workersByID[id] = worker
	}
	return worker
}

// ExpectReconnect adds a worker that was attached to the previous leader, and that may reconnect.
func (f *Fleet) ExpectReconnect(id model.WorkerID, now model.Time) {
	worker := f.getOrAddWorker(id)
	worker.IsExpected = true
	worker.DisconnectedAt = now
}

// Attach opens a worker's session. If it refuses the session, it returns the reason as a code and as text.
func (f *Fleet) Attach(hello Hello, cordoned bool, now model.Time) (*Worker, RefusalReason, string) {
	worker := f.workersByID[hello.ID]
	isCrashRestart := worker != nil && worker.IsRestartedAs(hello)
	mayConflict := worker != nil && !isCrashRestart
	addsSession := worker == nil || !worker.IsAttached
	switch {
	case mayConflict && f.isNameInUse(worker, hello.Incarnation, now):
		return nil, RefusedNameInUse, "another process of that name is alive"
	case mayConflict && worker.hasNewerSessionThan(hello, now):
		return nil, RefusedStaleSession, "the worker has a later session"
	case addsSession && f.attachedCount >= f.cfg.MaxWorkers:
		return nil, RefusedFleetFull, fmt.Sprintf("the limit of %d attached workers is reached", f.attachedCount)
	}

	worker = f.getOrAddWorker(hello.ID)
	if addsSession {
		f.attachedCount++
	}

	// These two compare hello with the previous Hello, so they must run before it is replaced.
	worker.reconcilePreviousSession(hello)
	worker.recordAllocationEnd(hello, now)
	worker.Hello = hello

	worker.IsCordoned = cordoned
	worker.Slots = min(max(hello.Slots, 1), f.cfg.MaxSlotsPerWorker)
	worker.IsAttached = true
	worker.IsExpected = true
	worker.IsDraining = worker.DrainDeadline > 0
	worker.isSilent = false
	worker.isPortClosed = false
	worker.AttachedAt = now
	worker.LastMessageAt = now
	if !worker.IsFlapping() {
		worker.LeasesRenewedAt = now
	}
	worker.LeaseCredit = 0
	worker.HeartbeatInterval = f.heartbeatInterval()

	f.ReadySetVersion++
	f.reindexWorker(worker)
	return worker, NotRefused, ""
}

// reconcilePreviousSession decides how much of the worker's history applies to a new session. A process that merely
// reconnects keeps its history, whereas a new process starts afresh.
func (worker *Worker) reconcilePreviousSession(hello Hello) {
	isNewProcess := worker.Incarnation != hello.Incarnation
	if isNewProcess {
		worker.gossipState = worker.unattachedProcess.gossipStateFor(hello.Incarnation)
		worker.gossipConflict = gossipConflict{}
		worker.RefusesShuffleCopies = false
		if !worker.IsRestartedAs(hello) { // a restart after a crash doesn't end an operator's drain
			worker.DrainDeadline = 0
		}
	}

	worker.gossipConflict.startedAt = 0
	if worker.unattachedProcess.incarnation <= hello.Incarnation {
		worker.unattachedProcess = unattachedProcess{}
	}

	if worker.Session != 0 && !isNewProcess {
		worker.reconnectsSinceHeartbeat++
	} else {
		worker.reconnectsSinceHeartbeat = 0
		worker.missedGrants = 0
		worker.cooldownEndsAt = 0
	}
}

// recordAllocationEnd sets AllocationEndsAt and AllocationLifetime at the start of a session.
func (worker *Worker) recordAllocationEnd(hello Hello, now model.Time) {
	if hello.AllocationTimeLeft == 0 {
		worker.AllocationEndsAt = 0
		worker.AllocationLifetime = 0
		return
	}

	worker.AllocationEndsAt = now.Add(hello.AllocationTimeLeft)
	isNewAllocation := worker.Session != 0 && worker.Incarnation != hello.Incarnation && !worker.IsRestartedAs(hello)
	if isNewAllocation || !worker.IsExpected {
		worker.AllocationLifetime = hello.AllocationTimeLeft
	}
}

// hasNewerSessionThan reports whether the worker's last known session is newer than the session in hello. Session
// numbers from different processes are not reliably ordered: each process derives them from the clock when it starts,
// and clocks can be set back. So a higher number from another process wins only while that process is still attached
// and sending messages.
func (worker *Worker) hasNewerSessionThan(hello Hello, now model.Time) bool {
	if hello.Incarnation != worker.Incarnation && !worker.HasLiveSession(now) {
		return hello.Session == worker.Session
	}
	return hello.Session <= worker.Session
}

// isNameInUse reports whether another live process is using the worker's name. The name becomes free when that
// process leaves, or shows a sign of death.
func (f *Fleet) isNameInUse(worker *Worker, incarnation uint64, now model.Time) bool {
	isOtherProcess := worker.Session != 0 && worker.Incarnation != incarnation
	hasShutDown := worker.IsDraining && !worker.IsAttached
	if !isOtherProcess || hasShutDown || worker.isReportedDead() {
		return false
	}
	return now < worker.silenceDeadline()
}

// heartbeatInterval returns the heartbeat interval for a worker that attaches now. The interval grows with the fleet,
// so that the cluster sends at most about 1,000 heartbeats per second. But each worker still sends at least three
// heartbeats per lease period.
func (f *Fleet) heartbeatInterval() time.Duration {
	scaled := time.Duration(f.attachedCount) * time.Millisecond
	return max(f.cfg.HeartbeatInterval, min(scaled, f.cfg.LeaseDuration/3))
}

// Detach ends a worker's session.
func (f *Fleet) Detach(worker *Worker, now model.Time) {
	worker.IsAttached = false
	worker.DisconnectedAt = now
	worker.LeaseCredit = 0
	f.attachedCount--
	f.reindexWorker(worker)
}

// Forget removes a worker that is not expected back. If gossip has reported another live process with the same
// name, Forget keeps that report.
func (f *Fleet) Forget(worker *Worker) {
	delete(f.workersByID, worker.ID)
	if worker.unattachedProcess.isAlive() {
		f.getOrAddWorker(worker.ID).unattachedProcess = worker.unattachedProcess
	}
	f.ReadySetVersion++
}

// RecordGossip records what gossip reports about a worker's process. If that process is the one that attached most
// recently under the worker's name, RecordGossip returns the worker. Otherwise it returns nil.
func (f *Fleet) RecordGossip(id model.WorkerID, incarnation uint64, state pb.GossipState) *Worker {
	worker := f.workersByID[id]
	if worker == nil {
		if isDeadOrLeft(state) || len(f.workersByID) >= 2*f.cfg.MaxWorkers {
			return nil
		}
		worker = f.getOrAddWorker(id)
	}

	if worker.Session != 0 && incarnation == worker.Incarnation {
		if !worker.gossipConflict.isGossipIgnored || state == pb.GossipState_GOSSIP_STATE_LEFT {
			worker.gossipState = state
		}
		f.reindexWorker(worker)
		return worker
	}

	// The report is about a process that has not attached. Gossip soon forgets a member that has left, but the fleet
	// must remember the departure. Otherwise a worker that drained during a failover would be listed as dead when the
	// new leader stops waiting for it.
	known := worker.unattachedProcess
	hasLeft := known.incarnation == incarnation && known.gossipState == pb.GossipState_GOSSIP_STATE_LEFT
	forgetsDeparture := hasLeft && state == pb.GossipState_GOSSIP_STATE_UNSPECIFIED
	if incarnation >= known.incarnation && !forgetsDeparture {
		worker.unattachedProcess = unattachedProcess{incarnation: incarnation, gossipState: state}
	}

	if worker.Session == 0 && !worker.IsExpected && !worker.unattachedProcess.isAlive() {
		delete(f.workersByID, id)
	}
	return nil
}
