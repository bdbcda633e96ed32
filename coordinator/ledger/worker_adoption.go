package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/resources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Individual leases are not logged, so after a failover the new leader doesn't know which batches are running. It
// learns that from the workers, and adopts their leases rather than repeat the work.
//
//  1. holdBackRangesAfterFailover blocks the positions that the previous leader may have leased.
//  2. Each worker reports its leases when it attaches, and tryAdoptLease takes over those that are still needed.
//  3. Once all workers have attached, or the grace period is over, endFailoverGrace releases the blocked positions.
//
// A worker that reattaches to the same leader reports its leases in the same way.

// tryAdoptLease takes over a lease that a worker reports when it attaches, and reports whether the lease may continue.
// The lease continues if its range is still needed and no other lease overlaps that range.
func (l *Ledger) tryAdoptLease(worker *workers.Worker, held *workpb.HeldLease) bool {
	fence := model.FenceFromProto(held.Fence)
	if lease := l.leasesByFence[fence]; lease != nil {
		if held.HasStarted && !lease.isStartConfirmed {
			lease.isStartConfirmed = true
			lease.lastProgressAt = l.now
		}
		return lease.worker == worker
	}

	if worker.IsFlapping() {
		return false // adopting an expired lease would renew it
	}
	batch := l.prepareBatchForAdoption(held)
	if batch == nil {
		return false
	}

	slots := int(min(max(held.Slots, 1), uint32(worker.Slots)))
	if held.SharesSlot && batch.stage.sharesSlots() {
		slots = 0
	}
	lease := l.registerLease(batch, worker, fence, slots)
	// If the job has been revised, the lease may be older than the job's timeout. Its worker enforces the right one.
	if wasRevised := batch.stage.job.Settings.PlannedLimits != nil; wasRevised && lease.timeout > 0 {
		lease.timeout = l.cfg.MaxBatchTimeout
	}
	lease.gpus = resources.GPUSet(held.GpuMask) & allGPUs(worker)
	lease.isStartConfirmed = held.HasStarted
	lease.lastProgressAt = l.now
	lease.wasAdoptedAfterEnding = fence.Term == l.leaderTerm
	lease.awaitsProgressSinceAdoption = held.HasStarted
	lease.retriesOnOtherHost = held.RetriesOnOtherHost

	// The worker has given back part of the range. Log the start again, because the log may still have the
	// original range.
	if held.ReturnedFrom > 0 && batch.isAtMostOnce() {
		l.logAtMostOnceStart(lease)
	}
	return true
}

// prepareBatchForAdoption finds or creates the batch for a lease that a worker reports but the ledger doesn't know. It
// returns nil if the lease must end.
func (l *Ledger) prepareBatchForAdoption(held *workpb.HeldLease) *batch {
	fence := model.FenceFromProto(held.Fence)
	heldRange := model.RangeFromProto(model.RangeKeptByWorker(held.Range, held.ReturnedFrom))
	if held.Kind == model.KindExecute {
		return l.batchForAdoptedExecutor(fence, heldRange)
	}
	if l.staleAttemptReason(fence, held.Kind, heldRange) != "" || l.state.IsFailureLogged(fence, heldRange) {
		return nil
	}

	stage := l.stageForRange(heldRange)
	if stage.hasOtherAtMostOnceStart(fence, heldRange) {
		return nil
	}
	l.shrinkBatchToReportedLease(stage, held)
	var batch *batch
	switch known := stage.batches.FindExact(heldRange.From, heldRange.To); {
	// Don't adopt this merge, because another merge may have deleted some of its inputs.
	case stage.dropsMergedInputs():
		return nil
	// A deposed leader may have granted an extra attempt that the log denies. Its outcome must not decide about the item.
	case known != nil && held.Kind == model.KindProcess && known.Value.failure().ExtraAttemptState == state.NoAttemptLeft:
		return nil
	case known != nil && known.Value.phase != batchLeased:
		batch = known.Value
	case stage.role == roleMerge || stage.batches.Overlaps(heldRange.From, heldRange.To):
		return nil
	default:
		batch = l.addBatch(stage, heldRange.From, heldRange.To)
	}

	batch.kind = held.Kind
	return batch
}

// holdBackRangesAfterFailover blocks those positions of an inherited job that the previous leader may have leased. They
// stay blocked until that leader's workers have reported their leases. Some jobs need no such wait: a new or still
// uploading job has no old leases, and a retry makes a job's old leases void.
func (l *Ledger) holdBackRangesAfterFailover(job *job) {
	if len(l.workersAwaitedAfterFailover) == 0 || job.AwaitsUploads {
		return
	}
	for _, stage := range job.openStages {
		stage.heldBackAfterFailoverUpTo = stage.durable.LeaseHighWater
		if stage.readsSource() {
			stage.heldBackAfterFailoverUpTo = stage.layout.NextAllowedBatchStart(stage.heldBackAfterFailoverUpTo)
		}
	}
	l.requeueJob(job)
}

// stopAwaitingWorker stops waiting for one of the previous leader's workers, because the worker has attached or never
// will.
func (l *Ledger) stopAwaitingWorker(id model.WorkerID) {
	if !l.workersAwaitedAfterFailover[id] {
		return
	}
	delete(l.workersAwaitedAfterFailover, id)
	if len(l.workersAwaitedAfterFailover) == 0 {
		l.endFailoverGrace()
	}
}

// endFailoverGrace ends the grace period after a failover, and unblocks the ranges that the previous leader may have
// leased. By now, all of that leader's workers have reported their leases, or have had enough time to do so.
func (l *Ledger) endFailoverGrace() {
	clear(l.workersAwaitedAfterFailover)
	l.failAttemptsLostInFailover()
	for _, durableJob := range l.state.Jobs {
		if job := l.liveJobs[durableJob.ID]; job != nil {
			for _, stage := range job.openStages {
				stage.heldBackAfterFailoverUpTo = 0
			}
			for _, stage := range job.openStages {
				if !job.Phase.HasEnded() {
					l.resolveOutageSuspectBatches(stage)
				}
			}
			l.requeueJob(job)
		}
	}
	l.needsOfferToAllWorkers = true
}
