package ledger

import (
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/needs"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file handles the life cycle of a worker's session, which is its gRPC stream to the coordinator.
//
//  1. A worker attaches, and reports the leases and outcomes that it still holds (see worker_adoption.go).
//  2. It sends heartbeats, and credit for more leases (see worker_heartbeats.go).
//  3. If the session is lost, the leases stay valid, because the worker may attach again. They end early only if a
//     closed port or gossip confirms that the worker is dead, and otherwise expire (see lease_expiry.go).
//  4. A worker that drains receives no more leases, and is forgotten once it has left.

// handleWorkerAttached accepts or refuses a worker's session, and reconciles the worker's leases with the ledger's.
func (l *Ledger) handleWorkerAttached(e WorkerAttached) {
	knownCertificate := l.state.CertificateForWorker(e.ID)
	if knownCertificate != "" && e.CertificateName != "" && knownCertificate != e.CertificateName {
		reason := "it belongs to a worker with the certificate of " + knownCertificate
		l.emit(RefuseSession{Worker: e.ID, Session: e.Session, Kind: workers.RefusedWrongCertificate, Reason: reason})
		return
	}

	missingLeaseCause := endCauseForMissingLeases(l.fleet.Get(e.ID), e.Hello) // before Attach overwrites the old state
	worker, refused, reason := l.fleet.Attach(e.Hello, l.state.IsCordoned(e.ID), l.now)
	if refused != workers.NotRefused {
		l.emit(RefuseSession{Worker: e.ID, Session: e.Session, Kind: refused, Reason: reason})
		return
	}

	if _, known := slices.BinarySearch(l.state.KnownWorkers, worker.ID); !known || knownCertificate != e.CertificateName {
		l.logFact(&facts.WorkerJoined{Worker: string(worker.ID), CertificateName: e.CertificateName})
	}
	l.deadWorkers.remove(worker.ID)
	l.joinGroups(worker)
	l.recordSampleWorker(worker)

	// Tell the worker which of its leases may continue, and handle the outcomes that it has brought.
	accept := AcceptSession{
		Worker:            worker.ID,
		Session:           worker.Session,
		Term:              l.term,
		LeaseDuration:     l.cfg.Fleet.LeaseDuration,
		HeartbeatInterval: worker.HeartbeatInterval,
	}
	held := make(map[model.Fence]bool, len(e.Leases)+len(e.Outcomes))
	for _, heldLease := range e.Leases {
		fence := model.FenceFromProto(heldLease.Fence)
		if adopted := l.tryAdoptLease(worker, heldLease); adopted {
			held[fence] = true
			accept.LeasesToKeep = append(accept.LeasesToKeep, fence)
		} else {
			accept.LeasesToDrop = append(accept.LeasesToDrop, fence)
		}
	}
	l.emit(accept)
	l.reconcileInheritedStarts(worker, e)
	for _, o := range e.Outcomes {
		held[model.FenceFromProto(o.Fence)] = true
		l.handleOutcome(worker, o)
	}

	// End the leases that the worker no longer has.
	leaseCountBefore := worker.LeaseCount
	isMissing := func(lease *lease) bool { return !held[lease.fence] }
	l.endMatchingLeases(worker, isMissing, func(lease *lease) { l.endLease(lease, missingLeaseCause, "") })
	if missingLeaseCause == endReturned && worker.LeaseCount < leaseCountBefore {
		l.fleet.RecordMissedGrant(worker, l.now)
	}

	l.repairWorkerOutputs(worker.ID)
	if worker.DrainDeadline > 0 {
		l.drainWorker(worker)
	}
	l.notifyWorkerChanged(worker)
	l.stopAwaitingWorker(worker.ID)
	l.scheduleWorkerCheck(worker)
	l.needsFleetPass = true
}

// endCauseForMissingLeases returns why a reattaching worker no longer has some of its leases. The first argument is the
// worker's earlier state, or nil if that is unknown.
func endCauseForMissingLeases(before *workers.Worker, hello workers.Hello) leaseEndCause {
	switch {
	case before == nil:
		return endLost
	// The worker is still the same process, so the grants must never have arrived.
	case before.Incarnation == hello.Incarnation:
		return endReturned
	case !before.IsRestartedAs(hello):
		return endLost
	// The worker restarted on purpose because of another lease, so these leases are not to blame.
	case hello.LastCrash.WasDeliberate:
		return endStopped
	}
	return endCrashed
}

func (l *Ledger) getOrCreateLoad(worker *workers.Worker) *workerLoad {
	load := l.loadsByWorker[worker]
	if load == nil {
		load = &workerLoad{nextCheckAt: model.Never}
		l.loadsByWorker[worker] = load
	}
	return load
}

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
	batch := l.prepareBatchForAdoption(worker, held)
	if batch == nil {
		return false
	}

	slots := int(min(max(held.Slots, 1), uint32(worker.Slots)))
	if held.SharesSlot && batch.stage.sharesSlots() {
		slots = 0
	}
	lease := l.registerLease(batch, worker, fence, slots)
	lease.gpus = needs.Devices(held.GpuMask) & allGPUs(worker)
	lease.isStartConfirmed = held.HasStarted
	lease.lastProgressAt = l.now
	lease.wasReadopted = fence.Term == l.term
	lease.ranBeforeAdoption = held.HasStarted

	// A failover loses Lease.RetriesOnOtherHost, so assume that it was set.
	batch.retriesOnOtherHost = worker.Host != "" && batch.mayGetExtraAttempt()
	// The worker has given back part of the range. Log the start again, because the log may still have the
	// original range.
	if held.ReturnedFrom > 0 && batch.isAtMostOnce() {
		l.logAtMostOnceStart(lease)
	}
	return true
}

// prepareBatchForAdoption finds or creates the batch for a lease that a worker reports but the ledger doesn't know, and
// restores what the lease reveals about that batch. It returns nil if the lease must end.
func (l *Ledger) prepareBatchForAdoption(worker *workers.Worker, held *workpb.HeldLease) *batch {
	fence := model.FenceFromProto(held.Fence)
	heldRange := model.RangeFromProto(model.RetainedRange(held.Range, held.ReturnedFrom))
	if held.Kind == model.KindExecute {
		return l.inheritedExecutorBatch(fence, heldRange)
	}
	if l.staleAttemptReason(fence, held.Kind, heldRange) != "" || l.state.IsFailureLogged(fence, heldRange) {
		return nil
	}

	stage := l.stageForRange(heldRange)
	l.shrinkBatchToHeldLease(stage, held)
	var batch *batch
	switch known := stage.batches.FindExact(heldRange.From, heldRange.To); {
	// Don't adopt this merge, because another merge may have deleted some of its inputs.
	case stage.dropsMergedInputs():
		return nil
	case known != nil && known.Value.phase != batchLeased:
		batch = known.Value
	case stage.role == roleMerge || stage.batches.Overlaps(heldRange.From, heldRange.To):
		return nil
	default:
		batch = l.addBatch(stage, heldRange.From, heldRange.To)
	}

	if batch.kind != held.Kind {
		batch.attemptsBeforeBisect = max(batch.attemptsUsed, batch.attemptsBeforeBisect)
		batch.kind = held.Kind
		// The search for a bad record starts with a fresh count of attempts, as in retryBatchAsKind.
		if model.IsBadRecordSearch(held.Kind) {
			batch.attemptsUsed = 0
		}
	}

	// If the lease has more slots than usual, assume that the batch needs all of a worker's memory. The log
	// doesn't record that need.
	if int(held.Slots) > stage.group.slotsPerLease(worker) && !l.canUseMultipleSlots(batch) && !batch.needsIsolation {
		batch.slotPolicy = slotPolicyAllSlots
	}
	return batch
}

// withholdInheritedRanges blocks those positions of an inherited job that the previous leader may have leased. They
// stay blocked until that leader's workers have reported their leases. Some jobs need no such wait: a new or still
// uploading job has no old leases, and a retry makes a job's old leases void.
func (l *Ledger) withholdInheritedRanges(job *job) {
	if len(l.awaitedWorkers) == 0 || job.AwaitsUploads {
		return
	}
	for _, stage := range job.openStages {
		stage.withheldUpTo = stage.durable.LeaseHighWater
		if stage.readsSource() {
			stage.withheldUpTo = stage.layout.NextAllowedStart(stage.withheldUpTo)
		}
	}
	l.requeueJob(job)
}

// stopAwaitingWorker stops waiting for one of the previous leader's workers, because the worker has attached or never
// will.
func (l *Ledger) stopAwaitingWorker(id model.WorkerID) {
	if !l.awaitedWorkers[id] {
		return
	}
	delete(l.awaitedWorkers, id)
	if len(l.awaitedWorkers) == 0 {
		l.endFailoverGrace()
	}
}

// endFailoverGrace ends the grace period after a failover, and unblocks the ranges that the previous leader may have
// leased. By now, all of that leader's workers have reported their leases, or have had enough time to do so.
func (l *Ledger) endFailoverGrace() {
	clear(l.awaitedWorkers)
	l.interruptUnreportedStarts()
	for _, durableJob := range l.state.Jobs {
		if job := l.liveJobs[durableJob.ID]; job != nil {
			for _, stage := range job.openStages {
				stage.withheldUpTo = 0
			}
			l.requeueJob(job)
		}
	}
	l.needsFleetPass = true
}

// handleSessionLost detaches a worker. That alone doesn't end the leases that the worker has received.
func (l *Ledger) handleSessionLost(e SessionLost) {
	if worker := l.fleet.GetInSession(e.Worker, e.Session); worker != nil {
		l.fleet.Detach(worker, l.now)
		l.withdrawUnsentGrants(worker)
		l.handleLivenessChange(worker)
	}
}

// handleWorkerPortClosed records that a detached worker's port refuses connections, which is evidence of its death.
func (l *Ledger) handleWorkerPortClosed(e WorkerPortClosed) {
	if worker := l.fleet.Get(e.Worker); worker != nil && !worker.IsAttached && worker.Session == e.Session {
		l.fleet.MarkPortClosed(worker)
		l.handleLivenessChange(worker)
	}
}

func (l *Ledger) handleGossipStateChanged(e GossipStateChanged) {
	worker := l.fleet.RecordGossip(e.Worker, e.Incarnation, e.State)
	if worker == nil {
		worker = l.fleet.Get(e.Worker)
	}
	if worker != nil {
		l.handleLivenessChange(worker)
		l.wakeWorker(worker)
	} else if l.cfg.PlanningWorkerName != "" { // recheck batches that waited for this host to start
		l.recheckAllEligibility()
	}
}

// handleLivenessChange ends a worker's leases if the worker is dead. A worker that left cleanly is also
// forgotten.
func (l *Ledger) handleLivenessChange(worker *workers.Worker) {
	l.notifyWorkerChanged(worker)
	l.updateDeadWorkerList(worker)

	if worker.IsDead(l.now) {
		l.endMatchingLeases(worker, func(*lease) bool { return true }, func(lease *lease) {
			// Grant no new leases until the worker is heard from again, even if gossip reports it alive.
			l.fleet.MarkSilent(worker)
			// Send a revocation too, because the worker may only be suspended.
			l.emitRevoke(lease, "the worker is silent, and gossip reports it dead")
			l.endLease(lease, endLost, "")
		})
		l.repairWorkerOutputs(worker.ID)
		l.stopAwaitingWorker(worker.ID)
	}

	if worker.HasLeft() {
		l.forgetWorker(worker)
		return
	}
	l.scheduleWorkerCheck(worker)
}

// forgetWorker removes a worker from the fleet and from the durable list of workers, unless it still has leases.
func (l *Ledger) forgetWorker(worker *workers.Worker) {
	if worker.LeaseCount > 0 {
		// Keep the worker until its leases have expired.
		return
	}

	if _, known := slices.BinarySearch(l.state.KnownWorkers, worker.ID); known {
		l.logFact(&facts.WorkerForgotten{Worker: string(worker.ID)})
	}
	if load := l.loadsByWorker[worker]; load != nil {
		l.releaseReservation(load.reservation)
	}
	l.leaveGroups(worker)
	l.saveDeadWorkerFailures(worker)
	delete(l.loadsByWorker, worker)
	l.fleet.Forget(worker)

	l.repairWorkerOutputs(worker.ID)
	l.stopAwaitingWorker(worker.ID)
	l.notifyWorkerChanged(worker)
	l.recheckAllEligibility()
}

// wakeWorker marks a worker as needing work, so that grantLeases offers it leases at the end of the step.
func (l *Ledger) wakeWorker(worker *workers.Worker) { l.wokenWorkers = append(l.wokenWorkers, worker) }

// notifyWorkerChanged wakes the clients that watch a worker.
func (l *Ledger) notifyWorkerChanged(worker *workers.Worker) {
	l.emit(NotifyWorkerChanged{Worker: worker.ID})
}

// handleHeartbeat records the state of a worker and of its leases, and then enforces the leases' time limits.
func (l *Ledger) handleHeartbeat(e HeartbeatReceived) {
	worker := l.fleet.GetInSession(e.Worker, e.Session)
	if worker == nil {
		return
	}

	l.deadWorkers.remove(worker.ID) // it was only suspended
	wasReady := worker.IsReady()
	l.fleet.RecordHeartbeat(worker, l.now)
	if worker.IsReady() != wasReady {
		l.notifyWorkerChanged(worker)
	}
	worker.UsedCores = e.UsedCores
	worker.UsedMemoryBytes = e.UsedMemoryBytes
	l.fleet.SetRefusesShuffleCopies(worker, e.RefusesShuffleCopies)
	if worker.IsDiskFull != e.DiskFull {
		worker.IsDiskFull = e.DiskFull
		l.notifyWorkerChanged(worker)
	}
	l.emit(AcknowledgeHeartbeat{Worker: e.Worker, Session: e.Session, Sequence: e.Sequence})

	for _, progress := range e.Progress {
		if lease := l.leasesByFence[model.FenceFromProto(progress.Fence)]; lease != nil && lease.worker == worker {
			l.applyProgressReport(lease, progress)
		}
	}

	l.endTimedOutLeases(worker)
	l.recallStalledLeases(worker)
	l.preemptLongIsolatedLease(worker)
	l.evictStreamsForIsolation(worker)
	l.wakeWorker(worker)
}

// applyProgressReport passes a lease's progress to each part of the ledger that depends on it.
func (l *Ledger) applyProgressReport(lease *lease, progress *workpb.Progress) {
	l.updateRunningPrograms(lease, progress.Programs)
	// Ignore an executor's progress, because the driver reports the progress of the whole stream.
	if lease.isExecutor() {
		lease.isStartConfirmed = true
		return
	}

	stage := lease.batch.stage
	l.reclaimReturnedRecords(lease, progress.ReturnedFrom)
	l.recordLinkWait(lease, progress.LinkWait, lease.runningTime(l.now))
	l.recordStreamStatus(stage, progress.Stream)
	l.recordBottleneckWait(stage.job)
	l.recordAvailableParallelism(stage) // workers may come and go during a long batch

	l.updateProgressDisplay(lease, progress) // compares with the previous report, which the next call replaces
	l.recordLeaseProgress(lease, progress)
	l.recordProgressInHistory(lease, progress)
}

// recordLeaseProgress stores a lease's report and its time, if the lease has just started or has advanced.
func (l *Ledger) recordLeaseProgress(lease *lease, p *workpb.Progress) {
	// Update the status only when it changes within a lease. A new lease has no status at first, and must not
	// erase the previous status.
	if stage := lease.batch.stage; stage.role == roleStream && p.Status != lease.lastProgress.GetStatus() {
		stage.streamStatusText = p.Status
		l.notifyJobChanged(stage.job.ID)
	}

	if !lease.isStartConfirmed || !isSameProgress(p, lease.lastProgress) {
		lease.isStartConfirmed = true
		lease.lastProgress = p
		lease.lastProgressAt = l.now
		lease.ageAtLastProgress = lease.ageExcludingLinkWait(l.now)
		l.seedSpeedFromProgress(lease)
	}
}

func isSameProgress(a, b *workpb.Progress) bool {
	return a.GetRecords() == b.GetRecords() && a.GetBytes() == b.GetBytes() && a.GetStatus() == b.GetStatus()
}

// handleCreditGranted lets a worker receive more leases. A refund is not a message from the worker, so it is no sign of
// life.
func (l *Ledger) handleCreditGranted(e CreditGranted) {
	worker := l.fleet.GetInSession(e.Worker, e.Session)
	if worker == nil {
		return
	}
	if e.IsRefund {
		e.MaxPrefetchDuration = worker.MaxPrefetchDuration
	} else {
		l.fleet.RecordMessage(worker, l.now)
	}
	l.fleet.AddCredit(worker, e.Leases, e.MaxPrefetchDuration)
	l.wakeWorker(worker)
}

func (l *Ledger) handleWorkerDrainStarted(e WorkerDrainStarted) {
	if worker := l.fleet.GetInSession(e.Worker, e.Session); worker != nil && !worker.IsDraining {
		l.fleet.MarkDraining(worker)
		l.withdrawUnsentGrants(worker)
		l.notifyWorkerChanged(worker)
		l.recheckAllEligibility()
	}
}

// drainWorker asks a worker to leave, on an operator's request.
func (l *Ledger) drainWorker(worker *workers.Worker) {
	timeout := model.Forever
	if worker.DrainDeadline != model.Never {
		timeout = max(worker.DrainDeadline.Sub(l.now), time.Nanosecond) // zero would select the worker's own default
	}

	l.fleet.MarkDraining(worker)
	l.withdrawUnsentGrants(worker)
	l.emit(DrainWorker{Worker: worker.ID, Session: worker.Session, Timeout: timeout})
	l.notifyWorkerChanged(worker)
	l.recheckAllEligibility()
}
