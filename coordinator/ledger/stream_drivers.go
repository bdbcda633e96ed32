package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// A stream's driver runs as a chain of leases, each of which ends with a checkpoint. The stream produces no results
// between two leases, so the next lease inherits the slots of the previous one, without waiting for its job's turn.
//
//  1. When a lease succeeds, its job claims the freed slots (worker_reservation.go).
//  2. Once the worker has credit, tryGrantDriver grants the next lease there, unless another job outranks it.
//  3. If a stream is left with executors but no driver, placeStreamDrivers gives the driver an executor's slot.
//
// For an ordinary batch, the first success wins, even if its lease has expired. That rule doesn't suit a driver, because
// its successor may have committed results by then, which the late checkpoint doesn't account for. So if a lease doesn't
// simply continue the chain, the ledger logs a fact that voids all earlier leases, and sends the grant only when that
// fact is durable. The simulator must find the planted bugs "a replaced driver's late checkpoint counts" and "a new
// driver starts before the old one is void in the log".

// driverPreemptionWaitFactor is the factor by which PreemptAfter is raised for a stream's driver, so that ordinary
// batches are preempted first.
const driverPreemptionWaitFactor = 2

// driverLease returns the lease of a stream's driver, or nil.
func (s *stage) driverLease() *lease {
	if s.role != roleStream || len(s.batches.List) == 0 {
		return nil
	}
	return s.batches.List[0].Value.lease
}

// StreamDriverStatus reports whether a job is a live stream that has been planned, and whether a connected worker
// holds the lease of its driver.
func (l *Ledger) StreamDriverStatus(id model.JobID) (isStream, hasDriver bool) {
	job := l.liveJobs[id]
	if job == nil {
		return false, false
	}
	stage := job.oldestOpenStage()
	driver := stage.driverLease()
	return stage.role == roleStream, driver != nil && driver.worker.IsAttached
}

// isStreamDriver reports whether the batch's leases run a stream's driver.
func (b *batch) isStreamDriver() bool {
	return b.stage.role == roleStream && b.kind == model.KindProcess
}

// needsNewDriver reports whether a driver's next lease may have a rival. There is no rival only if this leader granted
// the previous batch, and is now granting this batch for the first time.
func (b *batch) needsNewDriver() bool {
	continuesChain := b.from > 0 && b.from == b.stage.driverGrantedUpTo
	return b.isStreamDriver() && !continuesChain
}

// voidEarlierDrivers makes the ledger refuse the checkpoints and commits of all driver leases so far.
func (l *Ledger) voidEarlierDrivers(stage *stage) {
	l.logFact(&facts.DriverReplaced{Job: uint64(stage.job.ID)})
	stage.factsRequiredByLeases = l.state.FactCount
}

// passesSlotsToStreamDriver reports whether the slots of a successful lease should be claimed for the next driver
// lease of its job. Besides driver leases, this applies to the planning lease of a job that replaces a stream, because
// the planning may have run in the old stream's slot.
func (ls *lease) passesSlotsToStreamDriver() bool {
	return ls.isStreamDriver() || ls.kind == model.KindPlan && ls.batch.stage.job.Settings.ReplacedJob != 0
}

// nextDriverBatch returns a stream's next batch if the stream is waiting for a driver lease, and nil otherwise.
func (l *Ledger) nextDriverBatch(job *job) *batch {
	if stage := job.oldestOpenStage(); job.queue != nil && stage.role == roleStream && stage.driverLease() == nil {
		return l.peekNextBatch(stage)
	}
	return nil
}

// tryGrantDriver grants a claim's freed slots to the driver of its stream, or to a job that outranks the driver, and
// reports whether it did.
func (l *Ledger) tryGrantDriver(c *claim) bool {
	job, worker := c.job(), c.worker
	stage := job.oldestOpenStage()
	batch := l.nextDriverBatch(job)
	fits := batch != nil && !l.lacksGPUs(stage, worker) && stage.group.slotsForDeclaredMemory(worker) <= max(c.freedSlots, 1)
	if !fits || job.user.isAtQuota() || !l.canRunDriverOn(batch, worker) {
		return false
	}

	if other := l.batchOutrankingDriver(job, worker); other != nil {
		l.grantBatch(other, worker)
		return true
	}

	if batch.isUncutPlaceholder {
		batch = l.addBatch(stage, batch.from, l.batchSizedForWorker(stage, worker, batch.from, batch.to).to)
	}
	worker.LeaseCredit--
	l.issueLease(batch, worker, max(stage.slotsForNextLease(worker), stage.needs.SlotsForCPUs(c.freedSlots)))
	return true
}

// canRunDriverOn reports whether a stream's driver can run in the slots that were freed for it on a worker.
func (l *Ledger) canRunDriverOn(batch *batch, worker *workers.Worker) bool {
	return !batch.needsWholeWorker() && l.isolatedLeaseOn(worker) == nil && l.checkSuitabilityAndTime(batch, worker).Kind == placement.OK
}

// batchOutrankingDriver returns another job's batch that takes precedence over a stream for the stream's freed
// slots, or nil. It may cut a new batch for that job.
func (l *Ledger) batchOutrankingDriver(stream *job, worker *workers.Worker) *batch {
	scopeOf := func(job *job, worker *workers.Worker) refusalScope {
		switch {
		case l.atypicalJobs[job]:
			return refusedJob
		case l.outranksStreamDriver(job, stream):
			return l.scopeOfRefusal(job, worker)
		case job.leaseCount > 0: // the jobs behind it may have waited longer
			return refusedJob
		}
		return refusedGroup
	}
	for job := range l.queuedJobsForWorker(worker, scopeOf) {
		if l.outranksStreamDriver(job, stream) {
			if batch, _ := l.offerWorkerToStage(job.firstSchedulableStage(), worker); batch != nil {
				return batch
			}
		}
	}
	return nil
}

// outranksStreamDriver reports whether a queued job takes precedence over a stream's driver.
func (l *Ledger) outranksStreamDriver(job, stream *job) bool {
	isUsableByJob := func(lease *lease) bool { return job.queue.group.checkRequirements(lease.worker).Kind == placement.OK }
	switch {
	case model.JobID(job.Settings.ReplacedJob) == stream.ID:
		return job.leaseCount == 0
	// The driver stays, because the other job can take the slot of one of the stream's executors instead.
	case slices.ContainsFunc(stream.oldestOpenStage().executors.leases, isUsableByJob):
		return false
	case job.fairShare.priority != stream.fairShare.priority:
		return job.fairShare.priority > stream.fairShare.priority
	}

	hasWaitedLong := l.now.Sub(job.awaitingLeaseSince) >= driverPreemptionWaitFactor*l.cfg.PreemptAfter
	return hasWaitedLong && job.user.runningSlots < stream.user.runningSlots
}

// isStarvedByStreamDrivers reports whether a batch would never get a slot on a worker, because streams' drivers occupy
// all slots and the batch can't displace any driver.
func (l *Ledger) isStarvedByStreamDrivers(batch *batch, worker *workers.Worker) bool {
	job := batch.stage.job
	wouldYield := func(lease *lease) bool {
		stream := lease.batch.stage.job
		return stream == job || model.JobID(job.Settings.ReplacedJob) == stream.ID || job.Settings.Priority > stream.Settings.Priority
	}
	isFullOfDrivers := worker.LeasedSlots >= worker.Slots && !l.hasNonDriverLeases(worker)
	return isFullOfDrivers && !slices.ContainsFunc(l.loadsByWorker[worker].leases, wouldYield)
}

// placeStreamDrivers finds slots for the drivers of streams that currently have only executors. If no slot is free, the
// driver takes the slot of one of its executors.
func (l *Ledger) placeStreamDrivers() {
	for i := len(l.stagesWithExecutors) - 1; i >= 0; i-- { // iterate backwards, because a stream may leave the list
		switch stage := l.stagesWithExecutors[i]; {
		case stage.driverLease() != nil:
		case stage.job.IsPaused:
			l.endStreamExecutors(stage, "the job is paused")
			l.grantLeases()
		default:
			if lease := l.executorToEvictForDriver(stage); lease != nil {
				l.endLease(lease, endPreempted, "the stream's driver needs its slot")
				l.claimFreedSlots(lease)
				l.grantLeases()
			}
		}
	}
}

// executorToEvictForDriver returns one of the stream's executors whose slot the driver could take now, or nil.
func (l *Ledger) executorToEvictForDriver(stage *stage) *lease {
	batch := l.nextDriverBatch(stage.job)
	isForStream := func(c *claim) bool { return c.kind == claimHasRoom && c.job() == stage.job }
	awaitsCredit := func(worker *workers.Worker) bool { // the driver will start there, so no executor has to go
		return worker.IsReady() && slices.ContainsFunc(l.loadsByWorker[worker].claims, isForStream)
	}
	if batch == nil || slices.ContainsFunc(stage.group.members, awaitsCredit) {
		return nil
	}

	for _, lease := range stage.executors.leases {
		if lease.worker.IsReady() && l.canRunDriverOn(batch, lease.worker) {
			return lease
		}
	}
	return nil
}
