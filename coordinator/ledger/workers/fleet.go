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
// An attach alone doesn't show that a session works. See Worker.Flapping.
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
	// Lease is how long a lease lasts without a renewal.
	Lease time.Duration
	// Heartbeat is the interval between a worker's heartbeats. It grows in large fleets.
	Heartbeat time.Duration
	// Gone is how long a worker may be disconnected before the ledger stops expecting it back.
	Gone time.Duration
	// MaxWorkers limits attached workers. MaxSlots and MaxCredit limit each worker's slots and
	// credit.
	MaxWorkers, MaxSlots, MaxCredit int
}

// Fleet holds the known workers. A worker is known if it is attached, was attached recently, or appears in gossip.
type Fleet struct {
	cfg      Config
	workers  map[model.WorkerID]*Worker
	attached int
	byDemand [Demands]list.List
	// Version increases whenever the set of ready workers, their slots or their RefusesCopies may have changed.
	Version uint64
	// Free is the number of free slots on ready workers.
	Free int
}

// New returns a fleet without workers.
func New(cfg Config) *Fleet {
	return &Fleet{cfg: cfg, workers: map[model.WorkerID]*Worker{}}
}

// Hello is a worker's description of itself when it attaches.
type Hello struct {
	Worker  model.WorkerID
	Session model.SessionID
	// Incarnation identifies the worker's process, and increases with each restart. It is 0 if unknown.
	Incarnation uint64
	Slots       int
	Cores       int // the worker's number of CPU cores; 0 if unknown
	GPUs        int
	Memory      int64
	Labels      map[string]string
	// Processors lists the processors that the worker can run. "command:*" matches every program.
	Processors []string
	// Host is the name of the worker's machine.
	Host string
	// ExchangeAddress is the worker's port for other workers, or "" if it has none.
	ExchangeAddress string
	// Zone is the worker's location, and Address is the remote address of its session. Both are for display.
	Zone, Address string
	// Supervisor identifies the process that restarts the worker after a crash; 0 if there is none.
	Supervisor uint64
	// Crash describes the worker's last crash under its current supervisor.
	Crash Crash
	// TimeLeft is the time until the worker's allocation ends; 0 if the allocation has no end.
	TimeLeft time.Duration
}

// Crash describes how a worker's previous process ended.
type Crash struct {
	// Count is the number of crashes so far.
	Count uint32
	// Reason is the cause, in words for users.
	Reason string
	// Deliberate means that the process exited on purpose, because of one attempt. The next process reports the
	// outcome of that attempt.
	Deliberate bool
}

// ReplacedBy reports whether the process that sent h was started to replace the worker's process after a crash. It tells
// which process is newer by comparing their crash counts, because clocks can be set back.
func (worker *Worker) ReplacedBy(h Hello) bool {
	return h.Supervisor != 0 && h.Supervisor == worker.Supervisor && h.Crash.Count > worker.Crash.Count
}

// Refusal is why a session is refused.
type Refusal uint8

// The reasons for refusing a session.
const (
	Accepted     Refusal = iota // the session is accepted
	RefusedStale                // the worker has a later session
	RefusedTaken                // another process of that name is alive: rename it, or stop the other one
	RefusedFull                 // too many workers are attached: try again later
	RefusedOwned                // the name belongs to another certificate: rename the worker
)

// Get returns a worker, or nil if it is unknown.
func (f *Fleet) Get(id model.WorkerID) *Worker { return f.workers[id] }

// Of returns the worker with the given ID, if the given session is that worker's current session. Otherwise it
// returns nil.
func (f *Fleet) Of(id model.WorkerID, session model.SessionID) *Worker {
	if worker := f.workers[id]; worker != nil && worker.Attached && worker.Session == session {
		return worker
	}
	return nil
}

// All returns all workers, sorted by name.
func (f *Fleet) All() []*Worker {
	return slices.SortedFunc(maps.Values(f.workers), func(a, b *Worker) int { return cmp.Compare(a.Worker, b.Worker) })
}

// Some reports whether any worker satisfies a condition.
func (f *Fleet) Some(is func(*Worker) bool) bool {
	for _, worker := range f.workers { // map order doesn't affect the answer
		if is(worker) {
			return true
		}
	}
	return false
}

// Attached returns how many workers have a session.
func (f *Fleet) Attached() int { return f.attached }

// add returns a worker, and creates it if it is unknown.
func (f *Fleet) add(id model.WorkerID) *Worker {
	worker := f.workers[id]
	if worker == nil {
		worker = &Worker{Hello: Hello{Worker: id}, Speed: 1}
		f.workers[id] = worker
	}
	return worker
}

// Expect adds a worker that was attached to the previous leader, and that may reconnect.
func (f *Fleet) Expect(id model.WorkerID, at model.Time) {
	worker := f.add(id)
	worker.Expected = true
	worker.DisconnectedAt = at
}

// Attach opens a worker's session. If it refuses the session, it returns the reason as a code and as text.
func (f *Fleet) Attach(h Hello, cordoned bool, at model.Time) (*Worker, Refusal, string) {
	worker := f.workers[h.Worker]
	restarted := worker != nil && worker.ReplacedBy(h)
	contested := worker != nil && !restarted
	switch {
	case contested && f.nameTaken(worker, h.Incarnation, at):
		return nil, RefusedTaken, "another process of that name is alive"
	case contested && worker.supersedes(h, at):
		return nil, RefusedStale, "the worker has a later session"
	case (worker == nil || !worker.Attached) && f.attached >= f.cfg.MaxWorkers:
		return nil, RefusedFull, fmt.Sprintf("the limit of %d attached workers is reached", f.attached)
	}
	worker = f.add(h.Worker)
	if !worker.Attached {
		f.attached++
	}
	if worker.Incarnation != h.Incarnation {
		worker.gossipState = worker.unattachedState.of(h.Incarnation)
		worker.disagreement = disagreement{}
		worker.RefusesCopies = false
	}
	worker.disagreement.since = 0
	// A restart after a crash doesn't end an operator's drain.
	if worker.Incarnation != h.Incarnation && !restarted {
		worker.DrainBy = 0
	}
	if worker.unattachedState.incarnation <= h.Incarnation {
		worker.unattachedState = unattachedState{}
	}
	if worker.Session != 0 && worker.Incarnation == h.Incarnation {
		worker.reconnects++
	} else {
		worker.reconnects = 0
		worker.missedGrants = 0
		worker.cooldownEnd = 0
	}
	worker.setEnd(h, at)
	worker.Hello = h
	worker.Cordoned = cordoned
	worker.Slots = min(max(h.Slots, 1), f.cfg.MaxSlots)
	worker.Attached = true
	worker.Expected = true
	worker.Draining = worker.DrainBy > 0
	worker.silent = false
	worker.portClosed = false
	worker.AttachedAt = at
	worker.Heard = at
	if !worker.Flapping() {
		worker.Renewed = at
	}
	worker.Credit = 0
	worker.Heartbeat = f.heartbeat()
	f.Version++
	f.reindex(worker)
	return worker, Accepted, ""
}

// setEnd records when the worker's allocation ends. It is called at the start of a session, and sets Until and
// Life.
func (worker *Worker) setEnd(h Hello, at model.Time) {
	if h.TimeLeft == 0 {
		worker.Until = 0
		worker.Life = 0
		return
	}
	worker.Until = at.Add(h.TimeLeft)
	replaces := worker.Session != 0 && worker.Incarnation != h.Incarnation && !worker.ReplacedBy(h)
	if replaces || !worker.Expected {
		worker.Life = h.TimeLeft
	}
}

// supersedes reports whether the worker's last known session is newer than the session in h. Session numbers from
// different processes are not reliably ordered: each process derives them from the clock when it starts, and
// clocks can be set back. So a higher number from another process wins only while that process is still attached
// and sending messages.
func (worker *Worker) supersedes(h Hello, at model.Time) bool {
	if h.Incarnation != worker.Incarnation && !worker.IsHeard(at) {
		return h.Session == worker.Session
	}
	return h.Session <= worker.Session
}

// nameTaken reports whether another live process is using the worker's name. The name becomes free when that
// process leaves, or shows a sign of death.
func (f *Fleet) nameTaken(worker *Worker, incarnation uint64, at model.Time) bool {
	other := worker.Session != 0 && worker.Incarnation != incarnation
	shutDown := worker.Draining && !worker.Attached
	if !other || shutDown || worker.reportedDead() {
		return false
	}
	return at < worker.silentAt()
}

// heartbeat returns the heartbeat interval for a worker that attaches now. The interval grows with the fleet, so
// that the cluster sends at most about 1,000 heartbeats per second. But each worker still sends at least three
// heartbeats per lease period.
func (f *Fleet) heartbeat() time.Duration {
	scaled := time.Duration(f.attached) * time.Millisecond
	return max(f.cfg.Heartbeat, min(scaled, f.cfg.Lease/3))
}

// Detach ends a worker's session.
func (f *Fleet) Detach(worker *Worker, at model.Time) {
	worker.Attached = false
	worker.DisconnectedAt = at
	worker.Credit = 0
	f.attached--
	f.reindex(worker)
}

// Forget removes a worker that is not expected back. If gossip has reported another live process with the same
// name, Forget keeps that report.
func (f *Fleet) Forget(worker *Worker) {
	delete(f.workers, worker.Worker)
	if worker.unattachedState.alive() {
		f.add(worker.Worker).unattachedState = worker.unattachedState
	}
	f.Version++
}

// Gossiped records what gossip reports about a worker's process. If that process is the one that attached most
// recently under the worker's name, Gossiped returns the worker. Otherwise it returns nil.
func (f *Fleet) Gossiped(id model.WorkerID, incarnation uint64, o pb.GossipState) *Worker {
	worker := f.workers[id]
	if worker == nil {
		if meansDead(o) || len(f.workers) >= 2*f.cfg.MaxWorkers {
			return nil
		}
		worker = f.add(id)
	}
	if worker.Session != 0 && incarnation == worker.Incarnation {
		if !worker.disagreement.overruled || o == pb.GossipState_GOSSIP_STATE_LEFT {
			worker.gossipState = o
		}
		f.reindex(worker)
		return worker
	}
	// Gossip soon forgets a member that has left. Remember the departure, or a worker that drained during a failover
	// would be listed as dead when the new leader stops waiting for it.
	hasLeft := worker.unattachedState == unattachedState{incarnation, pb.GossipState_GOSSIP_STATE_LEFT}
	forgotten := hasLeft && o == pb.GossipState_GOSSIP_STATE_UNSPECIFIED
	if incarnation >= worker.unattachedState.incarnation && !forgotten {
		worker.unattachedState = unattachedState{incarnation, o}
	}
	if worker.Session == 0 && !worker.Expected && !worker.unattachedState.alive() {
		delete(f.workers, id)
	}
	return nil
}
