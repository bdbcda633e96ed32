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

// costlyPreemptionWaitFactor is the factor by which PreemptAfter is raised for a batch that is costly to preempt. Such a batch has
// no retries, or needs a whole worker.
const costlyPreemptionWaitFactor = 10

// preemption is a set of leases on one worker whose slots would let a waiting batch start.
type preemption struct {
	batch   *batch
	victims []*lease // sorted by compareVictims; never empty
}

// preemptForWaitingUsers frees slots for the users who have waited too long. Each such user gets room for one batch at a time, and must
// take it before more is freed. No timer is needed, because preempt runs on every step, and heartbeats cause steps.
func (l *Ledger) preemptForWaitingUsers() {
	due := func(share *fairShare) bool { return share.nextPreemptionAt <= l.now }
	for len(l.usersByName) > 1 {
		i := slices.IndexFunc(l.waitingShares, due)
		if i < 0 {
			return
		}
		share := l.waitingShares[i]
		p := l.choosePreemption(share)
		share.nextPreemptionAt = l.now.Add(l.cfg.PreemptAfter)
		share.awaitsPreemptedSlot = p != nil
		if p == nil {
			continue
		}

		// Reserve the worker, because it may have no credit until the victims have stopped.
		worker := p.victims[0].worker
		l.setReservation(&workerReservation{batch: p.batch, worker: worker, reservedAt: l.now, moveBackoff: l.cfg.PreemptAfter, hasPreempted: true})
		l.endMatchingLeases(worker, func(lease *lease) bool { return slices.Contains(p.victims, lease) }, l.preemptLease)
		l.grantLeases()
	}
}

// preemptLease ends a lease whose slots go to another user.
func (l *Ledger) preemptLease(lease *lease) {
	// Count the lease's time as wasted, unless it is an executor, whose results have already been used.
	if !lease.isExecutor() {
		lease.batch.stage.job.unloggedSlotTime.Discarded += l.now.Sub(lease.startedAt) * time.Duration(lease.slots)
	}
	lease.batch.slotPolicy = max(lease.batch.slotPolicy, slotPolicyOneSlot)
	if lease.batch.needsWholeWorker() {
		l.loadsByWorker[lease.worker].wholeWorkerCooldownEndsAt = l.now.Add(l.minTimeBeforePreemption(lease))
	}
	l.endLease(lease, endPreempted, "another user has waited for its slot")
}

// choosePreemption returns the cheapest preemption that lets a batch of the share start, or nil.
func (l *Ledger) choosePreemption(share *fairShare) (best *preemption) {
	isCheaper := func(victims []*lease) bool { return best == nil || l.compareVictimSets(victims, best.victims) < 0 }
	// The random map order doesn't affect the result, because compareVictimSets is a total order.
	for worker, load := range l.loadsByWorker {
		// Queued leases would take the freed slots, so wait until recallStalledLeases has taken them back.
		hasQueue := slices.ContainsFunc(load.leases, (*lease).isQueued)
		if hasQueue || !worker.IsReady() || load.reservation != nil && load.reservation.hasPreempted {
			continue
		}
		var candidates []*lease
		for _, lease := range load.leases {
			if l.isPreemptibleFor(lease, share) {
				candidates = append(candidates, lease)
			}
		}
		slices.SortFunc(candidates, l.compareVictims)
		if len(candidates) == 0 || !isCheaper(candidates[:1]) {
			continue
		}
		if p := l.planPreemptionOnWorker(worker, share, candidates); p != nil && isCheaper(p.victims) {
			best = p
		}
	}
	return best
}

// planPreemptionOnWorker returns a preemption for the share's first batch for which the candidates can make room on their
// worker, or nil.
func (l *Ledger) planPreemptionOnWorker(worker *workers.Worker, share *fairShare, candidates []*lease) *preemption {
	for _, q := range share.queues {
		if q.group.checkRequirements(worker).Kind != placement.OK {
			continue
		}
		for _, job := range q.items {
			for _, stage := range job.openStages {
				batch := l.peekNextBatch(stage)
				if batch == nil || !l.needsOnlyFreeSlots(batch, worker) || l.isPlanningFutile(stage, worker, candidates) {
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

// needsOnlyFreeSlots reports whether a batch could run on a worker if enough slots were free.
func (l *Ledger) needsOnlyFreeSlots(batch *batch, worker *workers.Worker) bool {
	switch l.checkPlacement(batch, worker).Kind {
	case placement.NoFreeSlot, placement.TooFewFreeSlots, placement.StreamsHoldMemory:
		return true
	case placement.NeedsIdleWorker:
		return l.now >= l.loadsByWorker[worker].wholeWorkerCooldownEndsAt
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
func (j *job) firstStepGroup() *workerGroup {
	return &workerGroup{needs: j.firstStepNeeds, maxMemoryBytes: needs.UsableMemory(math.MaxInt64, j.Settings.Limits)}
}

// chooseVictims returns the candidates that must end for a batch to start on their worker, or nil if they can't make
// room for it. Users lose leases only until they have fewer slots than the batch's user will have.
// Otherwise they would preempt the batch in turn.
func (l *Ledger) chooseVictims(batch *batch, worker *workers.Worker, candidates []*lease) (victims []*lease) {
	target := batch.stage.job.user.runningSlots + batch.slotsNeeded(worker)
	lostSlots := map[*user]int{}
	ends := map[*lease]bool{}
	hasCapacity := func() bool {
		return l.hasCapacityAlongside(batch, worker, func(lease *lease) bool { return !ends[lease] })
	}
	for _, lease := range candidates {
		u := lease.batch.stage.job.user
		wouldSwapPlaces := u.runningSlots == target && lease.slots > 1
		if u.runningSlots-lostSlots[u] >= target && !wouldSwapPlaces && !hasCapacity() {
			lostSlots[u] += lease.slots
			ends[lease] = true
			victims = append(victims, lease)
		}
	}
	if !hasCapacity() {
		return nil
	}

	// A victim with several slots may have made earlier ones unnecessary.
	for _, lease := range slices.Backward(victims) {
		ends[lease] = false
		if !hasCapacity() {
			ends[lease] = true
		}
	}
	return slices.DeleteFunc(victims, func(lease *lease) bool { return !ends[lease] })
}

// minTimeBeforePreemption returns the minimum time before a lease may be preempted. The lease must have run for that long,
// and another user must have waited for that long.
func (l *Ledger) minTimeBeforePreemption(lease *lease) time.Duration {
	if lease.batch.isAtMostOnce() || lease.batch.needsWholeWorker() {
		return costlyPreemptionWaitFactor * l.cfg.PreemptAfter
	}
	if lease.isDriver() {
		return driverPreemptionWaitFactor * l.cfg.PreemptAfter
	}
	return l.cfg.PreemptAfter
}

// isPreemptibleFor reports whether a lease may be preempted in favour of a waiting share. The lease's user must have at
// least two more slots than the waiting user. Otherwise the two users would only swap places.
func (l *Ledger) isPreemptibleFor(lease *lease, share *fairShare) bool {
	job := lease.batch.stage.job
	// Never preempt a commit, because that would leave the output half replaced.
	if !lease.hasSlot || lease.isSlotSharer() || lease.batch.stage.commitsOutput() {
		return false
	}
	outranked := job.user.runningSlots >= share.user.runningSlots+2 && job.Settings.Priority <= share.priority
	return outranked && l.now.Sub(max(lease.startedAt, share.waitingSince)) >= l.minTimeBeforePreemption(lease)
}

// compareVictims prefers leases that are cheap to preempt, then those of the user with the most slots, then the youngest.
func (l *Ledger) compareVictims(a, b *lease) int {
	return cmp.Or(cmp.Compare(l.minTimeBeforePreemption(a), l.minTimeBeforePreemption(b)), cmp.Compare(
		b.batch.stage.job.user.runningSlots, a.batch.stage.job.user.runningSlots,
	),
		cmp.Compare(b.fence.Term, a.fence.Term), cmp.Compare(b.fence.LeaseNumber, a.fence.LeaseNumber))
}

// compareVictimSets compares sorted sets by their costliest victims. Among equally cheap sets, it prefers the smaller.
func (l *Ledger) compareVictimSets(a, b []*lease) int {
	lastA, lastB := a[len(a)-1], b[len(b)-1]
	return cmp.Or(cmp.Compare(l.minTimeBeforePreemption(lastA), l.minTimeBeforePreemption(lastB)), cmp.Compare(len(a), len(b)), l.compareVictims(lastA, lastB))
}
