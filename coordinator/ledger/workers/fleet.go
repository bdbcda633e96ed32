// Package workers tracks which workers are alive, and which can take another lease. It
// knows nothing about jobs.
//
// There are two signs of a worker's death. The first is that its session ends or falls silent. The second is that
// gossip reports it dead, or that its port is closed. A worker that shows both signs is dead, and one that shows only the
// first keeps its leases until they expire. Gossip alone changes nothing, because each message from the worker refutes it.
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
	"maps"
	"slices"
	"time"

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
	// MaxWorkers limits attached workers. MaxSlotsPerWorker and MaxLeaseCreditPerWorker limit each worker's slots and
	// lease credit.
	MaxWorkers, MaxSlotsPerWorker, MaxLeaseCreditPerWorker int
}

// Fleet holds the known workers. A worker is known if it is attached, was attached recently, or appears in gossip.
type Fleet struct {
	cfg            Config
	workersByID    map[model.WorkerID]*Worker
	attachedCount  int
	byAvailability [NumAvailabilities]list.List
	// ReadyWorkersVersion increases whenever the set of ready workers, their slots or their RefusesShuffleCopies may
	// have changed.
	ReadyWorkersVersion uint64
	// FreeSlots is the number of free slots on ready workers.
	FreeSlots int
}

// NewFleet returns a fleet without workers.
func NewFleet(cfg Config) *Fleet {
	return &Fleet{cfg: cfg, workersByID: map[model.WorkerID]*Worker{}}
}

// Get returns a worker, or nil if it is unknown.
func (f *Fleet) Get(id model.WorkerID) *Worker { return f.workersByID[id] }

// GetIfSessionIsCurrent returns the worker with the given ID, if the given session is that worker's current session.
// Otherwise it returns nil.
func (f *Fleet) GetIfSessionIsCurrent(id model.WorkerID, session model.SessionID) *Worker {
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

// CountLiveSessions returns how many workers have a session that has not fallen silent.
func (f *Fleet) CountLiveSessions(now model.Time) (n int) {
	for _, worker := range f.workersByID { // map order doesn't affect the answer
		if worker.HasLiveSession(now) {
			n++
		}
	}
	return n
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
	worker.IsAttachedOrMayReturn = true
	worker.DisconnectedAt = now
}

// Forget removes a worker that is not expected back. If gossip has reported another live process with the same
// name, Forget keeps that report.
func (f *Fleet) Forget(worker *Worker) {
	delete(f.workersByID, worker.ID)
	if worker.unattachedProcess.isAlive() {
		f.getOrAddWorker(worker.ID).unattachedProcess = worker.unattachedProcess
	}
	f.ReadyWorkersVersion++
}
