package workers

import (
	"iter"

	pb "github.com/millrace/millrace/api/millracev1"
)

// The fleet keeps one list of workers for each level of availability, so that the ledger finds the next worker for a
// lease without scanning all workers. After a change that may affect a worker's availability, reindexWorker moves the
// worker to the right list.

// Availability is how urgently a worker needs a lease.
type Availability int

// The levels of availability, in the order in which workers are offered leases. Workers with GPUs come after those
// without, so that their slots stay free for the work that needs them.
const (
	Idle               Availability = iota // the worker has no lease
	HasFreeSlot                            // the worker has a free slot
	IdleWithGPU                            // like Idle, for a worker with GPUs
	HasFreeSlotWithGPU                     // like HasFreeSlot, for a worker with GPUs
	QueueOnly                              // the worker is busy, but can queue short leases
	NumAvailabilities
	Unavailable Availability = -1
)

// Availability returns how urgently the worker needs a lease.
func (worker *Worker) Availability() Availability {
	switch {
	case !worker.IsReady() || worker.LeaseCredit <= 0:
		return Unavailable
	case worker.LeasedSlots >= worker.Slots:
		return QueueOnly
	case worker.GPUs > 0 && worker.LeaseCount == 0:
		return IdleWithGPU
	case worker.GPUs > 0:
		return HasFreeSlotWithGPU
	case worker.LeaseCount == 0:
		return Idle
	}
	return HasFreeSlot
}

// IsReady reports whether the worker's state allows new leases.
func (worker *Worker) IsReady() bool { return worker.State() == pb.WorkerState_WORKER_STATE_READY }

// reindexWorker updates the fleet's counts after a change to a worker. If the worker's availability has changed, it
// moves the worker to the back of the new level's list. An idle worker goes to the front instead if its last batch
// succeeded, because it is awake and its caches are warm.
func (f *Fleet) reindexWorker(worker *Worker) {
	isReady := worker.IsReady()
	free := 0
	if isReady {
		free = worker.FreeSlots()
	}
	if isReady != worker.wasReadyAtLastReindex {
		worker.wasReadyAtLastReindex = isReady
		f.ReadyWorkersVersion++
	}
	f.FreeSlots = f.FreeSlots + free - worker.freeSlotsAtLastReindex
	worker.freeSlotsAtLastReindex = free

	availability := worker.Availability()
	if worker.availabilityListElement != nil {
		if worker.availabilityAtLastReindex == availability {
			return
		}
		f.byAvailability[worker.availabilityAtLastReindex].Remove(worker.availabilityListElement)
	}

	worker.availabilityAtLastReindex = availability
	switch {
	case availability == Unavailable:
		worker.availabilityListElement = nil
	case worker.LeaseCount == 0 && worker.FinishedBatches > 0 && !worker.lastAttemptFailed:
		worker.availabilityListElement = f.byAvailability[availability].PushFront(worker)
	default:
		worker.availabilityListElement = f.byAvailability[availability].PushBack(worker)
	}
}

// MoveToBackOfGrantQueue puts a worker behind the others with the same availability.
func (f *Fleet) MoveToBackOfGrantQueue(worker *Worker) {
	if worker.availabilityListElement != nil {
		f.byAvailability[worker.availabilityAtLastReindex].MoveToBack(worker.availabilityListElement)
	}
}

// HasFreeGPUWorker reports whether a worker with GPUs could start a lease now.
func (f *Fleet) HasFreeGPUWorker() bool {
	return f.byAvailability[IdleWithGPU].Len()+f.byAvailability[HasFreeSlotWithGPU].Len() > 0
}

// WorkersWithAvailability yields the workers at the given levels of availability, one level after another. The loop
// body may move the current worker within its list, or out of it.
func (f *Fleet) WorkersWithAvailability(levels ...Availability) iter.Seq[*Worker] {
	return func(yield func(*Worker) bool) {
		for _, availability := range levels {
			for e := f.byAvailability[availability].Front(); e != nil; {
				next := e.Next()
				if !yield(e.Value.(*Worker)) {
					return
				}
				e = next
				if e != nil && e.Value.(*Worker).availabilityListElement != e {
					e = f.byAvailability[availability].Front() // the next worker has left the list, so start over
				}
			}
		}
	}
}
