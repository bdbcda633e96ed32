package ledger

import (
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// This file keeps the accounts of active leases. A lease counts against its worker's slots, its job's concurrency
// limit, its user's quota and its job's fair share. registerLease makes all these entries, and endLease reverses them
// through removeLease and releaseLeaseUsage.
//
// A worker starts its leases in grant order, so the ledger infers from that order which leases are running and which
// are still queued, without waiting for a heartbeat.

// workerLoad is the ledger's scheduling state for one worker. Its leases are in grant order.
type workerLoad struct {
	leases            []*lease
	workerGroups      []*workerGroup // the groups that the worker is a member of
	nextTimerAt       model.Time     // when the worker's next timer fires
	claims            []*claim       // oldest first
	streamDriverCount int            // how many of the leases are drivers
	idleProcesses     []idleProcess  // the worker's idle processes, oldest first
	// isLeaseQueueingPaused stops the ledger from queueing leases at the worker, until the worker has a free slot
	// again.
	isLeaseQueueingPaused bool
	// recentFailures holds the latest failed attempts, the newest first. They are only for display.
	recentFailures []placement.FailedAttempt
}

// registerLease creates a lease, either new or adopted, and accounts for it.
func (l *Ledger) registerLease(batch *batch, worker *workers.Worker, fence model.Fence, slots int) *lease {
	lease := &lease{
		fence:                fence,
		batch:                batch,
		kind:                 batch.kind,
		worker:               worker,
		grantedAt:            l.now,
		slots:                slots,
		timeout:              l.attemptTimeout(batch),
		timeLimitForNewCalls: l.timeLimitForNewCalls(batch, worker),
	}
	switch {
	case lease.sharesSlot(): // has no slot to wait for
		lease.hasSlot = true
		lease.startedAt = l.now
		l.recordStartInHistory(lease)
	case lease.isStreamExecutor():
		l.addStreamExecutor(lease)
	case batch.mayShareSlot():
		l.addSlotOwner(lease)
	}

	expectedDuration := max(batch.estimatedDuration(worker), l.cfg.BatchSizing.MinDuration)
	lease.estimatedCostNanos = int64(expectedDuration) * int64(slots)
	lease.hasWorkerToItself = batch.needsCrashIsolation() && worker.LeaseCount == 0

	batch.setPhase(batchLeased)
	batch.lease = lease
	batch.leasesGranted++
	l.leasesByFence[fence] = lease
	l.lastGrantAt = l.now
	l.addToWorkerLoad(lease)

	job := batch.stage.job
	if c := l.loadsByWorker[worker].findClaim(claimAwaitsRoom); c != nil && c.isUsableBy(batch) && !lease.sharesSlot() {
		l.releaseClaim(c) // it has served its purpose
	}
	chargeLeaseUsage(lease, l.now)
	l.requeueJob(job)
	l.notifyJobChanged(job.ID)
	return lease
}

// addToWorkerLoad adds the lease to its worker, where it either starts or queues for a slot.
func (l *Ledger) addToWorkerLoad(lease *lease) {
	worker := lease.worker
	load := l.loadsByWorker[worker]

	// An adopted lease may join one that was running in isolation.
	if len(load.leases) > 0 {
		load.leases[0].hasWorkerToItself = false
	}
	load.leases = append(load.leases, lease)
	if lease.isStreamDriver() {
		load.streamDriverCount++
		l.needsOfferToAllWorkers = true // other workers may now get the stream's executors
	}

	l.markLeasesRunning(worker)
	if lease.hasSlot {
		load.isLeaseQueueingPaused = false
	}
	l.fleet.OccupySlots(worker, lease.slots)
	l.updateBackloggedWorkers(worker)
	l.scheduleWorkerCheck(worker)
}

// chargeLeaseUsage counts a lease against concurrency limits and quotas, and charges its estimated cost to its job, so
// that the job moves back in the fair-share order before the next grant.
func chargeLeaseUsage(lease *lease, now model.Time) {
	stage := lease.batch.stage
	job := stage.job
	stage.leaseCount++
	job.leaseCount++
	job.fairShare.leaseCount++
	job.user.leasedSlots += lease.slots

	// The job is no longer waiting.
	waited := now.Sub(job.awaitingLeaseSince)
	job.awaitingLeaseSince = now
	job.lastRunnableAt = now
	if lease.kind == model.KindPlan {
		job.waitBeforePlanning = waited
		return
	}

	share := job.fairShare
	if !job.hasBeenCharged { // a job saves up no credit before its first batch
		job.hasBeenCharged = true
		job.virtualTime = max(job.virtualTime, share.startingVirtualTime(stage.group))
	}
	share.virtualClock = max(share.virtualClock, job.settledVirtualTime())
	job.activeLeaseCostNanos += lease.estimatedCostNanos
	job.chargeVirtualTime(lease.estimatedCostNanos)
}

// markLeasesRunning marks a worker's leases as running once they have a slot.
func (l *Ledger) markLeasesRunning(worker *workers.Worker) {
	slotsTaken := 0
	for _, lease := range l.loadsByWorker[worker].leases {
		if slotsTaken >= worker.Slots {
			return
		}
		slotsTaken += lease.slots
		if lease.hasSlot {
			continue
		}

		lease.hasSlot = true
		lease.startedAt = l.now
		l.recordStartInHistory(lease)
		job := lease.batch.stage.job
		job.runningSlots += lease.slots
		job.user.addRunningSlots(lease.slots, l.now)
	}
}

// isQueued reports whether a lease is probably still queued at its worker.
func (ls *lease) isQueued() bool { return !ls.hasSlot && !ls.isStartConfirmed }

// removeLease takes a lease out of the worker's list. Leases end roughly in grant order, so the lease is usually near
// the front. It is therefore cheaper to shift the entries before the lease than the possibly thousands after it.
func (load *workerLoad) removeLease(lease *lease) {
	i := slices.Index(load.leases, lease)
	copy(load.leases[1:], load.leases[:i])
	load.leases[0] = nil
	load.leases = load.leases[1:]
	if lease.isStreamDriver() {
		load.streamDriverCount--
	}
}

// releaseLeaseUsage frees an ended lease's slots, and replaces its estimated cost with the actual cost.
func (l *Ledger) releaseLeaseUsage(lease *lease) {
	job := lease.batch.stage.job
	if job.user.isAtQuota() {
		l.needsOfferToAllWorkers = true
		// Restart the user's wait, because time spent at the quota must not lead to a preemption for a fair share.
		for _, share := range job.user.sharesByPriority {
			share.waitingSince = l.now
		}
	}

	lease.batch.stage.leaseCount--
	lease.batch.stage.tryTightenLeaseThrottle()
	job.leaseCount--
	job.fairShare.leaseCount--
	job.user.leasedSlots -= lease.slots
	if lease.hasSlot {
		job.runningSlots -= lease.slots
		job.user.addRunningSlots(-lease.slots, l.now)
	}

	if lease.kind != model.KindPlan {
		cost := lease.slotTime(l.now.Sub(lease.grantedAt))
		job.activeLeaseCostNanos -= lease.estimatedCostNanos
		job.chargeVirtualTime(int64(cost) - lease.estimatedCostNanos)
		job.fairShare.advanceClock(job, cost)
	}
}

// slotTime returns an attempt's elapsed time, multiplied by its slots.
func (ls *lease) slotTime(elapsed time.Duration) time.Duration {
	return elapsed * time.Duration(ls.slots)
}

// takeUnloggedSlotTime returns the slot time that the job has used since it was last logged, and resets that counter.
func (l *Ledger) takeUnloggedSlotTime(job *job) *pb.SlotTime {
	unlogged := job.unloggedSlotTime
	unlogged.Idle = l.totalIdleSlotTime - job.idleSlotTimeAtLastLog
	job.unloggedSlotTime = model.SlotTime{}
	job.idleSlotTimeAtLastLog = l.totalIdleSlotTime
	job.slotTimeLoggedAt = l.now
	return unlogged.Proto()
}
