package workers

import (
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Demand is how urgently a worker needs a lease.
type Demand int

// The levels of demand, in the order in which workers are offered leases. Workers with GPUs come after those without,
// so that their slots stay free for the work that needs them.
const (
	Idle     Demand = iota // the worker has no lease
	Spare                  // the worker has a free slot
	IdleGPU                // like Idle, for a worker with GPUs
	SpareGPU               // like Spare, for a worker with GPUs
	Ahead                  // the worker is busy, but can queue short leases
	Demands
	NoDemand Demand = -1
)

// Demand returns how urgently the worker needs a lease.
func (worker *Worker) Demand() Demand {
	switch {
	case !worker.Ready() || worker.Credit <= 0:
		return NoDemand
	case worker.Taken >= worker.Slots:
		return Ahead
	case worker.GPUs > 0 && worker.Leases == 0:
		return IdleGPU
	case worker.GPUs > 0:
		return SpareGPU
	case worker.Leases == 0:
		return Idle
	}
	return Spare
}

// Ready reports whether the worker's state allows new leases.
func (worker *Worker) Ready() bool { return worker.State() == pb.WorkerState_WORKER_STATE_READY }

// reindex updates the fleet's counts after a change to a worker. If the worker's demand has changed, reindex moves
// it to the back of the list for the new demand. An idle worker goes to the front instead if its last batch
// succeeded, because it is awake and its caches are warm.
func (f *Fleet) reindex(worker *Worker) {
	able := worker.Ready()
	free := 0
	if able {
		free = worker.Free()
	}
	if able != worker.ready {
		worker.ready = able
		f.Version++
	}
	f.Free = f.Free + free - worker.free
	worker.free = free
	h := worker.Demand()
	if worker.place != nil {
		if worker.listed == h {
			return
		}
		f.byDemand[worker.listed].Remove(worker.place)
	}
	worker.listed = h
	switch {
	case h == NoDemand:
		worker.place = nil
	case worker.Leases == 0 && worker.Done > 0 && !worker.lastFailed:
		worker.place = f.byDemand[h].PushFront(worker)
	default:
		worker.place = f.byDemand[h].PushBack(worker)
	}
}

// MoveToBack puts a worker behind the others with the same demand.
func (f *Fleet) MoveToBack(worker *Worker) {
	if worker.place != nil {
		f.byDemand[worker.listed].MoveToBack(worker.place)
	}
}

// HasFreeGPUWorker reports whether a worker with GPUs could start a lease now.
func (f *Fleet) HasFreeGPUWorker() bool {
	return f.byDemand[IdleGPU].Len()+f.byDemand[SpareGPU].Len() > 0
}

// WithDemand yields the workers that have the given demands, one level after another. The loop body may move the
// current worker within its list, or out of it.
func (f *Fleet) WithDemand(levels ...Demand) iter.Seq[*Worker] {
	return func(yield func(*Worker) bool) {
		for _, h := range levels {
			for e := f.byDemand[h].Front(); e != nil; {
				next := e.Next()
				if !yield(e.Value.(*Worker)) {
					return
				}
				e = next
				if e != nil && e.Value.(*Worker).place != e {
					e = f.byDemand[h].Front() // the next worker has left the list, so start over
				}
			}
		}
	}
}
