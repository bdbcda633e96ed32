package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/needs"
)

// costlyWait is the factor by which PreemptAfter is raised for a batch that is costly to preempt. Such a batch has
// no retries, or needs a whole worker.
const costlyWait = 10

// preemption is a set of leases on one worker whose slots would let a waiting batch start.
type preemption struct {
	batch   *batch
	victims []*lease // sorted by compareVictims; never empty
}

// preempt frees slots for the users who have waited too long. Each such user gets room for one batch at a time, and must
// take it before more is freed. No timer is needed, because preempt runs on every step, and heartbeats cause steps.
func (l *Ledger) preempt() {
	due := func(s *share) bool { return s.preemptAt <= l.now }
	for len(l.users) > 1 {
		i := slices.IndexFunc(l.waiting, due)
		if i < 0 {
			return
		}
		s := l.waiting[i]
		p := l.choosePreemption(s)
		s.preemptAt = l.now.Add(l.cfg.PreemptAfter)
		s.owed = p != nil
		if p == nil {
			continue
		}

		// Reserve the worker, because it may have no credit until the victims have stopped.
		worker := p.victims[0].worker
		l.reserve(&reservation{batch: p.batch, worker: worker, since: l.now, moveBackoff: l.cfg.PreemptAfter, hasPreempted: true})
		l.endAll(worker, func(lease *lease) bool { return slices.Contains(p.victims, lease) }, l.preemptLease)
		l.match()
	}
}

// preemptLease ends a lease whose slots go to another user.
func (l *Ledger) preemptLease(lease *lease) {
	// Count the lease's time as wasted, unless it is an executor, whose results have already been used.
	if !lease.executes() {
		lease.batch.stage.job.time.Discarded += l.now.Sub(lease.began) * time.Duration(lease.slots)
	}
	lease.batch.slots = max(lease.batch.slots, oneSlot)
	if lease.batch.wantsAll() {
		l.loads[lease.worker].wholeYieldsUntil = l.now.Add(l.preemptAfter(lease))
	}
	l.end(lease, preempted, "another user has waited for its slot")
}

// choosePreemption returns the cheapest preemption that lets a batch of the share start, or nil.
func (l *Ledger) choosePreemption(s *share) (best *preemption) {
	isCheaper := func(victims []*lease) bool { return best == nil || l.compareVictimSets(victims, best.victims) < 0 }
	// The random map order doesn't affect the result, because compareVictimSets is a total order.
	for worker, load := range l.loads {
		// Queued leases would take the freed slots, so wait until recallStalled has taken them back.
		hasQueue := slices.ContainsFunc(load.leases, (*lease).waits)
		if hasQueue || !worker.IsReady() || load.reservation != nil && load.reservation.hasPreempted {
			continue
		}
		var candidates []*lease
		for _, lease := range load.leases {
			if l.mustYield(lease, s) {
				candidates = append(candidates, lease)
			}
		}
		slices.SortFunc(candidates, l.compareVictims)
		if len(candidates) == 0 || !isCheaper(candidates[:1]) {
			continue
		}
		if p := l.preemptionOn(worker, s, candidates); p != nil && isCheaper(p.victims) {
			best = p
		}
	}
	return best
}

// preemptionOn returns a preemption for the share's first batch for which the candidates can make room on their
// worker, or nil.
func (l *Ledger) preemptionOn(worker *workers.Worker, s *share, candidates []*lease) *preemption {
	for _, q := range s.queues {
		if q.group.missing(worker).Kind != placement.OK {
			continue
		}
		for _, job := range q.list {
			for _, stage := range job.openStages {
				batch := l.next(stage)
				if batch == nil || !l.lacksOnlySlots(batch, worker) || l.isPlanningFutile(stage, worker, candidates) {
					continue
				}
				if victims := l.chooseVictims(batch, worker, candidates); len(victims) > 0 {
					return &preemption{batch, victims}
				}
			}
		}
	}
	return nil
}

// lacksOnlySlots reports whether a batch could run on a worker if enough slots were free.
func (l *Ledger) lacksOnlySlots(batch *batch, worker *workers.Worker) bool {
	switch l.fit(batch, worker).Kind {
	case placement.NoFreeSlot, placement.TooFewFreeSlots, placement.StreamsHoldMemory:
		return true
	case placement.NeedsIdleWorker:
		return l.now >= l.loads[worker].wholeYieldsUntil
	}
	return false
}

// isPlanningFutile reports whether preempting would only get a new job planned. Planning needs one slot, but the
// job's first step may need more than the candidates can free.
func (l *Ledger) isPlanningFutile(waiting *stage, worker *workers.Worker, candidates []*lease) bool {
	job := waiting.job
	if waiting.plan != nil {
		return false
	}
	first := &stage{job: job, group: job.firstStepGroup()}
	return len(l.chooseVictims(&batch{stage: first}, worker, candidates)) == 0
}

// firstStepGroup returns a group without members that has the needs of the job's first step.
func (j *job) firstStepGroup() *group {
	return &group{needs: j.firstStepNeeds, maxMemoryBytes: needs.UsableMemory(math.MaxInt64, j.Settings.Limits)}
}

// chooseVictims returns the candidates that must end for a batch to start on their worker, or nil if they can't make
// room for it. Users lose leases only until they have fewer slots than the batch's user will have.
// Otherwise they would preempt the batch in turn.
func (l *Ledger) chooseVictims(batch *batch, worker *workers.Worker, candidates []*lease) (victims []*lease) {
	target := batch.stage.job.user.running + batch.slotsNeeded(worker)
	lostSlots := map[*user]int{}
	ends := map[*lease]bool{}
	hasRoom := func() bool {
		return l.hasCapacityBeside(batch, worker, func(lease *lease) bool { return !ends[lease] })
	}
	for _, lease := range candidates {
		u := lease.batch.stage.job.user
		wouldSwapPlaces := u.running == target && lease.slots > 1
		if u.running-lostSlots[u] >= target && !wouldSwapPlaces && !hasRoom() {
			lostSlots[u] += lease.slots
			ends[lease] = true
			victims = append(victims, lease)
		}
	}
	if !hasRoom() {
		return nil
	}

	// A victim with several slots may have made earlier ones unnecessary.
	for _, lease := range slices.Backward(victims) {
		ends[lease] = false
		if !hasRoom() {
			ends[lease] = true
		}
	}
	return slices.DeleteFunc(victims, func(lease *lease) bool { return !ends[lease] })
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

// compareVictims prefers leases that are cheap to preempt, then those of the user with the most slots, then the youngest.
func (l *Ledger) compareVictims(a, b *lease) int {
	return cmp.Or(cmp.Compare(l.preemptAfter(a), l.preemptAfter(b)), cmp.Compare(
		b.batch.stage.job.user.running, a.batch.stage.job.user.running,
	),
		cmp.Compare(b.fence.Term, a.fence.Term), cmp.Compare(b.fence.LeaseNumber, a.fence.LeaseNumber))
}

// compareVictimSets compares sorted sets by their costliest victims. Among equally cheap sets, it prefers the smaller.
func (l *Ledger) compareVictimSets(a, b []*lease) int {
	lastA, lastB := a[len(a)-1], b[len(b)-1]
	return cmp.Or(cmp.Compare(l.preemptAfter(lastA), l.preemptAfter(lastB)), cmp.Compare(len(a), len(b)), l.compareVictims(lastA, lastB))
}

// recallStalled takes back leases that have been queued at a worker for a long time, behind batches that may never
// end. The recalled batches then wait at the coordinator, where they can trigger a preemption.
func (l *Ledger) recallStalled(worker *workers.Worker) {
	load := l.loads[worker]
	moveBackoff := l.cfg.PreemptAfter
	// Recall sooner if slots are free, because a new worker may have been started for these very leases.
	if l.fleet.FreeSlots > 0 {
		moveBackoff = min(moveBackoff, worthASlot)
	}
	stalled := func(lease *lease) bool { return !lease.running && l.now.Sub(lease.granted) >= moveBackoff }
	if slices.ContainsFunc(load.leases, stalled) {
		load.stalled = true
		l.recallWaiting(worker, "it has waited for a slot for too long")
	}
}
