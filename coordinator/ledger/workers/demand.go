package workers

import (
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Demand is how urgently a worker needs a lease.
type Demand int

// The demands, the most urgent first.
const (
	Idle  Demand = iota // it has no lease
	Spare               // it has a free slot
	Ahead               // it is busy, and short leases may wait there
	Demands
	NoDemand Demand = -1
)

// Demand returns how urgently the worker needs a lease.
func (w *Worker) Demand() Demand {
	able := w.State() == pb.WorkerState_WORKER_STATE_READY || w.health.trial && w.Leases == 0 && w.State() == pb.WorkerState_WORKER_STATE_QUARANTINED
	switch {
	case !able || w.Credit <= 0:
		return NoDemand
	case w.Leases == 0:
		return Idle
	case w.Taken < w.Slots:
		return Spare
	}
	return Ahead
}

// Ready reports whether the worker's state allows new leases.
func (w *Worker) Ready() bool { return w.State() == pb.WorkerState_WORKER_STATE_READY }

// reindex updates the fleet's counts after a change to a worker, and moves the worker to the back
// of the list for its new demand. An idle worker whose last batch succeeded goes to the front,
// because it is awake and its caches are warm.
func (f *Fleet) reindex(w *Worker) {
	able, free := w.Ready(), 0
	if able {
		free = w.Free()
	}
	if able != w.ready {
		w.ready = able
		f.Version++
	}
	f.Free, w.free = f.Free+free-w.free, free
	h := w.Demand()
	if h == NoDemand {
		w.place.leave()
		return
	}
	in := &f.byDemand[h]
	if w.place.in == in {
		return
	}
	w.place.leave()
	w.place.worker = w
	if h == Idle && w.Done > 0 && w.health.streak == 0 {
		in.insert(&w.place, nil)
	} else {
		in.insert(&w.place, in.tail)
	}
}

// MoveToBack puts a worker behind the others with the same demand.
func (f *Fleet) MoveToBack(w *Worker) {
	if in := w.place.in; in != nil && in.tail != &w.place {
		w.place.leave()
		in.insert(&w.place, in.tail)
	}
}

// WithDemand yields the workers with a demand. The current worker may change its place during the
// iteration.
func (f *Fleet) WithDemand(h Demand) iter.Seq[*Worker] {
	return func(yield func(*Worker) bool) {
		in := &f.byDemand[h]
		for n := in.head; n != nil; {
			next := n.next
			if !yield(n.worker) {
				return
			}
			if next != nil && next.in != in {
				next = in.head // the next worker has left the list
			}
			n = next
		}
	}
}

// list is an intrusive linked list. Removal takes constant time, and nothing is allocated.
type list struct{ head, tail *node }

type node struct {
	prev, next *node
	in         *list
	worker     *Worker
}

// insert adds an unlinked node after another one, or at the front if after is nil.
func (l *list) insert(n, after *node) {
	n.in, n.prev = l, after
	if after != nil {
		n.next, after.next = after.next, n
	} else {
		n.next, l.head = l.head, n
	}
	if n.next != nil {
		n.next.prev = n
	} else {
		l.tail = n
	}
}

func (n *node) leave() {
	l := n.in
	if l == nil {
		return
	}
	if n.prev != nil {
		n.prev.next = n.next
	} else {
		l.head = n.next
	}
	if n.next != nil {
		n.next.prev = n.prev
	} else {
		l.tail = n.prev
	}
	n.prev, n.next, n.in = nil, nil, nil
}
