package ledger

import (
	"maps"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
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
	worker, refused, reason := l.fleet.Attach(e.Hello, l.state.IsCordoned(e.ID, e.Host, e.Labels), l.now)
	if refused != workers.NotRefused {
		l.emit(RefuseSession{Worker: e.ID, Session: e.Session, Kind: refused, Reason: reason})
		return
	}

	if _, known := slices.BinarySearch(l.state.KnownWorkers, worker.ID); !known || knownCertificate != e.CertificateName {
		l.logFact(&facts.WorkerJoined{Worker: string(worker.ID), CertificateName: e.CertificateName})
	}
	l.deadWorkers.remove(worker.ID)
	l.joinGroups(worker)
	l.recordLatestWorkerForLabels(worker)

	// Tell the worker which of its leases may continue, and handle the outcomes that it has brought.
	accept := AcceptSession{
		Worker:            worker.ID,
		Session:           worker.Session,
		Term:              l.leaderTerm,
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
	l.reconcileAtMostOnceAttempts(worker, e)
	for _, o := range e.Outcomes {
		held[model.FenceFromProto(o.Fence)] = true
		l.handleOutcome(worker, o)
	}

	// End the leases that the worker no longer has.
	leaseCountBefore := worker.LeaseCount
	isMissing := func(lease *lease) bool { return !held[lease.fence] }
	l.endMatchingLeases(worker, isMissing, func(lease *lease) { l.endLease(lease, missingLeaseCause, "") })
	if missingLeaseCause == endReturned && worker.LeaseCount < leaseCountBefore {
		l.fleet.RecordUndeliveredGrant(worker, l.now)
	}

	l.repairWorkerShuffleCopies(worker.ID)
	if worker.DrainDeadline > 0 {
		l.drainWorker(worker)
	}
	l.notifyWorkerChanged(worker)
	l.stopAwaitingWorker(worker.ID)
	l.scheduleWorkerCheck(worker)
	l.needsOfferToAllWorkers = true
	if l.cfg.InProcessWorker {
		for _, id := range slices.Sorted(maps.Keys(l.liveJobs)) {
			l.scheduleLocalBuildCheck(l.liveJobs[id])
		}
	}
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
	case !before.IsReplacedAfterCrashBy(hello):
		return endLost
	// The worker restarted on purpose because of another lease, so these leases are not to blame.
	case hello.LastCrash.WasDeliberateExit:
		return endStopped
	}
	return endCrashed
}

func (l *Ledger) getOrCreateLoad(worker *workers.Worker) *workerLoad {
	load := l.loadsByWorker[worker]
	if load == nil {
		load = &workerLoad{nextTimerAt: model.Never}
		l.loadsByWorker[worker] = load
	}
	return load
}

// handleSessionLost detaches a worker. That alone doesn't end the leases that the worker has received.
func (l *Ledger) handleSessionLost(e SessionLost) {
	if worker := l.fleet.GetIfSessionIsCurrent(e.Worker, e.Session); worker != nil {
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
	l.fleet.RecordGossip(e.Worker, e.Incarnation, e.State)
	if worker := l.fleet.Get(e.Worker); worker != nil {
		l.handleLivenessChange(worker)
	} else if l.cfg.PlanningWorkerName != "" { // recheck batches that waited for this host to start
		l.recheckAllEligibility()
	}
}

// handleLivenessChange ends a worker's leases if the worker is dead. A worker that left cleanly is also
// forgotten.
func (l *Ledger) handleLivenessChange(worker *workers.Worker) {
	if worker.NextLivenessCheckAt() <= l.now {
		l.fleet.MarkSilent(worker)
	}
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
		l.repairWorkerShuffleCopies(worker.ID)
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
	l.leaveGroups(worker)
	l.saveDeadWorkerFailures(worker)
	delete(l.loadsByWorker, worker)
	l.fleet.Forget(worker)

	l.repairWorkerShuffleCopies(worker.ID)
	l.stopAwaitingWorker(worker.ID)
	l.notifyWorkerChanged(worker)
	l.recheckAllEligibility()
}

// markWorkerForLeaseOffer makes grantLeases offer leases to a worker at the end of the step.
func (l *Ledger) markWorkerForLeaseOffer(worker *workers.Worker) {
	l.workersToOfferLeases = append(l.workersToOfferLeases, worker)
}

// notifyWorkerChanged wakes the clients that watch a worker.
func (l *Ledger) notifyWorkerChanged(worker *workers.Worker) {
	l.emit(NotifyWorkerChanged{Worker: worker.ID})
}

func (l *Ledger) handleWorkerDrainStarted(e WorkerDrainStarted) {
	if worker := l.fleet.GetIfSessionIsCurrent(e.Worker, e.Session); worker != nil && !worker.IsDraining {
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
