package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// costlyWait is the factor by which PreemptAfter is raised for a batch that is costly to preempt. Such a batch has
// no retries, or needs a whole worker.
const costlyWait = 10

// preempt frees slots for the users who have waited too long. Each such user gets one slot at a time, and must take
// it before another is freed. No timer is needed, because preempt runs on every step, and heartbeats cause steps.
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
			// Count the lease's time as wasted, unless it is an executor, whose results have already been used.
			if !x.executes() {
				x.batch.stage.job.time.Refused += l.now.Sub(x.began) * time.Duration(x.slots)
			}
			x.batch.slots = max(x.batch.slots, oneSlot)
			if x.batch.wantsAll() {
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

// victim returns the lease to preempt so that the share s gets a slot, or nil. It prefers leases that are cheap to
// preempt, then leases of the user with the most slots, then the youngest lease.
func (l *Ledger) victim(s *share) (found *lease) {
	// The random map order doesn't affect the result, because compareVictims is a total order.
	for w, h := range l.loads {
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

// preemptAfter returns the minimum time before a lease may be preempted. The lease must have run for that long,
// and another user must have waited for that long.
func (l *Ledger) preemptAfter(x *lease) time.Duration {
	if x.batch.runsOnce() || x.batch.wantsAll() {
		return costlyWait * l.cfg.PreemptAfter
	}
	if x.keeps() {
		return keeperWait * l.cfg.PreemptAfter
	}
	return l.cfg.PreemptAfter
}

// mustYield reports whether a lease may be preempted in favour of a waiting share. The lease's user must have at
// least two more slots than the waiting user. Otherwise the two users would only swap places.
func (l *Ledger) mustYield(x *lease, s *share) bool {
	j := x.batch.stage.job
	// Never preempt a commit, because that would leave the output half replaced.
	if !x.running || x.guest() || x.batch.stage.commits() {
		return false
	}
	outranked := j.user.running >= s.user.running+2 && j.Settings.Priority <= s.priority
	return outranked && l.now.Sub(max(x.began, s.since)) >= l.preemptAfter(x)
}

func (l *Ledger) compareVictims(a, b *lease) int {
	return cmp.Or(cmp.Compare(l.preemptAfter(a), l.preemptAfter(b)), cmp.Compare(b.batch.stage.job.user.running, a.batch.stage.job.user.running),
		cmp.Compare(b.fence.Term, a.fence.Term), cmp.Compare(b.fence.Lease, a.fence.Lease))
}

// canUse reports whether one of the share's jobs could run on the worker if the worker had a free slot.
func (l *Ledger) canUse(s *share, w *workers.Worker) bool {
	lacksSlot := func(k *stage) bool {
		t := l.next(k)
		return t != nil && slices.Contains([]why.Kind{why.Busy, why.FewSlots}, l.fit(t, w).Kind)
	}
	needsSlot := func(j *job) bool { return slices.ContainsFunc(j.openStages, lacksSlot) }
	return slices.ContainsFunc(s.queues, func(q *queue) bool {
		return q.group.missing(w).Kind == why.Nothing && slices.ContainsFunc(q.list, needsSlot)
	})
}

// canEmpty reports whether all of a worker's leases may be preempted for a job of the share that has reserved the
// worker. Afterwards, no preempted user may be more than one slot behind the share's user, because that user would
// then preempt in turn.
func (l *Ledger) canEmpty(s *share, w *workers.Worker) bool {
	stays := func(x *lease) bool {
		return !l.mustYield(x, s) || x.batch.stage.job.user.running-w.Taken+1 < s.user.running+w.Slots
	}
	return l.reservedFor(s, w) && !slices.ContainsFunc(l.loads[w].leases, stays)
}

// recallStalled takes back leases that have been queued at a worker for a long time, behind batches that may never
// end. The recalled batches then wait at the coordinator, where they can trigger a preemption.
func (l *Ledger) recallStalled(w *workers.Worker) {
	h := l.loads[w]
	patience := l.cfg.PreemptAfter
	// Recall sooner if slots are free, because a new worker may have been started for these very leases.
	if l.fleet.Free > 0 {
		patience = min(patience, worthASlot)
	}
	stalled := func(x *lease) bool { return !x.running && l.now.Sub(x.granted) >= patience }
	if slices.ContainsFunc(h.leases, stalled) {
		h.stalled = true
		l.recallWaiting(w, "it has waited for a slot for too long")
	}
}
