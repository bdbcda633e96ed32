package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/needs"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// workerAttached accepts a worker's session, with its leases and outcomes.
func (l *Ledger) workerAttached(e WorkerAttached) {
	owner := l.state.CertificateOf(e.Worker)
	if owner != "" && e.Certificate != "" && owner != e.Certificate {
		l.order(RefuseSession{e.Worker, e.Session, workers.RefusedOwned, "it belongs to a worker with the certificate of " + owner})
		return
	}
	unheld := unheldEnding(l.fleet.Get(e.Worker), e.Hello)
	w, refused, reason := l.fleet.Attach(e.Hello, l.state.HasCordoned(e.Worker), l.now)
	if refused != workers.Accepted {
		l.order(RefuseSession{e.Worker, e.Session, refused, reason})
		return
	}
	if _, known := slices.BinarySearch(l.state.Workers, w.Worker); !known || owner != e.Certificate {
		l.record(&facts.WorkerJoined{Worker: string(w.Worker), Certificate: e.Certificate})
	}
	l.joinGroups(w)
	l.takeSample(w)
	a := Attached{Worker: w.Worker, Session: w.Session, Term: l.term, Lease: l.cfg.Fleet.Lease, Heartbeat: w.Heartbeat}
	held := make(map[plan.Fence]bool, len(e.Leases)+len(e.Outcomes))
	for _, h := range e.Leases {
		fence := plan.FenceOf(h.Fence)
		if adopted := l.adopt(w, h); adopted {
			held[fence] = true
			a.Keep = append(a.Keep, fence)
		} else {
			a.Drop = append(a.Drop, fence)
		}
	}
	l.order(a)
	l.settleStarts(w, e)
	for _, o := range e.Outcomes {
		held[plan.FenceOf(o.Fence)] = true
		l.outcome(w, o)
	}
	l.endAll(w, func(x *lease) bool { return !held[x.fence] }, func(x *lease) { l.end(x, unheld, "") })
	if w.DrainBy > 0 {
		l.drain(w)
	}
	l.notifyWorker(w)
	l.stopAwaiting(w.Worker)
	l.scheduleCheck(w)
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
	case !before.ReplacedBy(h):
		return lost
	// The worker restarted on purpose because of another lease, so these leases are not to blame.
	case h.Crash.Deliberate:
		return stopped
	}
	return crashed
}

func (l *Ledger) loadOf(w *workers.Worker) *workerLoad {
	h := l.loads[w]
	if h == nil {
		h = &workerLoad{due: plan.Never}
		l.loads[w] = h
	}
	return h
}

// adopt takes over a lease that a worker reports when it attaches, and reports whether the lease may continue. The
// lease continues if its range is still needed and no other lease overlaps that range.
func (l *Ledger) adopt(w *workers.Worker, h *workpb.HeldLease) bool {
	fence := plan.FenceOf(h.Fence)
	if x := l.leases[fence]; x != nil {
		if h.Started && !x.started {
			x.started, x.progressAt = true, l.now
		}
		return x.worker == w
	}
	t := l.batchToAdopt(w, h)
	if t == nil {
		return false
	}
	slots := int(min(max(h.Slots, 1), uint32(w.Slots)))
	if h.Guest && t.stage.shared() {
		slots = 0
	}
	x := l.assign(t, w, fence, slots)
	x.gpus = needs.Devices(h.Gpus) & allGPUs(w)
	x.started, x.progressAt, x.readopted = h.Started, l.now, fence.Term == l.term
	x.ranUnseen = h.Started
	// The worker has given back part of the range. Log the start again, because the log may still have the
	// original range.
	if h.ReleasedFrom > 0 && t.runsOnce() {
		l.logStart(x)
	}
	return true
}

// batchToAdopt returns the batch for a lease that a worker reports but the ledger doesn't know. It returns nil if
// the lease must end.
func (l *Ledger) batchToAdopt(w *workers.Worker, h *workpb.HeldLease) *batch {
	fence, r := plan.FenceOf(h.Fence), plan.RangeOf(plan.Kept(h.Range, h.ReleasedFrom))
	if h.Kind == plan.KindExecute {
		return l.inheritedExecutor(fence, r)
	}
	if l.whyStale(fence, h.Kind, r) != "" || l.state.HasFailed(fence, r) {
		return nil
	}
	k := l.stageOf(r)
	l.shrinkWaiting(k, h)
	var t *batch
	switch known := k.batches.Get(r.From, r.To); {
	// Don't adopt this merge, because another merge may have deleted some of its inputs.
	case k.dropsMerged():
		return nil
	case known != nil && known.Value.phase != batchLeased:
		t = known.Value
	case k.role == roleMerge || k.batches.Overlaps(r.From, r.To):
		return nil
	default:
		t = l.addBatch(k, r.From, r.To)
	}
	if t.kind != h.Kind {
		t.processFailures, t.kind = max(t.spent, t.processFailures), h.Kind
		// The search for a bad record starts with a fresh count of attempts, as in changeKind.
		if plan.SearchesBadRecord(h.Kind) {
			t.spent = 0
		}
	}
	// If the lease has more slots than usual, assume that the batch needs all of a worker's memory. The log
	// doesn't record that need.
	if int(h.Slots) > k.needs.Slots(w.Slots) && !l.spreads(t) && !t.isolated {
		t.slots = allSlots
	}
	return t
}

// withhold blocks those positions of an inherited job that the previous leader may have leased. They stay blocked
// until that leader's workers have reported their leases. Some jobs need no such wait: a new or still uploading
// job has no old leases, and a retry makes a job's old leases void.
func (l *Ledger) withhold(j *job) {
	if len(l.awaited) == 0 || j.Uploading {
		return
	}
	for _, k := range j.openStages {
		k.withheld = k.durable.HandedOut
		if k.scans() {
			k.withheld = k.layout.Start(k.withheld)
		}
	}
	l.requeue(j)
}

// stopAwaiting stops waiting for one of the previous leader's workers, because the worker has attached or never
// will.
func (l *Ledger) stopAwaiting(id plan.WorkerID) {
	if !l.awaited[id] {
		return
	}
	if delete(l.awaited, id); len(l.awaited) == 0 {
		l.endGrace()
	}
}

// endGrace ends the grace period after a failover, and unblocks the ranges that the previous leader may have
// leased. By now, all of that leader's workers have reported their leases, or have had enough time to do so.
func (l *Ledger) endGrace() {
	clear(l.awaited)
	l.interruptUnreported()
	for _, sj := range l.state.Jobs {
		if j := l.jobs[sj.ID]; j != nil {
			for _, k := range j.openStages {
				k.withheld = 0
			}
			l.requeue(j)
		}
	}
	l.newWork = true
}

func (l *Ledger) sessionLost(e SessionLost) {
	if w := l.fleet.Of(e.Worker, e.Session); w != nil {
		l.fleet.Detach(w, l.now)
		l.checkLiveness(w)
	}
}

func (l *Ledger) workerPortClosed(e WorkerPortClosed) {
	if w := l.fleet.Get(e.Worker); w != nil && !w.Attached && w.Session == e.Session {
		l.fleet.MarkPortClosed(w)
		l.checkLiveness(w)
	}
}

func (l *Ledger) gossiped(e Gossiped) {
	w := l.fleet.Gossiped(e.Worker, e.Incarnation, e.Opinion)
	if w == nil {
		w = l.fleet.Get(e.Worker)
	}
	if w != nil {
		l.checkLiveness(w)
		l.wake(w)
	} else if l.cfg.Planner != "" { // recheck batches that waited for this host to start
		l.checkAllExcluded()
	}
}

// checkLiveness ends a worker's leases if the worker is dead. A worker that left cleanly is also
// forgotten.
func (l *Ledger) checkLiveness(w *workers.Worker) {
	l.notifyWorker(w)
	if w.Dead(l.now) {
		l.endAll(w, func(*lease) bool { return true }, func(x *lease) {
			// Grant no new leases until the worker is heard from again, even if gossip reports it alive.
			l.fleet.Silence(w)
			// Send a revocation too, because the worker may only be suspended.
			l.revoke(x, "the worker is silent, and gossip reports it dead")
			l.end(x, lost, "")
		})
		l.stopAwaiting(w.Worker)
	}
	if w.Left() {
		l.forgetWorker(w)
		return
	}
	l.scheduleCheck(w)
}

func (l *Ledger) forgetWorker(w *workers.Worker) {
	if w.Leases > 0 {
		// Keep the worker until its leases have expired.
		return
	}
	if _, known := slices.BinarySearch(l.state.Workers, w.Worker); known {
		l.record(&facts.WorkerForgotten{Worker: string(w.Worker)})
	}
	if h := l.loads[w]; h != nil && h.reservation.job != nil {
		l.unreserve(h.reservation.job)
	}
	l.leaveGroups(w)
	delete(l.loads, w)
	l.fleet.Forget(w)
	l.stopAwaiting(w.Worker)
	l.notifyWorker(w)
	l.checkAllExcluded()
}

// deadline returns when a lease expires.
func (l *Ledger) deadline(x *lease) plan.Time {
	return max(x.granted, x.worker.Renewed, l.resumedAt).Add(l.cfg.Fleet.Lease)
}

// goneAt returns the time after which an absent worker is no longer expected to return. It returns Never for a
// worker that is not absent.
func (l *Ledger) goneAt(w *workers.Worker) plan.Time {
	if w.Attached || !w.Expected {
		return plan.Never
	}
	return w.AwaySince.Add(l.cfg.Fleet.Gone)
}

// scheduleCheck sets a worker's timer to the next time at which the worker's state can change without any event,
// for example because a lease expires.
func (l *Ledger) scheduleCheck(w *workers.Worker) {
	next := w.TrialAt()
	// Ignore a time that has passed, because checkLiveness has already handled it.
	if recheck := w.RecheckAt(); recheck > l.now {
		next = min(next, recheck)
	}
	h := l.loadOf(w)
	if len(h.leases) > 0 {
		next = min(next, l.deadline(h.leases[0])) // the oldest lease expires first
	}
	// If that time has passed but the worker still has leases, the end of a lease triggers the next check.
	if gone := l.goneAt(w); gone > l.now || w.Leases == 0 {
		next = min(next, gone)
	}
	if next < h.due {
		h.due = next
		l.schedule(next, func() { l.workerDue(w) })
	}
}

// workerDue runs when a worker's timer fires. It expires overdue leases, ends the worker's quarantine if that is
// due, and handles a worker that has been absent for too long.
func (l *Ledger) workerDue(w *workers.Worker) {
	h := l.loads[w]
	if h == nil {
		return
	}
	h.due = plan.Never
	l.endAll(w, func(x *lease) bool { return l.deadline(x) <= l.now }, func(x *lease) {
		l.end(x, expired, "the lease has run out")
		l.notifyWorker(w)
	})
	if w.TrialAt() <= l.now {
		l.fleet.StartTrial(w)
		l.wake(w)
	}
	if w.RecheckAt() <= l.now {
		l.checkLiveness(w)
	}
	if l.goneAt(w) <= l.now && w.Leases == 0 {
		l.forgetWorker(w)
		return
	}
	l.scheduleCheck(w)
}

// wake marks a worker as needing work, so that match offers it leases at the end of the step.
func (l *Ledger) wake(w *workers.Worker) { l.woken = append(l.woken, w) }

func (l *Ledger) notifyWorker(w *workers.Worker) { l.order(WorkerChanged{w.Worker}) }

func (l *Ledger) heartbeat(e Heartbeat) {
	w := l.fleet.Of(e.Worker, e.Session)
	if w == nil {
		return
	}
	w.Renewed = l.now
	l.fleet.Hear(w, l.now)
	w.UsedCores, w.UsedMemory = e.UsedCores, e.UsedMemory
	l.order(Renewed{e.Worker, e.Session, e.Sequence})
	for _, p := range e.Progress {
		if x := l.leases[plan.FenceOf(p.Fence)]; x != nil && x.worker == w {
			l.showPrograms(x, p.Programs)
			// Ignore an executor's progress, because the keeper reports the progress of the whole stream.
			if x.executes() {
				x.started = true
				continue
			}
			l.release(x, p.ReleasedFrom)
			l.noteLink(x, p.LinkWait, x.age(l.now))
			l.noteStream(x.batch.stage, p.Stream)
			l.meterWait(x.batch.stage.job)
			// Recount the stage's slots, because workers may come and go during a long batch.
			l.meterSlots(x.batch.stage)
			l.showProgress(x, p)
			l.progress(x, p)
			l.chronicleProgress(x, p)
		}
	}
	l.endOverdue(w)
	l.recallStalled(w)
	l.endLongIsolation(w)
	l.evictStreams(w)
	l.wake(w)
}

func (l *Ledger) creditGranted(e CreditGranted) {
	w := l.fleet.Of(e.Worker, e.Session)
	if w == nil {
		return
	}
	if e.Unsent {
		e.Ahead = w.Ahead
	} else {
		l.fleet.Hear(w, l.now)
	}
	l.fleet.AddCredit(w, e.Leases, e.Ahead)
	l.wake(w)
}

func (l *Ledger) workerDraining(e WorkerDraining) {
	if w := l.fleet.Of(e.Worker, e.Session); w != nil && !w.Draining {
		l.fleet.Drain(w)
		l.notifyWorker(w)
		l.checkAllExcluded()
	}
}

// drain asks a worker to leave, on an operator's request.
func (l *Ledger) drain(w *workers.Worker) {
	l.fleet.Drain(w)
	l.order(DrainWorker{w.Worker, w.Session, max(w.DrainBy.Sub(l.now), 0)})
	l.notifyWorker(w)
	l.checkAllExcluded()
}
