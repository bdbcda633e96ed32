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
		lease := l.victim(s)
		s.preemptAt = l.now.Add(l.cfg.PreemptAfter)
		s.owed = lease != nil
		if lease != nil {
			// Count the lease's time as wasted, unless it is an executor, whose results have already been used.
			if !lease.executes() {
				lease.batch.stage.job.time.Refused += l.now.Sub(lease.began) * time.Duration(lease.slots)
			}
			lease.batch.slots = max(lease.batch.slots, oneSlot)
			if lease.batch.wantsAll() {
				l.loads[lease.worker].reservation.yieldsUntil = l.now.Add(l.preemptAfter(lease))
			}
			l.end(lease, preempted, "another user has waited for its slot")
			l.match()
			if l.canEmpty(s, lease.worker) {
				s.preemptAt = l.now
			}
		}
	}
}

// victim returns the lease to preempt so that the share s gets a slot, or nil. It prefers leases that are cheap to
// preempt, then leases of the user with the most slots, then the youngest lease.
func (l *Ledger) victim(s *share) (found *lease) {
	// The random map order doesn't affect the result, because compareVictims is a total order.
	for worker, load := range l.loads {
		best := found
		for _, lease := range load.leases {
			if l.mustYield(lease, s) && (best == nil || l.compareVictims(lease, best) < 0) {
				best = lease
			}
		}
		if best != found && (l.canUse(s, worker) || l.canEmpty(s, worker)) {
			found = best
		}
	}
	return found
}

// preemptAfter returns the minimum time before a lease may be preempted. The lease must have run for that long,
// and another user must have waited for that long.
func (l *Ledger) preemptAfter(lease *lease) time.Duration {
	if lease.batch.runsOnce() || lease.batch.wantsAll() {
		return costlyWait * l.cfg.PreemptAfter
	}
	if lease.drives() {
		return driverWait * l.cfg.PreemptAfter
	}
	return l.cfg.PreemptAfter
}

// mustYield reports whether a lease may be preempted in favour of a waiting share. The lease's user must have at
// least two more slots than the waiting user. Otherwise the two users would only swap places.
func (l *Ledger) mustYield(lease *lease, s *share) bool {
	job := lease.batch.stage.job
	// Never preempt a commit, because that would leave the output half replaced.
	if !lease.running || lease.isSlotSharer() || lease.batch.stage.commits() {
		return false
	}
	outranked := job.user.running >= s.user.running+2 && job.Settings.Priority <= s.priority
	return outranked && l.now.Sub(max(lease.began, s.since)) >= l.preemptAfter(lease)
}

func (l *Ledger) compareVictims(a, b *lease) int {
	return cmp.Or(cmp.Compare(l.preemptAfter(a), l.preemptAfter(b)), cmp.Compare(
		b.batch.stage.job.user.running, a.batch.stage.job.user.running,
	),
		cmp.Compare(b.fence.Term, a.fence.Term), cmp.Compare(b.fence.Lease, a.fence.Lease))
}

// canUse reports whether one of the share's jobs could run on the worker if the worker had a free slot.
func (l *Ledger) canUse(s *share, worker *workers.Worker) bool {
	lacksSlot := func(stage *stage) bool {
		batch := l.next(stage)
		return batch != nil && slices.Contains([]why.Kind{why.Busy, why.FewSlots}, l.fit(batch, worker).Kind)
	}
	needsSlot := func(job *job) bool { return slices.ContainsFunc(job.openStages, lacksSlot) }
	return slices.ContainsFunc(s.queues, func(q *queue) bool {
		return q.group.missing(worker).Kind == why.Nothing && slices.ContainsFunc(q.list, needsSlot)
	})
}

// canEmpty reports whether all of a worker's leases may be preempted for a job of the share that has reserved the
// worker. Afterwards, no preempted user may be more than one slot behind the share's user, because that user would
// then preempt in turn.
func (l *Ledger) canEmpty(s *share, worker *workers.Worker) bool {
	stays := func(lease *lease) bool {
		return !l.mustYield(lease, s) || lease.batch.stage.job.user.running-worker.Taken+1 < s.user.running+worker.Slots
	}
	return l.reservedFor(s, worker) && !slices.ContainsFunc(l.loads[worker].leases, stays)
}

// recallStalled takes back leases that have been queued at a worker for a long time, behind batches that may never
// end. The recalled batches then wait at the coordinator, where they can trigger a preemption.
func (l *Ledger) recallStalled(worker *workers.Worker) {
	load := l.loads[worker]
	patience := l.cfg.PreemptAfter
	// Recall sooner if slots are free, because a new worker may have been started for these very leases.
	if l.fleet.Free > 0 {
		patience = min(patience, worthASlot)
	}
	stalled := func(lease *lease) bool { return !lease.running && l.now.Sub(lease.granted) >= patience }
	if slices.ContainsFunc(load.leases, stalled) {
		load.stalled = true
		l.recallWaiting(worker, "it has waited for a slot for too long")
	}
}
