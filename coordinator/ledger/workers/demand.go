package workers

import (
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Demand is how urgently a worker needs a lease.
type Demand int

// The levels of demand, from most urgent to least urgent.
const (
	Idle  Demand = iota // the worker has no lease
	Spare               // the worker has a free slot
	Ahead               // the worker is busy, but can queue short leases
	Demands
	NoDemand Demand = -1
)

// Demand returns how urgently the worker needs a lease.
func (w *Worker) Demand() Demand {
	able := w.Ready() || w.awaitsTrial()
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

// awaitsTrial reports whether a quarantined worker may have a trial lease now. It gets only one trial lease at a
// time.
func (w *Worker) awaitsTrial() bool {
	return w.health.trial && w.Leases == 0 && w.State() == pb.WorkerState_WORKER_STATE_QUARANTINED
}

// Ready reports whether the worker's state allows new leases.
func (w *Worker) Ready() bool { return w.State() == pb.WorkerState_WORKER_STATE_READY }

// reindex updates the fleet's counts after a change to a worker. If the worker's demand has changed, reindex moves
// it to the back of the list for the new demand. An idle worker goes to the front instead if its last batch
// succeeded, because it is awake and its caches are warm.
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
	if w.place != nil {
		if w.listed == h {
			return
		}
		f.byDemand[w.listed].Remove(w.place)
	}
	switch w.listed = h; {
	case h == NoDemand:
		w.place = nil
	case h == Idle && w.Done > 0 && w.health.streak == 0:
		w.place = f.byDemand[h].PushFront(w)
	default:
		w.place = f.byDemand[h].PushBack(w)
	}
}

// MoveToBack puts a worker behind the others with the same demand.
func (f *Fleet) MoveToBack(w *Worker) {
	if w.place != nil {
		f.byDemand[w.listed].MoveToBack(w.place)
	}
}

// WithDemand yields the workers that have the given demand. The loop body may move the current worker within the
// list, or out of it.
func (f *Fleet) WithDemand(h Demand) iter.Seq[*Worker] {
	return func(yield func(*Worker) bool) {
		for e := f.byDemand[h].Front(); e != nil; {
			next := e.Next()
			if !yield(e.Value.(*Worker)) {
				return
			}
			if e = next; e != nil && e.Value.(*Worker).place != e {
				e = f.byDemand[h].Front() // the next worker has left the list, so start over
			}
		}
	}
}
