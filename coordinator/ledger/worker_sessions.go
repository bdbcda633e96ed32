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

// workerAttached accepts a worker's session, with its leases and outcomes.
func (l *Ledger) workerAttached(e WorkerAttached) {
	owner := l.state.CertificateForWorker(e.ID)
	if owner != "" && e.Certificate != "" && owner != e.Certificate {
		l.order(RefuseSession{e.ID, e.Session, workers.RefusedWrongCertificate, "it belongs to a worker with the certificate of " + owner})
		return
	}
	before := l.fleet.Get(e.ID)
	unheld := unheldEnding(before, e.Hello)
	worker, refused, reason := l.fleet.Attach(e.Hello, l.state.IsCordoned(e.ID), l.now)
	if refused != workers.NotRefused {
		l.order(RefuseSession{e.ID, e.Session, refused, reason})
		return
	}
	if _, known := slices.BinarySearch(l.state.KnownWorkers, worker.ID); !known || owner != e.Certificate {
		l.record(&facts.WorkerJoined{Worker: string(worker.ID), Certificate: e.Certificate})
	}
	l.dead.remove(worker.ID)
	l.joinGroups(worker)
	l.takeSample(worker)
	a := Attached{Worker: worker.ID, Session: worker.Session, Term: l.term, Lease: l.cfg.Fleet.LeaseDuration, Heartbeat: worker.HeartbeatInterval}
	held := make(map[model.Fence]bool, len(e.Leases)+len(e.Outcomes))
	for _, h := range e.Leases {
		fence := model.FenceFromProto(h.Fence)
		if adopted := l.adopt(worker, h); adopted {
			held[fence] = true
			a.Keep = append(a.Keep, fence)
		} else {
			a.Drop = append(a.Drop, fence)
		}
	}
	l.order(a)
	l.settleStarts(worker, e)
	for _, o := range e.Outcomes {
		held[model.FenceFromProto(o.Fence)] = true
		l.outcome(worker, o)
	}
	granted := worker.LeaseCount
	l.endAll(worker, func(lease *lease) bool { return !held[lease.fence] }, func(lease *lease) { l.end(lease, unheld, "") })
	if unheld == returned && worker.LeaseCount < granted {
		l.fleet.RecordMissedGrant(worker, l.now)
	}
	l.repairOutputsOf(worker.ID)
	if worker.DrainDeadline > 0 {
		l.drain(worker)
	}
	l.notifyWorker(worker)
	l.stopAwaiting(worker.ID)
	l.scheduleCheck(worker)
	l.newWork = true
}

// unheldEnding explains why a reattaching worker no longer has some of its leases, and returns the matching
// ending. The first argument is the worker's earlier state, or nil if that is unknown.
func unheldEnding(before *workers.Worker, h workers.Hello) ending {
	switch {
	case before == nil:
		return lost
	// The worker is still the same process, so the grants must never have arrived.
	case before.Incarnation == h.Incarnation:
		return returned
	case !before.IsRestartedAs(h):
		return lost
	// The worker restarted on purpose because of another lease, so these leases are not to blame.
	case h.LastCrash.WasDeliberate:
		return stopped
	}
	return crashed
}

func (l *Ledger) loadOf(worker *workers.Worker) *workerLoad {
	load := l.loads[worker]
	if load == nil {
		load = &workerLoad{due: model.Never}
		l.loads[worker] = load
	}
	return load
}

// adopt takes over a lease that a worker reports when it attaches, and reports whether the lease may continue. The
// lease continues if its range is still needed and no other lease overlaps that range.
func (l *Ledger) adopt(worker *workers.Worker, h *workpb.HeldLease) bool {
	fence := model.FenceFromProto(h.Fence)
	if lease := l.leases[fence]; lease != nil {
		if h.Started && !lease.started {
			lease.started = true
			lease.progressAt = l.now
		}
		return lease.worker == worker
	}
	if worker.IsFlapping() {
		return false // adopting an expired lease would renew it
	}
	batch := l.batchToAdopt(worker, h)
	if batch == nil {
		return false
	}
	slots := int(min(max(h.Slots, 1), uint32(worker.Slots)))
	if h.SlotSharer && batch.stage.shared() {
		slots = 0
	}
	lease := l.assign(batch, worker, fence, slots)
	lease.gpus = needs.Devices(h.Gpus) & allGPUs(worker)
	lease.started = h.Started
	lease.progressAt = l.now
	lease.readopted = fence.Term == l.term
	lease.ranUnseen = h.Started
	// A failover loses Lease.tries_elsewhere, so assume that it was set.
	batch.promisedOtherHost = worker.Host != "" && batch.mayGetExtraAttempt()
	// The worker has given back part of the range. Log the start again, because the log may still have the
	// original range.
	if h.ReturnedFrom > 0 && batch.runsOnce() {
		l.logStart(lease)
	}
	return true
}

// batchToAdopt returns the batch for a lease that a worker reports but the ledger doesn't know. It returns nil if
// the lease must end.
func (l *Ledger) batchToAdopt(worker *workers.Worker, h *workpb.HeldLease) *batch {
	fence := model.FenceFromProto(h.Fence)
	r := model.RangeFromProto(model.RetainedRange(h.Range, h.ReturnedFrom))
	if h.Kind == model.KindExecute {
		return l.inheritedExecutor(fence, r)
	}
	if l.whyStale(fence, h.Kind, r) != "" || l.state.IsFailureLogged(fence, r) {
		return nil
	}
	stage := l.stageOf(r)
	l.shrinkWaiting(stage, h)
	var batch *batch
	switch known := stage.batches.FindExact(r.From, r.To); {
	// Don't adopt this merge, because another merge may have deleted some of its inputs.
	case stage.dropsMerged():
		return nil
	case known != nil && known.Value.phase != batchLeased:
		batch = known.Value
	case stage.role == roleMerge || stage.batches.Overlaps(r.From, r.To):
		return nil
	default:
		batch = l.addBatch(stage, r.From, r.To)
	}
	if batch.kind != h.Kind {
		batch.processFailures = max(batch.spent, batch.processFailures)
		batch.kind = h.Kind
		// The search for a bad record starts with a fresh count of attempts, as in changeKind.
		if model.IsBadRecordSearch(h.Kind) {
			batch.spent = 0
		}
	}
	// If the lease has more slots than usual, assume that the batch needs all of a worker's memory. The log
	// doesn't record that need.
	if int(h.Slots) > stage.group.slotsPerLease(worker) && !l.spreads(batch) && !batch.isolated {
		batch.slots = allSlots
	}
	return batch
}

// withhold blocks those positions of an inherited job that the previous leader may have leased. They stay blocked
// until that leader's workers have reported their leases. Some jobs need no such wait: a new or still uploading
// job has no old leases, and a retry makes a job's old leases void.
func (l *Ledger) withhold(job *job) {
	if len(l.awaited) == 0 || job.AwaitsUploads {
		return
	}
	for _, stage := range job.openStages {
		stage.withheld = stage.durable.LeaseHighWater
		if stage.scans() {
			stage.withheld = stage.layout.NextAllowedStart(stage.withheld)
		}
	}
	l.requeue(job)
}

// stopAwaiting stops waiting for one of the previous leader's workers, because the worker has attached or never
// will.
func (l *Ledger) stopAwaiting(id model.WorkerID) {
	if !l.awaited[id] {
		return
	}
	delete(l.awaited, id)
	if len(l.awaited) == 0 {
		l.endGrace()
	}
}

// endGrace ends the grace period after a failover, and unblocks the ranges that the previous leader may have
// leased. By now, all of that leader's workers have reported their leases, or have had enough time to do so.
func (l *Ledger) endGrace() {
	clear(l.awaited)
	l.interruptUnreported()
	for _, sj := range l.state.Jobs {
		if job := l.jobs[sj.ID]; job != nil {
			for _, stage := range job.openStages {
				stage.withheld = 0
			}
			l.requeue(job)
		}
	}
	l.newWork = true
}

func (l *Ledger) sessionLost(e SessionLost) {
	if worker := l.fleet.GetInSession(e.Worker, e.Session); worker != nil {
		l.fleet.Detach(worker, l.now)
		l.withdrawUnsent(worker)
		l.checkLiveness(worker)
	}
}

func (l *Ledger) workerPortClosed(e WorkerPortClosed) {
	if worker := l.fleet.Get(e.Worker); worker != nil && !worker.IsAttached && worker.Session == e.Session {
		l.fleet.MarkPortClosed(worker)
		l.checkLiveness(worker)
	}
}

func (l *Ledger) gossiped(e Gossiped) {
	worker := l.fleet.RecordGossip(e.Worker, e.Incarnation, e.State)
	if worker == nil {
		worker = l.fleet.Get(e.Worker)
	}
	if worker != nil {
		l.checkLiveness(worker)
		l.wake(worker)
	} else if l.cfg.Planner != "" { // recheck batches that waited for this host to start
		l.checkAllEligibility()
	}
}

// checkLiveness ends a worker's leases if the worker is dead. A worker that left cleanly is also
// forgotten.
func (l *Ledger) checkLiveness(worker *workers.Worker) {
	l.notifyWorker(worker)
	l.noteLiveness(worker)
	if worker.IsDead(l.now) {
		l.endAll(worker, func(*lease) bool { return true }, func(lease *lease) {
			// Grant no new leases until the worker is heard from again, even if gossip reports it alive.
			l.fleet.MarkSilent(worker)
			// Send a revocation too, because the worker may only be suspended.
			l.revoke(lease, "the worker is silent, and gossip reports it dead")
			l.end(lease, lost, "")
		})
		l.repairOutputsOf(worker.ID)
		l.stopAwaiting(worker.ID)
	}
	if worker.HasLeft() {
		l.forgetWorker(worker)
		return
	}
	l.scheduleCheck(worker)
}

func (l *Ledger) forgetWorker(worker *workers.Worker) {
	if worker.LeaseCount > 0 {
		// Keep the worker until its leases have expired.
		return
	}
	if _, known := slices.BinarySearch(l.state.KnownWorkers, worker.ID); known {
		l.record(&facts.WorkerForgotten{Worker: string(worker.ID)})
	}
	if load := l.loads[worker]; load != nil {
		l.unreserve(load.reservation)
	}
	l.leaveGroups(worker)
	l.keepFailures(worker)
	delete(l.loads, worker)
	l.fleet.Forget(worker)
	l.repairOutputsOf(worker.ID)
	l.stopAwaiting(worker.ID)
	l.notifyWorker(worker)
	l.checkAllEligibility()
}

// wake marks a worker as needing work, so that match offers it leases at the end of the step.
func (l *Ledger) wake(worker *workers.Worker) { l.woken = append(l.woken, worker) }

func (l *Ledger) notifyWorker(worker *workers.Worker) { l.order(WorkerChanged{worker.ID}) }

func (l *Ledger) heartbeat(e Heartbeat) {
	worker := l.fleet.GetInSession(e.Worker, e.Session)
	if worker == nil {
		return
	}
	l.dead.remove(worker.ID) // it was only suspended
	wasReady := worker.IsReady()
	l.fleet.RecordHeartbeat(worker, l.now)
	if worker.IsReady() != wasReady {
		l.notifyWorker(worker)
	}
	worker.UsedCores = e.UsedCores
	worker.UsedMemoryBytes = e.UsedMemory
	l.fleet.SetRefusesShuffleCopies(worker, e.RefusesCopies)
	if worker.IsDiskFull != e.DiskFull {
		worker.IsDiskFull = e.DiskFull
		l.notifyWorker(worker)
	}
	l.order(Renewed{e.Worker, e.Session, e.Sequence})
	for _, p := range e.Progress {
		if lease := l.leases[model.FenceFromProto(p.Fence)]; lease != nil && lease.worker == worker {
			l.showPrograms(lease, p.Programs)
			// Ignore an executor's progress, because the driver reports the progress of the whole stream.
			if lease.executes() {
				lease.started = true
				continue
			}
			l.returnRecords(lease, p.ReturnedFrom)
			l.noteLink(lease, p.LinkWait, lease.age(l.now))
			l.noteStream(lease.batch.stage, p.Stream)
			l.meterWait(lease.batch.stage.job)
			// Recount the stage's slots, because workers may come and go during a long batch.
			l.meterSlots(lease.batch.stage)
			l.showProgress(lease, p)
			l.progress(lease, p)
			l.historyProgress(lease, p)
		}
	}
	l.endOverdue(worker)
	l.recallStalled(worker)
	l.endLongIsolation(worker)
	l.evictStreams(worker)
	l.wake(worker)
}

// progress records a lease's progress.
func (l *Ledger) progress(lease *lease, p *workpb.Progress) {
	// Update the status only when it changes within a lease. A new lease has no status at first, and must not
	// erase the previous status.
	if stage := lease.batch.stage; stage.role == roleStream && p.Status != lease.read.GetStatus() {
		stage.status = p.Status
		l.notifyJob(stage.job.ID)
	}
	if !lease.started || !sameProgress(p, lease.read) {
		lease.started = true
		lease.read = p
		lease.progressAt = l.now
		lease.ownAtProgress = lease.ownTime(l.now)
		l.estimatePace(lease)
	}
}

func sameProgress(a, b *workpb.Progress) bool {
	return a.GetRecords() == b.GetRecords() && a.GetBytes() == b.GetBytes() && a.GetStatus() == b.GetStatus()
}

func (l *Ledger) creditGranted(e CreditGranted) {
	worker := l.fleet.GetInSession(e.Worker, e.Session)
	if worker == nil {
		return
	}
	if e.Unsent {
		e.Ahead = worker.MaxPrefetchDuration
	} else {
		l.fleet.RecordMessage(worker, l.now)
	}
	l.fleet.AddCredit(worker, e.Leases, e.Ahead)
	l.wake(worker)
}

func (l *Ledger) workerDraining(e WorkerDraining) {
	if worker := l.fleet.GetInSession(e.Worker, e.Session); worker != nil && !worker.IsDraining {
		l.fleet.MarkDraining(worker)
		l.withdrawUnsent(worker)
		l.notifyWorker(worker)
		l.checkAllEligibility()
	}
}

// drain asks a worker to leave, on an operator's request.
func (l *Ledger) drain(worker *workers.Worker) {
	within := model.Forever
	if worker.DrainDeadline != model.Never {
		within = max(worker.DrainDeadline.Sub(l.now), time.Nanosecond) // zero would select the worker's own default
	}

	l.fleet.MarkDraining(worker)
	l.withdrawUnsent(worker)
	l.order(DrainWorker{worker.ID, worker.Session, within})
	l.notifyWorker(worker)
	l.checkAllEligibility()
}
