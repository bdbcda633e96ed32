package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// This file decides which batch each worker runs next. Scheduling starts from the worker rather than from the batch,
// because a new batch is sized for the speed of the worker that will run it. Every Step goes through this sequence:
//
//  1. grantLeases visits the workers that can accept a lease.
//  2. tryGrantLease offers such a worker to the jobs in fair-share order, until one has a batch for it. A job whose
//     batch doesn't fit yet may claim the worker (worker_reservation.go), and the jobs with the same needs behind it are
//     skipped (lease_queue_order.go).
//  3. offerWorkerToStage prefers an existing batch, such as a retry, and otherwise cuts a new one.
//  4. grantBatch (lease_issue.go) creates the lease and emits the Grant order.
//
// Most events affect only one worker, so a step normally visits just the workers that were passed to
// markWorkerForLeaseOffer. It visits all available workers only if a batch may have become available to any of them.
//
// Workers use credit-based flow control: each announces how many more leases it will accept. A busy worker may still
// have credit, so that a short batch is already queued there when a slot becomes free. Workers with GPUs are offered
// new work after those without, so that their slots stay free for the batches that need a GPU.

// grantLeases grants as many leases as possible at the end of a step.
func (l *Ledger) grantLeases() {
	l.grantLeasesToMarkedWorkers()

	for {
		for l.needsOfferToAllWorkers {
			l.needsOfferToAllWorkers = false
			l.grantOneLeasePerWorker()
			l.grantLeasesToMarkedWorkers()
		}

		// Leases that share a slot can bring a job to its concurrency limit. The job then frees the workers that it
		// has claimed, which calls for another pass.
		l.grantSlotSharingLeases()
		if !l.needsOfferToAllWorkers {
			break
		}
	}

	clear(l.workersToOfferLeases)
	l.workersToOfferLeases = l.workersToOfferLeases[:0]
}

// grantLeasesToMarkedWorkers grants as many leases as possible to the workers that markWorkerForLeaseOffer has marked
// in this step.
func (l *Ledger) grantLeasesToMarkedWorkers() {
	for _, worker := range l.workersToOfferLeases {
		// Offer new work to the workers without GPUs first, unless slots have been freed for a job here.
		isGPUWorker := worker.GPUs > 0 && worker.IsReady()
		if l.needsOfferToAllWorkers && isGPUWorker && l.loadsByWorker[worker].findClaim(claimHasRoom) == nil {
			l.grantLeasesToCPUWorkers()
		}
		for !l.mustLetFreeWorkersGoFirst(worker) {
			if granted := l.tryGrantLease(worker); !granted {
				break
			}
		}
	}
}

// mustLetFreeWorkersGoFirst reports whether the worker could only queue new work that a free slot elsewhere might run
// now.
func (l *Ledger) mustLetFreeWorkersGoFirst(worker *workers.Worker) bool {
	return worker.Availability() == workers.QueueOnly && l.needsOfferToAllWorkers
}

// grantLeasesToCPUWorkers grants as many leases as possible to the free slots of workers without GPUs. Only new work
// calls for this search, because every free slot has already been offered the older work.
func (l *Ledger) grantLeasesToCPUWorkers() {
	for {
		grantedAny := false
		for worker := range l.fleet.WorkersWithAvailability(workers.Idle, workers.HasFreeSlot) {
			if !l.hasJobsForCPUWorkers() {
				return
			}
			if granted := l.tryGrantLease(worker); granted {
				l.fleet.MoveToBackOfGrantQueue(worker)
				grantedAny = true
			}
		}
		if !grantedAny {
			return
		}
	}
}

// grantOneLeasePerWorker makes one round-robin pass over the fleet, beginning with the idle workers, and requests
// another pass if it grants anything. Granting one lease at a time spreads a small job over the fleet instead of
// filling the first worker.
func (l *Ledger) grantOneLeasePerWorker() {
	first := workers.Idle
	if l.fleet.HasFreeGPUWorker() {
		l.grantLeasesToCPUWorkers()
		first = workers.IdleWithGPU
	}
	if !l.hasSchedulableJobs() {
		return
	}

	for availability := first; availability < workers.NumAvailabilities; availability++ {
		for worker := range l.fleet.WorkersWithAvailability(availability) {
			if granted := l.tryGrantLease(worker); !granted {
				if availability == workers.QueueOnly {
					return // skip the remaining busy workers; each is offered work when one of its leases ends
				}
				continue
			}

			l.fleet.MoveToBackOfGrantQueue(worker)
			l.needsOfferToAllWorkers = true
			if !l.hasSchedulableJobs() {
				return
			}
		}
	}
}

// tryGrantLease grants at most one lease to the worker, and reports whether it did.
func (l *Ledger) tryGrantLease(worker *workers.Worker) bool {
	load := l.loadsByWorker[worker]
	if load == nil { // it has been forgotten in this step
		return false
	}
	l.reviewClaims(load)
	if worker.Availability() == workers.Unavailable {
		return false
	}
	if granted := l.tryGrantFreedSlots(load); granted {
		return true
	}

	for job := range l.jobsInFairShareOrder(worker) {
		switch batch, result := l.offerWorkerToJob(job, worker); result {
		case offerAccepted:
			l.grantBatch(batch, worker)
			return true
		case offerNeedsFreeSlot:
			// Skipping ahead would let short batches take every slot that becomes free, and starve this one.
			return false
		case offerDeclined:
			l.claimForNextBatch(job.firstSchedulableStage(), worker)
		}
	}
	return false
}

// workerOfferResult is the response of a job or stage that has been offered a worker.
type workerOfferResult uint8

const (
	offerDeclined      workerOfferResult = iota // it has no batch for the worker
	offerAccepted                               // the accompanying batch, which is otherwise nil, can be leased to the worker
	offerNeedsFreeSlot                          // it has a batch, which can't be queued at the busy worker
)

// offerWorkerToStage offers the worker to a stage. If the stage accepts, it may have cut a new batch for the worker.
func (l *Ledger) offerWorkerToStage(stage *stage, worker *workers.Worker) (*batch, workerOfferResult) {
	// A stream that lacks an executor has no other use for the worker.
	if l.needsStreamExecutor(stage) {
		executor := stage.newExecutorBatch()
		if result := l.evaluateWorkerOffer(executor, worker); result != offerAccepted {
			return nil, result
		}
		return executor, offerAccepted
	}

	// While the circuit breaker is open, only trial batches may run.
	if !stage.breaker.isClosed() {
		if trial := l.pickBreakerTrialBatch(stage, worker); trial != nil {
			return trial, offerAccepted
		}
		return nil, offerDeclined
	}

	hostSkips := 0
	for i := 0; i < len(stage.readyBatches) && hostSkips < 2*hostSkipWindow; i++ {
		ready := stage.readyBatches[i]
		if !l.inLeasableRange(ready) {
			continue
		}
		switch l.checkPlacement(ready, worker).Kind {
		case placement.OK:
			return ready, offerAccepted
		case placement.NoFreeSlot:
			return nil, offerNeedsFreeSlot
		case placement.NeedsIdleWorker:
			l.claimWorker(ready, worker) // so that the batches behind this one don't keep the worker occupied
		case placement.AlreadyFailedBatch:
			l.scheduleRepeatedOffer()
		case placement.HostAvoided, placement.HostExcluded:
			l.scheduleRepeatedOffer()
			hostSkips++
			if hostSkips == hostSkipWindow {
				i += l.rotatingWindowOffset(len(stage.readyBatches) - i - 1)
			}
		}
	}

	return l.cutNewBatch(stage, worker)
}

// cutNewBatch adds a batch from the first free range of the stage's input, if the worker can take it.
func (l *Ledger) cutNewBatch(stage *stage, worker *workers.Worker) (*batch, workerOfferResult) {
	from, to, ok := l.firstFreeRange(stage)
	if !ok {
		return nil, offerDeclined
	}
	candidate := l.batchSizedForWorker(stage, worker, from, to)
	if result := l.evaluateWorkerOffer(&candidate, worker); result != offerAccepted {
		return nil, result
	}
	return l.addBatch(stage, candidate.from, candidate.to), offerAccepted
}

// evaluateWorkerOffer returns the response of a stage whose only candidate for the worker is the given batch.
func (l *Ledger) evaluateWorkerOffer(batch *batch, worker *workers.Worker) workerOfferResult {
	switch l.checkPlacement(batch, worker).Kind {
	case placement.OK:
		return offerAccepted
	case placement.NoFreeSlot:
		return offerNeedsFreeSlot
	case placement.HostExcluded:
		l.scheduleRepeatedOffer()
		return offerDeclined
	default:
		return offerDeclined
	}
}
