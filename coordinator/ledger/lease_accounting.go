package ledger

import (
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// workerLoad is the ledger's scheduling state for one worker. Its leases are in grant order.
type workerLoad struct {
	leases             []*lease
	groups             []*workerGroup     // the groups that the worker is a member of
	nextCheckAt        model.Time         // when the worker's next timer fires
	reservation        *workerReservation // nil if the worker is not reserved
	driverReservations []driverReservation
	driverCount        int           // how many of the leases are drivers
	idleProcesses      []idleProcess // the worker's idle processes, oldest first
	// wholeWorkerCooldownEndsAt is set when a whole-worker batch is preempted on this worker. Until that time, other batches of
	// the same priority go first. Otherwise the preempted batch would take the worker back at once.
	wholeWorkerCooldownEndsAt model.Time
	// isQueueingPaused stops the ledger from queueing leases at the worker, until the worker has a free slot again.
	isQueueingPaused bool
	// recentFailures holds the latest failed attempts, the newest first. They are only for display.
	recentFailures []placement.FailedAttempt
}

// registerLease creates a lease, and charges it to its worker, job and user.
func (l *Ledger) registerLease(batch *batch, worker *workers.Worker, fence model.Fence, slots int) *lease {
	lease := &lease{
		fence:           fence,
		batch:           batch,
		kind:            batch.kind,
		worker:          worker,
		grantedAt:       l.now,
		slots:           slots,
		timeout:         l.attemptTimeout(batch),
		callStartWindow: l.callStartWindow(batch, worker),
	}
	if lease.isSlotSharer() {
		lease.hasSlot = true
		lease.startedAt = l.now
		l.recordStartInHistory(lease)
	} else if lease.isExecutor() {
		l.addExecutor(lease)
	} else if batch.mayShareSlot() {
		l.addSlotOwner(lease)
	}
	lease.estimatedCostNanos = int64(max(batch.estimatedDuration(worker), l.cfg.BatchSizing.MinDuration)) * int64(slots)
	lease.hasWorkerToItself = batch.needsIsolation && worker.LeaseCount == 0
	batch.setPhase(batchLeased)
	batch.lease = lease
	batch.leasesGranted++
	l.leasesByFence[fence] = lease
	l.lastGrantAt = l.now
	load := l.loadsByWorker[worker]
	// If an isolated lease runs on this worker, it is no longer alone. That can only happen when a lease is
	// adopted.
	if len(load.leases) > 0 {
		load.leases[0].hasWorkerToItself = false
	}
	load.leases = append(load.leases, lease)
	l.recordWarmWorker(batch.stage, worker)
	if lease.isDriver() {
		load.driverCount++
		// The stream now has a driver, so other workers may get its executors.
		l.needsFleetPass = true
	}
	l.markLeasesRunning(worker)
	load.isQueueingPaused = load.isQueueingPaused && !lease.hasSlot
	l.fleet.OccupySlots(worker, slots)
	l.updateBackloggedWorkers(worker)
	l.scheduleWorkerCheck(worker)

	job := batch.stage.job
	if r := job.reservation; r != nil && r.isUsableBy(batch) && !lease.isSlotSharer() {
		l.releaseReservation(r)
	}
	batch.stage.leaseCount++
	job.leaseCount++
	job.user.leasedSlots += slots
	job.waitingSince = l.now
	job.lastRunnableAt = l.now
	share := job.fairShare
	if share.awaitsPreemptedSlot {
		share.awaitsPreemptedSlot = false
		share.nextPreemptionAt = l.now
	}
	share.lastServedVirtualTime = max(share.lastServedVirtualTime, job.virtualTime-float64(job.pendingCostNanos)/float64(job.weightThousandths))
	job.pendingCostNanos += lease.estimatedCostNanos
	job.chargeVirtualTime(lease.estimatedCostNanos)
	l.requeueJob(job)
	l.notifyJobChanged(job.ID)
	return lease
}

// markLeasesRunning marks a worker's leases as running once they have a slot.
func (l *Ledger) markLeasesRunning(worker *workers.Worker) {
	taken := 0
	for _, lease := range l.loadsByWorker[worker].leases {
		if taken >= worker.Slots {
			return
		}
		taken += lease.slots
		if !lease.hasSlot {
			lease.hasSlot = true
			lease.startedAt = l.now
			l.recordStartInHistory(lease)
			lease.batch.stage.job.runningSlots += lease.slots
			lease.batch.stage.job.user.addRunningSlots(lease.slots, l.now)
		}
	}
}

// isQueued reports whether a lease is probably still queued at its worker. The ledger infers this from the grant
// order, in which workers start their leases.
func (ls *lease) isQueued() bool { return !ls.hasSlot && !ls.isStartConfirmed }

// removeLease takes a lease out of the worker's list. Leases end roughly in grant order, so the lease is usually near
// the front. It is therefore cheaper to shift the entries before the lease than the possibly thousands after it.
func (load *workerLoad) removeLease(lease *lease) {
	i := slices.Index(load.leases, lease)
	copy(load.leases[1:], load.leases[:i])
	load.leases[0] = nil
	load.leases = load.leases[1:]
	if lease.isDriver() {
		load.driverCount--
	}
}

// releaseLeaseUsage frees an ended lease's slots, and replaces its estimated cost with the actual cost.
func (l *Ledger) releaseLeaseUsage(lease *lease) {
	job := lease.batch.stage.job
	if job.user.isAtQuota() {
		l.needsFleetPass = true
		// Restart the user's waiting time, because time spent at the quota must not lead to a preemption.
		for _, s := range job.user.sharesByPriority {
			l.resetPreemptionWait(s)
		}
	}
	lease.batch.stage.leaseCount--
	lease.batch.stage.tryTightenThrottle()
	job.leaseCount--
	job.user.leasedSlots -= lease.slots
	if lease.hasSlot {
		job.runningSlots -= lease.slots
		job.user.addRunningSlots(-lease.slots, l.now)
	}
	job.pendingCostNanos -= lease.estimatedCostNanos
	job.chargeVirtualTime(int64(l.now.Sub(lease.grantedAt))*int64(lease.slots) - lease.estimatedCostNanos)
}

// slotTime returns an attempt's elapsed time, multiplied by its slots.
func (ls *lease) slotTime(elapsed time.Duration) time.Duration {
	return elapsed * time.Duration(ls.slots)
}

// takeUnloggedSlotTime returns the slot time that the job has used since it was last logged, and resets that counter.
func (l *Ledger) takeUnloggedSlotTime(job *job) *pb.SlotTime {
	t := job.unloggedSlotTime
	t.Idle = l.totalIdleSlotTime - job.fleetIdleAtLastLog
	job.unloggedSlotTime = model.SlotTime{}
	job.fleetIdleAtLastLog = l.totalIdleSlotTime
	job.slotTimeLoggedAt = l.now
	return t.Proto()
}
