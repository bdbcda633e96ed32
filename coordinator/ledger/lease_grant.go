package ledger

import (
	"cmp"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// grantLeases grants leases at the end of a step. It serves the workers that the step's event has affected (see wake).
// If new work has appeared, it also offers that work to all other workers, starting with the idle workers.
func (l *Ledger) grantLeases() {
	l.fillWokenWorkers()
	for again := true; again; again = l.needsFleetPass {
		for l.needsFleetPass {
			l.needsFleetPass = false
			l.grantOneLeasePerWorker()
			l.fillWokenWorkers()
		}
		// Slot sharers can bring a job to its concurrency limit. The job then frees its reserved worker for other
		// work, so the loop may repeat.
		l.grantSlotSharers()
	}
	clear(l.wokenWorkers)
	l.wokenWorkers = l.wokenWorkers[:0]
}

// fillWokenWorkers grants leases to the workers that this step has woken. If there is new work, it is offered to free
// slots before any of it is queued at a busy worker.
func (l *Ledger) fillWokenWorkers() {
	for _, worker := range l.wokenWorkers {
		isGPUWorker := worker.GPUs > 0 && worker.IsReady()
		// A stream's driver keeps its slot, even on a worker with GPUs.
		if l.needsFleetPass && isGPUWorker && len(l.loadsByWorker[worker].driverReservations) == 0 {
			l.fillCPUWorkers()
		}
		for (worker.Availability() != workers.QueueOnly || !l.needsFleetPass) && l.tryGrantLease(worker) {
		}
	}
}

// fillCPUWorkers grants leases to the free slots of workers without GPUs, until these take no more. It runs before new
// work is offered to a worker with GPUs. Older work needs no such search, because every free slot has refused it.
func (l *Ledger) fillCPUWorkers() {
	for again := true; again; {
		again = false
		for worker := range l.fleet.WithAvailability(workers.Idle, workers.HasFreeSlot) {
			if !l.hasJobsForCPUWorkers() {
				return
			}
			if granted := l.tryGrantLease(worker); granted {
				l.fleet.MoveToBack(worker)
				again = true
			}
		}
	}
}

// grantOneLeasePerWorker offers one lease to each worker that wants work. If any worker takes a lease, it schedules another
// round. If a worker with GPUs has a free slot, it first fills the workers without GPUs.
func (l *Ledger) grantOneLeasePerWorker() {
	first := workers.Idle
	if l.fleet.HasFreeGPUWorker() {
		l.fillCPUWorkers()
		first = workers.IdleWithGPU
	}
	if !l.hasSchedulableJobs() {
		return
	}
	for availability := first; availability < workers.NumAvailabilities; availability++ {
		for worker := range l.fleet.WithAvailability(availability) {
			if granted := l.tryGrantLease(worker); granted {
				l.fleet.MoveToBack(worker)
				l.needsFleetPass = true
				if !l.hasSchedulableJobs() {
					return
				}
			} else if availability == workers.QueueOnly {
				// Skip the remaining busy workers. Each asks for work when one of its leases ends.
				return
			}
		}
	}
}

// tryGrantLease grants a worker its next lease, and reports whether it did. If the worker is busy and the next batch is too
// long to be queued there, the worker gets no lease at all. If it got a shorter batch instead, short batches would
// take every slot that becomes free, and the long batch would starve.
func (l *Ledger) tryGrantLease(worker *workers.Worker) bool {
	load := l.loadsByWorker[worker]
	if load != nil && load.reservation != nil {
		l.updateReservationStall(load.reservation)
		l.dropStaleReservation(load.reservation)
	}
	if worker.Availability() == workers.Unavailable {
		return false
	}
	if hasDriver := l.tryGrantReservedDriver(worker); hasDriver {
		return true
	}
	// wholeWorkerBatch is a batch that needs the whole worker. Other batches of the same priority go first.
	var wholeWorkerBatch *batch
	// passedOverUser is the first user with a running job that lacks room here. That job isn't starving, so it reserves
	// nothing, but other users must not reserve the worker ahead of their turn either.
	var passedOverUser *user
	for job := range l.jobsInFairShareOrder(worker) {
		if wholeWorkerBatch != nil && job.Settings.Priority < wholeWorkerBatch.stage.job.Settings.Priority {
			break
		}
		switch batch, busy := l.offerToJob(job, worker); {
		case batch != nil && batch.needsWholeWorker() && l.now < load.wholeWorkerCooldownEndsAt:
			wholeWorkerBatch = cmp.Or(wholeWorkerBatch, batch)
		case batch != nil:
			l.grantBatch(batch, worker)
			return true
		case busy:
			return false
		case passedOverUser == nil || passedOverUser == job.user:
			largeBatch := l.nextBatchToReserveFor(job.firstSchedulableStage(), worker)
			if largeBatch == nil {
				continue
			}
			if job.leaseCount > 0 {
				passedOverUser = job.user
			} else {
				l.tryReserveWorker(largeBatch, worker)
			}
		}
	}
	if wholeWorkerBatch != nil {
		l.grantBatch(wholeWorkerBatch, worker)
	}
	return wholeWorkerBatch != nil
}

// maxHostSkips limits the ready batches that a worker passes over because they wait for other hosts. Otherwise each step
// would offer each of them to each idle worker.
const maxHostSkips = 16

// offerToStage returns the stage's first batch that can run on a worker. It prefers a ready batch to cutting a new
// batch. If the batch could run but the worker has no free slot, choose returns nil, and the result busy is true.
func (l *Ledger) offerToStage(stage *stage, worker *workers.Worker) (batch *batch, needsFreeSlot bool) {
	if l.needsExecutor(stage) {
		batch = stage.newExecutorBatch()
		if reason := l.checkPlacement(batch, worker).Kind; reason != placement.OK {
			return nil, reason == placement.NoFreeSlot
		}
		return batch, false
	}
	if stage.breaker.nextTrialAt > 0 {
		return l.pickBreakerTrialBatch(stage, worker), false
	}
	hostSkips := 0
	for _, ready := range stage.readyBatches {
		if hostSkips == maxHostSkips {
			break
		} else if !l.inLeasableRange(ready) {
			continue
		}
		switch l.checkPlacement(ready, worker).Kind {
		case placement.OK:
			return ready, false
		case placement.NoFreeSlot:
			return nil, true
		case placement.NeedsIdleWorker:
			l.tryReserveWorker(ready, worker)
		case placement.HostAvoided, placement.HostExcluded:
			hostSkips++
		}
	}
	return l.cutNewBatch(stage, worker)
}

// cutNewBatch is like choose, but cuts a new batch from the stage's free positions.
func (l *Ledger) cutNewBatch(stage *stage, worker *workers.Worker) (batch *batch, needsFreeSlot bool) {
	from, to, ok := l.firstFreeRange(stage)
	if !ok {
		return nil, false
	}
	candidate := l.batchSizedForWorker(stage, worker, from, to)
	if reason := l.checkPlacement(&candidate, worker).Kind; reason != placement.OK {
		return nil, reason == placement.NoFreeSlot
	}
	return l.addBatch(stage, candidate.from, candidate.to), false
}
