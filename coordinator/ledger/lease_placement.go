package ledger

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// This file decides whether a given batch may be leased to a given worker now. Each check returns a placement.Reason,
// whose zero value has the kind placement.OK. The same checks serve to grant leases and to explain why a job waits, so
// the explanation always agrees with the scheduler. checkPlacement asks three questions, in this order:
//
//  1. May the stage have another lease at all (checkStageAndQuota)?
//  2. Would this worker suit the batch if it had a free slot (checkSuitabilityAndTime)? A worker is eligible if it has
//     everything that the batch needs, and suitable if the batch also has no reason to wait for a better worker.
//  3. Does the worker have capacity now (checkWorkerLoad)?

// checkPlacement returns the first reason why a batch can't be leased to a worker now, or placement.OK.
func (l *Ledger) checkPlacement(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkStageAndQuota(batch.stage); r.Kind != placement.OK {
		return r
	}
	return l.checkPlacementIgnoringStage(batch, worker)
}

// checkPlacementIgnoringStage is like checkPlacement, but skips checkStageAndQuota.
func (l *Ledger) checkPlacementIgnoringStage(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkSuitabilityAndTime(batch, worker); r.Kind != placement.OK {
		return r
	}
	if l.shouldShareExistingSlot(batch, worker) {
		return placement.Reason{Kind: placement.AtConcurrencyLimit, Count: batch.stage.job.leaseCount}
	}
	return l.checkWorkerLoad(batch, worker)
}

// checkStageAndQuota returns the reason why no batch of a stage may be leased now, or placement.OK.
func (l *Ledger) checkStageAndQuota(stage *stage) placement.Reason {
	if r := l.checkStageLeasable(stage); r.Kind != placement.OK {
		return r
	}
	if user := stage.job.user; user.isAtQuota() {
		return placement.Reason{Kind: placement.AtSlotQuota, Detail: user.name, Count: user.slotQuota}
	}
	return placement.Reason{}
}

func (u *user) isAtQuota() bool { return u.slotQuota > 0 && u.leasedSlots >= u.slotQuota }

// checkStageLeasable is like checkStageAndQuota, but ignores the user's quota, so that jobs stay queued while their
// user is at the quota.
func (l *Ledger) checkStageLeasable(stage *stage) placement.Reason {
	job := stage.job
	switch {
	case job.pendingFailure.blocksNewLeases():
		return placement.Reason{Kind: placement.JobFailing}
	case job.AwaitsUploads:
		return placement.Reason{Kind: placement.AwaitsUploads}
	case l.livePreviousIncrementalRun(job) != nil:
		return placement.Reason{Kind: placement.AwaitsEarlierJob}
	case job.IsPaused:
		return placement.Reason{Kind: placement.JobPaused}
	case job.pendingMigration() != nil:
		return placement.Reason{Kind: placement.AwaitsOutputMigration, Detail: string(job.pendingMigration().worker)}
	case stage.isAtConcurrencyLimit() || job.leaseCount >= l.leaseLimitWithoutUserCode(stage):
		return placement.Reason{Kind: placement.AtConcurrencyLimit, Count: stage.concurrencyLimitedLeaseCount()}
	}

	if reason := l.checkStartTime(stage); reason.Kind != placement.OK {
		return reason
	}
	if reason := l.checkPause(stage); reason.Kind != placement.OK {
		return reason
	}

	// A throttled stage may still get leases that share a slot; see shouldShareExistingSlot.
	if stage.isThrottledByRateLimit() && !stage.sharesSlots() && l.hasLeasableBatch(stage) {
		return placement.Reason{Kind: placement.AtRateLimit, Count: stage.leaseCount}
	}
	return placement.Reason{}
}

// checkSuitabilityAndTime is like checkWorkerSuitability, but also checks that the worker has enough time left.
func (l *Ledger) checkSuitabilityAndTime(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkWorkerSuitability(batch, worker); r.Kind != placement.OK {
		return r
	}
	return l.checkWorkerTimeLeft(batch, worker)
}

// checkWorkerSuitability returns why a worker gets no lease of a batch even with a free slot, or placement.OK.
func (l *Ledger) checkWorkerSuitability(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkEligibility(batch, worker); r.Kind != placement.OK {
		return r
	}
	if r := l.checkForUnlistedFolder(batch, worker); r.Kind != placement.OK {
		return r
	}
	return l.checkForPreferredWorker(batch, worker)
}

// checkEligibility returns what a worker lacks to run a batch, or placement.OK.
func (l *Ledger) checkEligibility(batch *batch, worker *workers.Worker) placement.Reason {
	stage := batch.stage
	if r := stage.group.checkRequirements(worker); r.Kind != placement.OK {
		return r
	}
	if quota := stage.job.user.slotQuota; quota > 0 && stage.group.slotsForDeclaredMemory(worker) > quota {
		return placement.Reason{Kind: placement.MemoryOverQuota}
	}

	// Earlier attempts may have shown that the worker can't run the stage, or this batch.
	if entry := stage.ineligibilities.findActive(worker, l.now); entry != nil {
		return placement.Reason{Kind: verdict.PolicyByClass[entry.class].WorkerIneligibilityKind, Detail: entry.reason}
	}
	entry := batch.ineligibilities.findActive(worker, l.now)
	if entry == nil {
		return placement.Reason{}
	}
	if entry.class == model.ClassDiskFull && model.IsBisectOrDeadLetterLease(batch.kind) {
		return placement.Reason{}
	}

	reason := placement.Reason{Kind: verdict.PolicyByClass[entry.class].WorkerIneligibilityKind}
	if batch.kind == model.KindExecute {
		reason.Detail = entry.reason
	}
	return reason
}

// checkWorkerLoad returns why a worker's current load or state leaves no capacity for a batch, or placement.OK.
//
// checkForPreferredWorker calls it for other workers. To avoid infinite recursion, it must therefore use nothing that
// leads back there, such as checkWorkerSuitability or shouldShareExistingSlot.
func (l *Ledger) checkWorkerLoad(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkSlotsForDeclaredMemory(batch, worker); r.Kind != placement.OK {
		return r
	}
	if l.isClaimedForOtherBatch(worker, batch) {
		return placement.Reason{Kind: placement.WorkerReserved}
	}
	if batch.needsCrashIsolation() && worker.LeaseCount > 0 {
		return placement.Reason{Kind: placement.NeedsIdleWorker}
	}
	if batch.needsWholeWorker() && l.hasNonDriverLeases(worker) {
		return placement.Reason{Kind: placement.NeedsIdleWorker}
	}
	if l.wouldGetTooFewSlots(batch, worker) {
		return placement.Reason{Kind: placement.SlotsHeldByOtherStages}
	}
	if l.usesAllCores(batch.stage, worker) {
		return placement.Reason{Kind: placement.AtConcurrencyLimit, Count: batch.stage.job.leaseCount}
	}
	if l.wouldStartSurplusProcess(batch.stage, worker) {
		return placement.Reason{Kind: placement.FunctionNotLoaded}
	}

	availability := worker.Availability()
	if availability == workers.Unavailable {
		return l.explainUnavailableWorker(batch, worker)
	}
	if r := l.checkFreeSlotsAndGPUs(batch.stage, worker); r.Kind != placement.OK {
		return r
	}
	canStartOrQueue := availability != workers.QueueOnly || l.mayQueueAtBusyWorker(batch, worker)
	if !canStartOrQueue || l.isolatedLeaseOn(worker) != nil {
		return placement.Reason{Kind: placement.NoFreeSlot}
	}
	return placement.Reason{}
}

// explainUnavailableWorker returns the most informative reason why a worker accepts no leases.
func (l *Ledger) explainUnavailableWorker(batch *batch, worker *workers.Worker) placement.Reason {
	switch worker.State() {
	case pb.WorkerState_WORKER_STATE_READY:
		if r := l.checkFreeSlotsAndGPUs(batch.stage, worker); r.Kind == placement.GPUsInUse {
			return r
		}
		return placement.Reason{Kind: placement.NoFreeSlot}
	case pb.WorkerState_WORKER_STATE_CORDONED:
		return placement.Reason{Kind: placement.WorkerCordoned}
	case pb.WorkerState_WORKER_STATE_DRAINING:
		return placement.Reason{Kind: placement.WorkerDraining}
	case pb.WorkerState_WORKER_STATE_SUSPECTED:
		return placement.Reason{Kind: placement.WorkerSuspected}
	}
	return placement.Reason{Kind: placement.WorkerDisconnected}
}

// mayQueueAtBusyWorker reports whether a batch may be queued at a busy worker. This is not allowed on a worker that
// runs a stream's driver, because the batch would take the driver's slot at the next checkpoint. Nor is it allowed
// behind a lease that the batch outranks, because a worker with a queue is spared from preemption. A batch with a delay
// is never queued, because it could then start right before the next one.
func (l *Ledger) mayQueueAtBusyWorker(batch *batch, worker *workers.Worker) bool {
	load := l.loadsByWorker[worker]
	if load.isLeaseQueueingPaused || load.streamDriverCount > 0 || !l.isShortEnoughToQueue(batch, worker) || batch.stage.batchDelay() > 0 {
		return false
	}
	if slices.ContainsFunc(load.leases, batch.stage.job.fairShare.outranks) {
		return false
	}
	leasesAheadPerSlot := worker.LeasedSlots / worker.Slots
	return l.isExpectedToFinishInTime(batch, worker, leasesAheadPerSlot+1)
}

// isShortEnoughToQueue reports whether a batch is short enough to be queued at a busy worker. Long batches wait at the
// coordinator instead, where the next free slot on any worker can take them.
func (l *Ledger) isShortEnoughToQueue(batch *batch, worker *workers.Worker) bool {
	d := batch.estimatedDuration(worker)
	if d == 0 {
		d = l.durationExpectedFromShape(batch)
	}
	return d > 0 && d <= worker.MaxPrefetchDuration && !batch.mayShareSlot()
}

// hasNonDriverLeases reports whether a worker has a lease other than a stream's driver.
func (l *Ledger) hasNonDriverLeases(worker *workers.Worker) bool {
	return worker.LeaseCount > 0 && worker.LeaseCount > l.loadsByWorker[worker].streamDriverCount
}
