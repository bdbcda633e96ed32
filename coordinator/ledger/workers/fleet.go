// Package workers decides which workers live, which are trusted, and which have
// room for another lease. It knows no jobs.
//
// Two witnesses tell of a worker's life: its session, and gossip (or its address,
// which refuses a connection once nobody listens there). When both say that it is
// dead, it is. When only one does, it gets nothing new, and keeps what it has
// until that runs out.
package workers

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// Config has the times and limits of workers.
type Config struct {
	// Lease is how long a lease lasts without a renewal.
	Lease time.Duration
	// Heartbeat is how often a worker must say that it lives; with many workers
	// more seldom.
	Heartbeat time.Duration
	// Gone is how long a worker may be away before it is not expected back.
	Gone time.Duration
	// PauseAfter is how many different batches in a row a worker must fail, while
	// others do the same work, to be paused. It is tried with one lease after
	// PauseMin, and after twice the time whenever that fails, up to PauseMax.
	PauseAfter         int
	PauseMin, PauseMax time.Duration
	// MaxWorkers bounds those that are attached, MaxSlots the slots of one, and
	// MaxCredit the leases that it may ask for ahead.
	MaxWorkers, MaxSlots, MaxCredit int
}

// Fleet is all workers that are attached, were lately, or are known by gossip.
type Fleet struct {
	cfg      Config
	workers  map[plan.WorkerID]*Worker
	failing  map[*Worker]bool // workers whose last batch failed
	attached int
	hungry   [Hungers]list
	// Changed rises when who may run what does.
	Changed uint64
	// Free is how many slots have nothing to do, of all that are ready for it.
	Free int
}

// New returns a fleet without workers.
func New(cfg Config) *Fleet {
	return &Fleet{cfg: cfg, workers: map[plan.WorkerID]*Worker{}, failing: map[*Worker]bool{}}
}

// Hello is what a worker says of itself when it attaches.
type Hello struct {
	Worker  plan.WorkerID
	Session plan.SessionID
	// Incarnation is the number of its process, which rises when the worker is
	// started again; 0 where it is not known.
	Incarnation uint64
	Slots       int
	Memory      int64
	Labels      []plan.Label
	// Processors are what it can run. "command:*" stands for every program.
	Processors []string
	// Zone is where it is, for people.
	Zone string
}

// Refusal is why a session is refused, and with it what its worker can do.
type Refusal uint8

// The refusals.
const (
	Accepted     Refusal = iota // it is not
	RefusedStale                // the worker has a later session: this one is over
	RefusedTaken                // another process of that name is alive: rename it, or stop the other one
	RefusedFull                 // too many workers are attached: try again later
	RefusedOwned                // the name belongs to another certificate: rename the worker
)

// Get returns a worker, nil when it is not known.
func (f *Fleet) Get(id plan.WorkerID) *Worker { return f.workers[id] }

// Of returns a worker whose session is the current one, nil otherwise.
func (f *Fleet) Of(id plan.WorkerID, session plan.SessionID) *Worker {
	if w := f.workers[id]; w != nil && w.Attached && w.Session == session {
		return w
	}
	return nil
}

// All returns all workers by name.
func (f *Fleet) All() []*Worker {
	return slices.SortedFunc(maps.Values(f.workers), func(a, b *Worker) int {
		if a.Worker < b.Worker {
			return -1
		}
		return 1
	})
}

// Some says whether something holds for any worker.
func (f *Fleet) Some(is func(*Worker) bool) bool {
	for _, w := range f.workers { // in any order: it is a question of yes or no
		if is(w) {
			return true
		}
	}
	return false
}

// Attached returns how many workers have a session.
func (f *Fleet) Attached() int { return f.attached }

// add returns a worker by name, from now on.
func (f *Fleet) add(id plan.WorkerID) *Worker {
	w := f.workers[id]
	if w == nil {
		w = &Worker{Hello: Hello{Worker: id}, Speed: 1}
		f.workers[id] = w
	}
	return w
}

// Expect notes a worker that the leader before had, and that may come back.
func (f *Fleet) Expect(id plan.WorkerID, at plan.Time) {
	w := f.add(id)
	w.Expected, w.AwaySince = true, at
}

// Attach opens a worker's session, or says why not.
func (f *Fleet) Attach(h Hello, cordoned bool, at plan.Time) (*Worker, Refusal, string) {
	w := f.workers[h.Worker]
	switch {
	case w != nil && f.taken(w, h.Incarnation, at):
		return nil, RefusedTaken, "another process of that name is alive"
	case w != nil && w.supersedes(h, at):
		return nil, RefusedStale, "the worker has a later session"
	case (w == nil || !w.Attached) && f.attached >= f.cfg.MaxWorkers:
		return nil, RefusedFull, fmt.Sprintf("the limit of %d attached workers is reached", f.attached)
	}
	w = f.add(h.Worker)
	if !w.Attached {
		f.attached++
	}
	if w.Incarnation != h.Incarnation {
		w.trust, w.DrainBy, w.opinion = trust{}, 0, w.rumour.of(h.Incarnation)
	}
	if w.rumour.incarnation <= h.Incarnation {
		w.rumour = rumour{}
	}
	w.Hello, w.Cordoned = h, cordoned
	w.Slots = min(max(h.Slots, 1), f.cfg.MaxSlots)
	w.Attached, w.Expected, w.Draining, w.silent, w.refused = true, true, w.DrainBy > 0, false, false
	w.AttachedAt, w.Heard, w.Renewed = at, at, at
	w.Credit, w.Heartbeat = 0, f.heartbeat()
	f.Changed++
	f.Seat(w)
	return w, Accepted, ""
}

// supersedes reports whether the worker's last session is newer than the one that
// attaches. A process numbers its sessions from the clock at its start, and clocks can be
// set back. So the higher number of another process counts only while that process is heard.
func (w *Worker) supersedes(h Hello, at plan.Time) bool {
	if h.Incarnation != w.Incarnation && (!w.Attached || at >= w.hushed()) {
		return h.Session == w.Session
	}
	return h.Session <= w.Session
}

// taken says whether the process of a worker's name lives on, and is not the one
// that attaches. One that leaves, or that a witness calls dead, gives way.
func (f *Fleet) taken(w *Worker, incarnation uint64, at plan.Time) bool {
	if w.Session == 0 || w.Incarnation == incarnation || w.refused || w.opinion.deadly() || w.Draining && !w.Attached {
		return false
	}
	return at < w.hushed()
}

// heartbeat is how often a worker that attaches now is to say that it lives: all
// together no more than a thousand times a second, but three times in a lease.
func (f *Fleet) heartbeat() time.Duration {
	scaled := time.Duration(f.attached) * time.Millisecond
	return max(f.cfg.Heartbeat, min(scaled, f.cfg.Lease/3))
}

// Detach ends a worker's session.
func (f *Fleet) Detach(w *Worker, at plan.Time) {
	w.Attached, w.AwaySince, w.Credit = false, at, 0
	f.attached--
	f.Seat(w)
}

// Forget forgets a worker that is not expected back, but for what gossip says of
// another process of its name.
func (f *Fleet) Forget(w *Worker) {
	delete(f.workers, w.Worker)
	delete(f.failing, w)
	if w.rumour.alive() {
		f.add(w.Worker).rumour = w.rumour
	}
	f.Changed++
}

// Gossiped takes what gossip thinks of a process, and returns the worker that it
// is the current process of; nil when it is none that has attached.
func (f *Fleet) Gossiped(id plan.WorkerID, incarnation uint64, o Opinion) *Worker {
	w := f.workers[id]
	if w == nil {
		if o.deadly() || len(f.workers) >= 2*f.cfg.MaxWorkers {
			return nil
		}
		w = f.add(id)
	}
	if w.Session != 0 && incarnation == w.Incarnation {
		w.opinion = o
		f.Seat(w)
		return w
	}
	if incarnation >= w.rumour.incarnation {
		w.rumour = rumour{incarnation, o}
	}
	if w.Session == 0 && !w.Expected && !w.rumour.alive() {
		delete(f.workers, id)
	}
	return nil
}
