package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/resources"
)

// The fair-share order (lease_fair_shares.go) and claims (worker_reservation.go) only distribute slots as they become
// free, so long batches could keep a job waiting indefinitely. Once a share, which is one user's jobs of one priority,
// has waited for Config.PreemptAfter, the ledger therefore ends leases of a much lower priority, or of users who have
// more slots:
//
//  1. choosePreemption collects the candidates on each worker: the leases that may be preempted for the share.
//  2. planPreemptionOnWorker finds a waiting batch that could run there, and chooseVictims selects the candidates that
//     must end to make room for it.
//  3. preemptForWaitingUsers ends the cheapest set of victims, and claims their slots for that batch.

// costlyPreemptionWaitFactor is the factor by which PreemptAfter is raised for a batch that is costly to preempt. Such
// a batch has no retries, or needs a whole worker.
const costlyPreemptionWaitFactor = 10

// preemptionPriorityGap is how much lower a lease's priority must be to be preempted for that reason alone. Most users
// can order their own jobs only by lowering a priority, and a small step must not cost an hour's work.
const preemptionPriorityGap = 100

// maxPreemptionsPerStep keeps a step short while an urgent job takes over a large fleet.
const maxPreemptionsPerStep = 16

// maxPreemptorsPerQueue limits the jobs at the front of a queue for which leases may be preempted. The jobs of a queue
// have the same needs, so if there is no room to be made for these, a search of the others would rarely find any.
const maxPreemptorsPerQueue = 16

// preemption is a set of leases on one worker whose slots would let a waiting batch start.
type preemption struct {
	batch   *batch
	victims []*lease // sorted by compareVictims; never empty
}

// preemptForWaitingUsers frees slots for the shares that have waited too long. Each such share gets room for one batch at
// a time, and must take it before more is freed. Its wait needs no timer, because this function runs on every step,
// and heartbeats cause steps.
func (l *Ledger) preemptForWaitingUsers() {
	isDue := func(share *fairShare) bool { return share.nextPreemptionAt <= l.now }
	for range maxPreemptionsPerStep {
		i := slices.IndexFunc(l.fairSharesWithQueuedJobs, isDue)
		if i < 0 {
			return
		}

		share := l.fairSharesWithQueuedJobs[i]
		chosen := l.choosePreemption(share)
		share.nextPreemptionAt = l.now.Add(l.cfg.PreemptAfter)
		if chosen == nil {
			// A job's waitBeforePlanning can make this attempt early, but counts only for priority. So try again as soon as
			// the share may also preempt for its fair share.
			if dueAt := share.waitingSince.Add(l.cfg.PreemptAfter); dueAt > l.now {
				share.nextPreemptionAt = dueAt
			}
			continue
		}

		// Claim the slots, because the worker may have no credit until the victims have stopped.
		worker := chosen.victims[0].worker
		load := l.loadsByWorker[worker]
		l.releaseClaim(load.findClaim(claimAwaitsRoom))
		if costliest := chosen.victims[len(chosen.victims)-1]; costliest.batch.needsWholeWorker() && !share.outranks(costliest) {
			l.releaseClaim(load.findClaim(claimIsTurn))
			turnEndsAt := l.now.Add(l.minTimeBeforePreemption(costliest))
			l.addClaim(&claim{kind: claimIsTurn, batch: chosen.batch, worker: worker, expiresAt: turnEndsAt})
		}
		isVictim := func(lease *lease) bool { return slices.Contains(chosen.victims, lease) }
		l.endMatchingLeases(worker, isVictim, func(lease *lease) { l.preemptLease(lease, share) })
		l.addClaim(&claim{kind: claimHasRoom, batch: chosen.batch, worker: worker, freedSlots: worker.FreeSlots(), followsPreemption: true})
		l.grantLeases()
	}
	l.scheduleTick(l.now.Add(time.Millisecond))
}

// preemptLease ends a lease whose slots go to a waiting share.
func (l *Ledger) preemptLease(lease *lease, winner *fairShare) {
	// Count the lease's time as wasted, unless it is an executor, whose results have already been used.
	if !lease.isStreamExecutor() {
		lease.batch.stage.job.unloggedSlotTime.Discarded += lease.slotTime(l.now.Sub(lease.startedAt))
	}
	// Keep the batch from taking the same slots back at once.
	lease.batch.wasPreempted = true
	reason := "another user has waited for its slot"
	if winner.outranks(lease) {
		reason = "a job with a much higher priority has waited for its slot"
	}
	l.endLease(lease, endPreempted, reason)
}

// choosePreemption returns the cheapest preemption that lets a batch of the share start, or nil.
func (l *Ledger) choosePreemption(share *fairShare) (best *preemption) {
	isCheaper := func(victims []*lease) bool {
		return best == nil || l.compareVictimSets(share, victims, best.victims) < 0
	}

	// The random map order doesn't affect the result, because compareVictimSets is a total order.
	for worker, load := range l.loadsByWorker {
		// Queued leases would take the freed slots, so wait until recallQueuedLeases has taken them back.
		hasQueue := slices.ContainsFunc(load.leases, (*lease).isQueued)
		hasFreedSlots := load.findClaim(claimHasRoom) != nil
		if hasQueue || hasFreedSlots || !worker.IsReady() {
			continue
		}

		var candidates []*lease
		for _, lease := range load.leases {
			if l.isPreemptibleFor(lease, share) {
				candidates = append(candidates, lease)
			}
		}
		slices.SortFunc(candidates, func(a, b *lease) int { return l.compareVictims(share, a, b) })

		// No set of victims here can be cheaper than the cheapest candidate alone.
		if len(candidates) == 0 || !isCheaper(candidates[:1]) {
			continue
		}
		if p := l.planPreemptionOnWorker(worker, share, candidates); p != nil && isCheaper(p.victims) {
			best = p
		}
	}
	return best
}

// planPreemptionOnWorker returns a preemption for the share's first batch for which the candidates can make room on
// their worker, or nil.
func (l *Ledger) planPreemptionOnWorker(worker *workers.Worker, share *fairShare, candidates []*lease) *preemption {
	for _, q := range share.queues {
		if q.group.checkRequirements(worker).Kind != placement.OK {
			continue
		}
		for _, job := range q.items[:min(q.Len(), maxPreemptorsPerQueue)] {
			l.visitCount++
			for _, stage := range job.openStages {
				batch := l.peekNextBatch(stage)
				if batch == nil || !l.needsOnlyFreeSlots(batch, worker) || l.isPreemptingToPlanFutile(stage, worker, candidates) {
					continue
				}
				if victims := l.chooseVictims(batch, worker, candidates); len(victims) > 0 {
					return &preemption{batch: batch, victims: victims}
				}
			}
			// The jobs behind it would find no room either, unless one of them has claimed the whole worker.
			if l.loadsByWorker[worker].wholeWorkerClaim() == nil && l.scopeOfRefusal(job, worker) != refusedJob {
				break
			}
		}
	}
	return nil
}

// needsOnlyFreeSlots reports whether a batch could run on a worker if enough of the leases there had ended.
func (l *Ledger) needsOnlyFreeSlots(batch *batch, worker *workers.Worker) bool {
	if l.checkStageLeasable(batch.stage).Kind != placement.OK {
		return false
	}
	switch l.checkPlacementIgnoringStage(batch, worker).Kind {
	case placement.NoFreeSlot, placement.TooFewFreeSlots, placement.StreamsHoldMemory, placement.NeedsIdleWorker,
		placement.GPUsInUse, placement.MemoryOverQuota:
		return true
	case placement.OK:
		return batch.stage.job.user.isAtQuota()
	}
	return false
}

// isPreemptingToPlanFutile reports whether preempting would only get a new job planned. Planning needs one slot, but
// the job's first step may need more than the candidates can free.
func (l *Ledger) isPreemptingToPlanFutile(waiting *stage, worker *workers.Worker, candidates []*lease) bool {
	job := waiting.job
	if waiting.plan != nil {
		return false
	}
	// The job has no plan yet, so use a stand-in for a batch of its first step.
	standIn := &batch{stage: &stage{job: job, group: job.firstStepWorkerGroup()}}
	return len(l.chooseVictims(standIn, worker, candidates)) == 0
}

// firstStepWorkerGroup returns a group without members that has the needs of the job's first step.
func (j *job) firstStepWorkerGroup() *workerGroup {
	return &workerGroup{needs: j.firstStepResourceNeeds, maxMemoryBytes: resources.UsableMemory(math.MaxInt64, j.Settings.Limits)}
}

// chooseVictims returns the candidates that must end for a batch to start on their worker, or nil if they can't make
// room for it.
func (l *Ledger) chooseVictims(batch *batch, worker *workers.Worker, candidates []*lease) (victims []*lease) {
	share := batch.stage.job.fairShare
	isVictim := map[*lease]bool{}
	quotaNeeded := 1 // see checkSlotsForDeclaredMemory
	if batch.stage.job.leaseCount > 0 {
		quotaNeeded = max(batch.stage.group.slotsForDeclaredMemory(worker), 1)
	}
	hasCapacity := func() bool {
		leasedSlots := share.user.leasedSlots
		for _, lease := range victims {
			if isVictim[lease] && lease.batch.stage.job.user == share.user {
				leasedSlots -= lease.slots
			}
		}
		isWithinQuota := share.user.slotQuota == 0 || leasedSlots+quotaNeeded <= share.user.slotQuota
		return isWithinQuota && l.batchFitsBesideLeases(batch, worker, func(lease *lease) bool { return !isVictim[lease] })
	}

	// Add victims until the batch fits. For a fair share, a user loses leases only until they have fewer slots than the
	// batch's user will have, because otherwise they would preempt the batch in turn. Only priority preempts for a GPU
	// or for room in the quota.
	winnerSlots := share.user.runningSlots + batch.slotsNeeded(worker)
	lacksMoreThanSlots := share.user.isAtQuota() || l.lacksGPUs(batch.stage, worker)
	lostSlots := map[*user]int{}
	for _, lease := range candidates {
		owner := lease.batch.stage.job.user
		canSpareSlots := owner.runningSlots-lostSlots[owner] >= winnerSlots
		wouldSwapPlaces := owner.runningSlots == winnerSlots && lease.slots > 1
		mayPreempt := share.outranks(lease) || canSpareSlots && !wouldSwapPlaces && !lacksMoreThanSlots
		if mayPreempt && !hasCapacity() {
			lostSlots[owner] += lease.slots
			isVictim[lease] = true
			victims = append(victims, lease)
		}
	}
	if !hasCapacity() {
		return nil
	}

	// A victim with several slots may have made earlier ones unnecessary, so try to spare each.
	for _, lease := range slices.Backward(victims) {
		isVictim[lease] = false
		if !hasCapacity() {
			isVictim[lease] = true
		}
	}
	return slices.DeleteFunc(victims, func(lease *lease) bool { return !isVictim[lease] })
}

// minTimeBeforePreemption returns the minimum time before a lease may be preempted for a fair share. The lease must have
// run for that long, and another user must have waited for that long.
func (l *Ledger) minTimeBeforePreemption(lease *lease) time.Duration {
	if lease.batch.isAtMostOnce() || lease.batch.needsWholeWorker() {
		return costlyPreemptionWaitFactor * l.cfg.PreemptAfter
	}
	if lease.isStreamDriver() {
		return driverPreemptionWaitFactor * l.cfg.PreemptAfter
	}
	return l.cfg.PreemptAfter
}

// outranks reports whether the share's priority alone lets it preempt a lease. It never does so for a job without
// retries, which the preemption could fail.
func (s *fairShare) outranks(lease *lease) bool {
	stage := lease.batch.stage
	return stage.job.Settings.Priority <= s.priority-preemptionPriorityGap && stage.configuredMaxAttempts() != 1
}

// isPreemptibleFor reports whether a lease may be preempted in favour of a share that has waited for PreemptAfter. For a
// fair share, the lease's user must have at least two more slots than the waiting user. Otherwise the two users would
// only swap places.
func (l *Ledger) isPreemptibleFor(lease *lease, share *fairShare) bool {
	job := lease.batch.stage.job
	// Never preempt a commit, because that would leave the output half replaced.
	if !lease.hasSlot || lease.batch.stage.commitsOutput() {
		return false
	}
	if lease.sharesSlot() { // ending it frees no slot
		return lease.gpus != 0 && share.outranks(lease)
	}
	exceedsShare := job.user.runningSlots >= share.user.runningSlots+2 && job.Settings.Priority <= share.priority
	isOldEnough := l.now.Sub(max(lease.startedAt, share.waitingSince)) >= l.minTimeBeforePreemption(lease)
	return share.outranks(lease) || exceedsShare && isOldEnough
}

// compareVictimCosts prefers the leases that a share outranks, from the lowest priority up, and then those that are cheap
// to preempt.
func (l *Ledger) compareVictimCosts(share *fairShare, a, b *lease) int {
	rank := func(lease *lease) int32 {
		if share.outranks(lease) {
			return lease.batch.stage.job.Settings.Priority
		}
		return share.priority
	}
	return cmp.Or(cmp.Compare(rank(a), rank(b)), cmp.Compare(l.minTimeBeforePreemption(a), l.minTimeBeforePreemption(b)))
}

// compareVictims prefers the cheaper lease, then for a fair share that of the user with more slots, then the younger.
func (l *Ledger) compareVictims(share *fairShare, a, b *lease) int {
	bySlots := 0
	if !share.outranks(a) {
		bySlots = cmp.Compare(b.batch.stage.job.user.runningSlots, a.batch.stage.job.user.runningSlots)
	}
	return cmp.Or(
		l.compareVictimCosts(share, a, b),
		bySlots,
		cmp.Compare(b.fence.Term, a.fence.Term),
		cmp.Compare(b.fence.LeaseNumber, a.fence.LeaseNumber),
	)
}

// compareVictimSets compares sorted sets by their costliest victims. Among equally cheap sets, it prefers the smaller.
func (l *Ledger) compareVictimSets(share *fairShare, a, b []*lease) int {
	costliestA, costliestB := a[len(a)-1], b[len(b)-1]
	return cmp.Or(
		l.compareVictimCosts(share, costliestA, costliestB),
		cmp.Compare(len(a), len(b)),
		l.compareVictims(share, costliestA, costliestB),
	)
}
