package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// costlyWait multiplies PreemptAfter for a batch that is costly to preempt, because it has no retries or needs a
// whole worker.
const costlyWait = 10

// preempt frees a slot for each user who has waited too long. It frees the next slot as soon as the user has used
// the previous one. It needs no timer, because heartbeats step the ledger.
func (l *Ledger) preempt() {
	due := func(s *share) bool { return s.preemptAt <= l.now }
	for len(l.users) > 1 {
		i := slices.IndexFunc(l.waiting, due)
		if i < 0 {
			return
		}
		s := l.waiting[i]
		x := l.victim(s)
		s.preemptAt, s.owed = l.now.Add(l.cfg.PreemptAfter), x != nil
		if x != nil {
			if !x.executes() { // an executor's work has already counted
				x.task.work.job.time.Refused += l.now.Sub(x.began) * time.Duration(x.slots)
			}
			x.task.slots = max(x.task.slots, oneSlot)
			if x.task.wantsAll() {
				l.loads[x.worker].reservation.yieldsUntil = l.now.Add(l.preemptAfter(x))
			}
			l.end(x, preempted, "another user has waited for its slot")
			l.match()
			if l.canEmpty(s, x.worker) {
				s.preemptAt = l.now
			}
		}
	}
}

// victim returns the lease to preempt for a share, or nil. It prefers leases that are cheap to preempt, then
// leases of the user with the most slots, then the youngest lease.
func (l *Ledger) victim(s *share) (found *lease) {
	for w, h := range l.loads { // in any order: compareVictims is a total order
		best := found
		for _, x := range h.leases {
			if l.mustYield(x, s) && (best == nil || l.compareVictims(x, best) < 0) {
				best = x
			}
		}
		if best != found && (l.canUse(s, w) || l.canEmpty(s, w)) {
			found = best
		}
	}
	return found
}

// preemptAfter returns how long a lease must have run, and another user must have waited, before the lease is
// preempted.
func (l *Ledger) preemptAfter(x *lease) time.Duration {
	if x.task.runsOnce() || x.task.wantsAll() {
		return costlyWait * l.cfg.PreemptAfter
	}
	if x.keeps() {
		return keeperWait * l.cfg.PreemptAfter
	}
	return l.cfg.PreemptAfter
}

// mustYield reports whether a lease may be preempted for a share. The lease's user must have at least two slots
// more than the share's user, or the two would only swap places.
func (l *Ledger) mustYield(x *lease, s *share) bool {
	j := x.task.work.job
	if !x.running || x.guest() || x.task.work.commits() { // stopping a commit would leave the output half replaced
		return false
	}
	outranked := j.user.running >= s.user.running+2 && j.Settings.Priority <= s.priority
	return outranked && l.now.Sub(max(x.began, s.since)) >= l.preemptAfter(x)
}

func (l *Ledger) compareVictims(a, b *lease) int {
	return cmp.Or(cmp.Compare(l.preemptAfter(a), l.preemptAfter(b)), cmp.Compare(b.task.work.job.user.running, a.task.work.job.user.running),
		cmp.Compare(b.fence.Term, a.fence.Term), cmp.Compare(b.fence.Lease, a.fence.Lease))
}

// canUse reports whether a job of the share lacks only a free slot on the worker.
func (l *Ledger) canUse(s *share, w *workers.Worker) bool {
	lacksSlot := func(k *work) bool {
		t := l.next(k)
		return t != nil && slices.Contains([]why.Kind{why.Busy, why.FewSlots}, l.fit(t, w).Kind)
	}
	needsSlot := func(j *job) bool { return slices.ContainsFunc(j.works, lacksSlot) }
	return slices.ContainsFunc(s.queues, func(q *queue) bool {
		return q.group.missing(w).Kind == why.Nothing && slices.ContainsFunc(q.list, needsSlot)
	})
}

// canEmpty reports whether a worker is reserved for a job of the share, and all of the worker's leases may be
// preempted. No lease's user may end up more than one slot behind the share's user, or that user would preempt in
// turn.
func (l *Ledger) canEmpty(s *share, w *workers.Worker) bool {
	stays := func(x *lease) bool {
		return !l.mustYield(x, s) || x.task.work.job.user.running-w.Taken+1 < s.user.running+w.Slots
	}
	return l.reservedFor(s, w) && !slices.ContainsFunc(l.loads[w].leases, stays)
}

// recallStalled recalls leases that have been queued at a worker for a long time, behind batches that may never
// end. Their users then wait at the coordinator, where preempt sees them.
func (l *Ledger) recallStalled(w *workers.Worker) {
	h := l.loads[w]
	patience := l.cfg.PreemptAfter
	if l.fleet.Free > 0 { // a new worker may have come for these leases
		patience = min(patience, worthASlot)
	}
	stalled := func(x *lease) bool { return !x.running && l.now.Sub(x.granted) >= patience }
	if slices.ContainsFunc(h.leases, stalled) {
		h.stalled = true
		l.recallWaiting(w, "it has waited for a slot for too long")
	}
}
