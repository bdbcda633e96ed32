package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// workerAttached takes up a worker's session, with everything that it holds.
func (l *Ledger) workerAttached(e WorkerAttached) {
	owner := l.state.CertificateOf(e.Worker)
	if owner != "" && e.Certificate != "" && owner != e.Certificate {
		l.order(RefuseSession{e.Worker, e.Session, workers.RefusedOwned, "it belongs to a worker with the certificate of " + owner})
		return
	}
	unheld := lost // what becomes of leases that it does not have
	if w := l.fleet.Get(e.Worker); w != nil && w.Incarnation == e.Incarnation {
		unheld = returned // they did not reach its process
	}
	w, refused, reason := l.fleet.Attach(e.Hello, l.state.HasCordoned(e.Worker), l.now)
	if refused != workers.Accepted {
		l.order(RefuseSession{e.Worker, e.Session, refused, reason})
		return
	}
	if _, known := slices.BinarySearch(l.state.Workers, w.Worker); !known || owner != e.Certificate {
		l.fact(&state.WorkerJoined{Worker: w.Worker, Certificate: e.Certificate})
	}
	l.joinPools(w)
	a := Attached{Worker: w.Worker, Session: w.Session, Term: l.term, Lease: l.cfg.Fleet.Lease, Heartbeat: w.Heartbeat}
	held := make(map[plan.Fence]bool, len(e.Leases)+len(e.Outcomes))
	for i := range e.Leases {
		h := &e.Leases[i]
		if adopted := l.adopt(w, h); adopted {
			held[h.Fence] = true
			a.Keep = append(a.Keep, h.Fence)
		} else {
			a.Drop = append(a.Drop, h.Fence)
		}
	}
	l.order(a)
	for i := range e.Outcomes {
		held[e.Outcomes[i].Fence] = true
		l.outcome(w, &e.Outcomes[i])
	}
	l.noteWaiting(w)
	for _, x := range slices.Clone(l.handsOf(w).leases) {
		if !held[x.fence] && l.leases[x.fence] == x {
			l.end(x, unheld, "")
		}
	}
	if w.DrainBy > 0 {
		l.drain(w)
	}
	l.changeWorker(w)
	l.found(w.Worker)
	l.watch(w)
	l.look = true
}

func (l *Ledger) handsOf(w *workers.Worker) *hands {
	h := l.hands[w]
	if h == nil {
		h = &hands{due: plan.Never}
		l.hands[w] = h
	}
	return h
}

// adopt makes a lease live that a worker holds, if nothing stands against that: the
// range is wanted, and nobody else has any of it.
func (l *Ledger) adopt(w *workers.Worker, h *plan.HeldLease) bool {
	if x := l.leases[h.Fence]; x != nil {
		x.started = x.started || h.Started
		return x.worker == w
	}
	if l.refuses(h.Fence, h.Kind, h.Range) != "" || l.state.HasFailed(h.Fence, h.Range) {
		return false
	}
	k := l.jobs[h.Range.Job].work
	var t *task
	switch known := k.tasks.Get(h.Range.From, h.Range.To); {
	case known != nil && known.Value.lease == nil:
		t = known.Value
	case k.kind == plan.KindMerge || k.tasks.Overlaps(h.Range.From, h.Range.To):
		return false
	default:
		t = l.addTask(k, h.Range.From, h.Range.To)
	}
	t.parked, t.suspect, t.retryAt = false, false, 0
	if t.kind != h.Kind {
		t.broken, t.kind = max(t.spent, t.broken), h.Kind
	}
	x := l.hand(t, w, h.Fence, min(max(h.Slots, 1), w.Slots))
	x.started, x.again = h.Started, h.Fence.Term == l.term
	return true
}

// found notes that a worker of the leader before is here, or will not come.
func (l *Ledger) found(id plan.WorkerID) {
	if !l.awaited[id] {
		return
	}
	if delete(l.awaited, id); len(l.awaited) == 0 {
		l.gathered()
	}
}

// gathered lets everything be leased that another leader may have granted: whoever
// may have it has said so, or had his time.
func (l *Ledger) gathered() {
	clear(l.awaited)
	for _, sj := range l.state.Jobs {
		if j := l.jobs[sj.ID]; j != nil {
			j.work.withheld = 0
			l.touch(j)
		}
	}
	l.look = true
}

func (l *Ledger) sessionLost(e SessionLost) {
	if w := l.fleet.Of(e.Worker, e.Session); w != nil {
		l.fleet.Detach(w, l.now)
		l.judge(w)
	}
}

func (l *Ledger) workerRefused(e WorkerRefused) {
	if w := l.fleet.Get(e.Worker); w != nil && !w.Attached && w.Session == e.Session {
		l.fleet.Refuse(w)
		l.judge(w)
	}
}

func (l *Ledger) gossiped(e Gossiped) {
	w := l.fleet.Gossiped(e.Worker, e.Incarnation, e.Opinion)
	if w == nil {
		w = l.fleet.Get(e.Worker)
	}
	if w != nil {
		l.judge(w)
		l.wake(w)
	}
}

// judge takes everything back from a worker when both witnesses agree that it is
// dead. One that had said that it leaves is not expected back.
func (l *Ledger) judge(w *workers.Worker) {
	l.changeWorker(w)
	if w.Dead(l.now) {
		l.noteWaiting(w)
		for _, x := range slices.Clone(l.hands[w].leases) {
			if l.leases[x.fence] == x { // else its job has ended by another
				l.tellRevoke(x, "the worker is silent, and gossip reports it dead") // it may be asleep
				l.end(x, lost, "")
			}
		}
		l.found(w.Worker)
	}
	if w.Left() {
		l.forgetWorker(w)
		return
	}
	l.watch(w)
}

func (l *Ledger) forgetWorker(w *workers.Worker) {
	if w.Leases > 0 {
		return // their time ends first
	}
	if _, known := slices.BinarySearch(l.state.Workers, w.Worker); known {
		l.fact(&state.WorkerForgotten{Worker: w.Worker})
	}
	if h := l.hands[w]; h != nil && h.claimer != nil {
		l.release(h.claimer)
	}
	l.leavePools(w)
	delete(l.hands, w)
	l.fleet.Forget(w)
	l.found(w.Worker)
	l.changeWorker(w)
	l.strandAll()
}

// deadline returns when a lease ends.
func (l *Ledger) deadline(x *lease) plan.Time {
	return max(x.granted, x.worker.Renewed, l.thawed).Add(l.cfg.Fleet.Lease)
}

// watch has a worker looked at when time alone may change something about it.
func (l *Ledger) watch(w *workers.Worker) {
	next := w.Retried()
	if doubted := w.Doubted(); doubted > l.now { // else it was judged
		next = min(next, doubted)
	}
	h := l.handsOf(w)
	if len(h.leases) > 0 {
		next = min(next, l.deadline(h.leases[0])) // the oldest ends first
	}
	if !w.Attached && w.Expected {
		next = min(next, w.AwaySince.Add(l.cfg.Fleet.Gone))
	}
	if next < h.due {
		h.due = next
		l.at(next, workerDue{w})
	}
}

// workerDue looks what time has changed about a worker.
func (l *Ledger) workerDue(w *workers.Worker) {
	h := l.hands[w]
	if h == nil {
		return
	}
	h.due = plan.Never
	l.noteWaiting(w)
	for len(h.leases) > 0 && l.deadline(h.leases[0]) <= l.now {
		l.end(h.leases[0], expired, "the lease has run out")
		l.changeWorker(w)
	}
	if w.Retried() <= l.now {
		l.fleet.Try(w)
		l.wake(w)
	}
	if w.Doubted() <= l.now {
		l.judge(w)
	}
	if !w.Attached && w.Expected && w.AwaySince.Add(l.cfg.Fleet.Gone) <= l.now {
		l.forgetWorker(w)
		return
	}
	l.watch(w)
}

// wake has a worker asked for more at the end of the step.
func (l *Ledger) wake(w *workers.Worker) { l.woken = append(l.woken, w) }

func (l *Ledger) changeWorker(w *workers.Worker) { l.order(WorkerChanged{w.Worker}) }

func (l *Ledger) heartbeat(e Heartbeat) {
	w := l.fleet.Of(e.Worker, e.Session)
	if w == nil {
		return
	}
	w.Renewed = l.now
	l.fleet.Hear(w, l.now)
	l.order(Renewed{e.Worker, e.Session, e.Sequence})
	for i := range e.Progress {
		if x := l.leases[e.Progress[i].Fence]; x != nil && x.worker == w {
			l.progress(x, &e.Progress[i])
		}
	}
	l.endOverdue(w)
	l.recallStalled(w)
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
	l.fleet.Grant(w, e.Leases, e.Ahead)
	l.wake(w)
}

func (l *Ledger) workerDraining(e WorkerDraining) {
	if w := l.fleet.Of(e.Worker, e.Session); w != nil && !w.Draining {
		l.fleet.Drain(w)
		l.changeWorker(w)
		l.strandAll()
	}
}

// drain has a worker leave, since an operator said so.
func (l *Ledger) drain(w *workers.Worker) {
	l.fleet.Drain(w)
	l.order(DrainWorker{w.Worker, w.Session, max(w.DrainBy.Sub(l.now), 0)})
	l.changeWorker(w)
	l.strandAll()
}
