package ledger

import (
	"math"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A claim keeps a worker's slots for a job that can't use them yet.
//
// Slots become free one at a time, so a batch that needs several slots, GPUs or a whole worker would lose each of them
// to a smaller batch. So when a worker is offered to a job whose batch doesn't fit yet, the job claims the worker, which
// bars the jobs that come after it in fair-share order. If another worker has room first, the batch runs there instead.
//
// A claim is stalled while leases that have run for PreemptAfter leave no room for its batch. Because these may run for
// hours, other jobs may then use the free slots, and the stage may claim another worker. The jobs of the long leases
// stay barred, or one job with overlapping long leases would keep the worker forever.
//
// If slots were freed for one particular job, by a preemption or at a checkpoint of its stream, its claim has room from
// the start, and waits only until the worker has credit again. After a batch that needs a whole worker was preempted, a
// further claim keeps that batch from taking the worker back at once.
//
// Two similar rules are not claims, because they keep no job off a free slot in favour of another. A time slice
// (worker_idle_processes.go) only changes which job receives the slot, and the wait for a warm worker
// (worker_warm_wait.go) holds back the waiting job itself.

// claim is a job's claim on a worker.
type claim struct {
	kind   claimKind
	batch  *batch // may be a placeholder for its stage's next batch
	worker *workers.Worker

	// For claimAwaitsRoom: isStalled is the state when the worker was last offered leases. stalledBy lists every job that
	// has ever stalled the claim, or two jobs could take turns forever.
	isStalled bool
	stalledBy []*job
	// For claimHasRoom: how many slots were freed, and whether leases were preempted for that.
	freedSlots        int
	followsPreemption bool
	// For claimIsTurn: the end of the turn.
	expiresAt model.Time
}

type claimKind uint8

const (
	// claimAwaitsRoom bars other batches until the worker has room for the batch. A worker has at most one.
	claimAwaitsRoom claimKind = iota
	// claimHasRoom gives the job the worker's next lease, even out of turn.
	claimHasRoom
	// claimIsTurn follows the preemption of a batch that needs a whole worker. It bars other users' such batches while
	// the job's share has work.
	claimIsTurn
)

func (c *claim) job() *job { return c.batch.stage.job }

// findClaim returns the worker's oldest claim of a kind, or nil.
func (load *workerLoad) findClaim(kind claimKind) *claim {
	for _, c := range load.claims {
		if c.kind == kind {
			return c
		}
	}
	return nil
}

// wholeWorkerClaim returns the claim of a batch that waits for all of the worker, or nil.
func (load *workerLoad) wholeWorkerClaim() *claim {
	if c := load.findClaim(claimAwaitsRoom); c != nil && c.batch.needsWholeWorker() {
		return c
	}
	return nil
}

func (l *Ledger) addClaim(c *claim) {
	load := l.loadsByWorker[c.worker]
	load.claims = append(load.claims, c)
	if stage := c.batch.stage; c.kind == claimAwaitsRoom {
		stage.waitingClaims = append(stage.waitingClaims, c)
	}
}

// releaseClaim ends a claim, which may be nil.
func (l *Ledger) releaseClaim(c *claim) {
	if c == nil {
		return
	}
	load := l.loadsByWorker[c.worker]
	load.claims = removeElement(load.claims, c)
	if stage := c.batch.stage; c.kind == claimAwaitsRoom {
		stage.waitingClaims = removeElement(stage.waitingClaims, c)
		l.needsOfferToAllWorkers = true
	}
}

// claimForNextBatch claims a worker for a stage's next batch, if that lacks only GPUs or further slots to run there.
func (l *Ledger) claimForNextBatch(stage *stage, worker *workers.Worker) {
	batch := l.peekNextBatch(stage)
	if batch == nil || batch.slotsNeeded(worker) == 1 && stage.needs.GPUs == 0 {
		return
	}
	if lacks := l.checkPlacement(batch, worker).Kind; lacks == placement.TooFewFreeSlots || lacks == placement.GPUsInUse {
		l.claimWorker(batch, worker)
	}
}

// claimWorker claims a worker for a batch, unless the worker's current claim takes precedence or the stage already has
// its maximum of claims.
func (l *Ledger) claimWorker(batch *batch, worker *workers.Worker) {
	c := &claim{batch: batch, worker: worker}
	l.updateClaimStall(c)

	current := l.loadsByWorker[worker].findClaim(claimAwaitsRoom)
	if current != nil && !l.claimReplaces(c, current) {
		return
	}
	if c.hasCapacityInStage() && l.isClaimUseful(c) {
		l.releaseClaim(current)
		l.addClaim(c)
	}
}

// claimReplaces reports whether a new claim, whose batch the worker's current claim doesn't bar, takes that claim's place.
func (l *Ledger) claimReplaces(c, current *claim) bool {
	if !current.isStalled {
		return !c.isStalled && l.isServedBefore(c.job(), current.job())
	}
	// A running job must not replace a stalled claim, which may be all that keeps it from starving the claim's batch.
	return c.job().Settings.Priority > current.job().Settings.Priority || !c.isStalled && c.job().leaseCount == 0
}

// hasCapacityInStage reports whether a stage may have a claim beside its older ones. Every claim keeps slots idle, so a
// stage may have one for each of its leases, but at least one. In addition, it may have one stalled claim, and
// one claim of either sort for a whole worker.
func (c *claim) hasCapacityInStage() bool {
	stage := c.batch.stage
	older := 0
	for _, other := range stage.waitingClaims {
		if other == c {
			break
		}
		if other.isStalled == c.isStalled && other.batch.needsWholeWorker() == c.batch.needsWholeWorker() {
			older++
		}
	}
	mayHaveSeveral := !c.isStalled && !c.batch.needsWholeWorker()
	return older == 0 || mayHaveSeveral && older < min(stage.leaseCount, stage.maxAdditionalLeases())
}

// maxAdditionalLeases returns an upper bound on the leases that a stage could receive now.
func (s *stage) maxAdditionalLeases() int {
	batches := len(s.readyBatches) + int(min(s.freePositions.PositionCount, math.MaxInt32))
	if limit := s.concurrencyLimit(); limit > 0 {
		return min(batches, limit-s.concurrencyLimitedLeaseCount())
	}
	return batches
}

// isOffered reports whether a stage is open, and has a batch to lease.
func (s *stage) isOffered() bool {
	return s.job.queue != nil && s.isSchedulable && slices.Contains(s.job.openStages, s)
}

// releaseSurplusClaims releases the claims that a stage may no longer have, the newest first.
func (l *Ledger) releaseSurplusClaims(stage *stage) {
	for i := len(stage.waitingClaims) - 1; i >= 0; i-- {
		// Checking a placement is costly, so the older claims wait until their workers are offered leases.
		c, isNewest := stage.waitingClaims[i], i == len(stage.waitingClaims)-1
		if !c.hasCapacityInStage() || isNewest && !l.isClaimUseful(c) {
			l.releaseClaim(c)
		}
	}
}

// reviewClaims releases those of a worker's claims that have expired or become useless.
func (l *Ledger) reviewClaims(load *workerLoad) {
	if c := load.findClaim(claimIsTurn); c != nil && l.now >= c.expiresAt {
		l.releaseClaim(c)
	}
	if c := load.findClaim(claimAwaitsRoom); c != nil {
		wasStalled := c.isStalled
		l.updateClaimStall(c)
		if !l.isClaimUseful(c) {
			l.releaseClaim(c)
		} else if c.isStalled != wasStalled {
			l.releaseSurplusClaims(c.batch.stage)
		}
	}
}

// isClaimUseful reports whether a claim's batch still waits, and could start once other batches have ended.
func (l *Ledger) isClaimUseful(c *claim) bool {
	batch := c.batch
	if !batch.stage.isOffered() || !c.worker.IsReady() || c.job().queue.group.checkRequirements(c.worker).Kind != placement.OK {
		return false
	}

	if !batch.needsWholeWorker() { // any batch of the stage can use the room
		batch = l.peekNextBatch(batch.stage)
	} else if batch.phase != batchReady || !l.inLeasableRange(batch) {
		return false
	}
	if batch == nil {
		return false
	}

	switch l.checkPlacement(batch, c.worker).Kind {
	case placement.OK, placement.NeedsIdleWorker:
		return true
	case placement.NoFreeSlot, placement.TooFewFreeSlots, placement.GPUsInUse:
		// If the stage's own leases are in the way, the batch can take their place without a claim.
		stays := func(lease *lease) bool { return lease.isStreamDriver() || lease.batch.stage == batch.stage }
		return l.batchFitsBesideLeases(batch, c.worker, stays)
	}
	return false
}

// updateClaimStall records which jobs stall a claim now. A stream's driver always counts, because each of its leases
// inherits the slot of the last.
func (l *Ledger) updateClaimStall(c *claim) {
	stays := func(lease *lease) bool {
		if c.batch.needsCrashIsolation() && lease.batch.stage.isUnbounded() {
			return false // see evictStreamsForIsolation
		}
		return lease.isStreamDriver() || lease.hasSlot && l.now.Sub(lease.startedAt) >= l.cfg.PreemptAfter
	}
	c.isStalled = !l.batchFitsBesideLeases(c.batch, c.worker, stays)

	for _, lease := range l.loadsByWorker[c.worker].leases {
		if job := lease.batch.stage.job; c.isStalled && stays(lease) && !slices.Contains(c.stalledBy, job) {
			c.stalledBy = append(c.stalledBy, job)
		}
	}
}

// isUsableBy reports whether a batch may use a claim: it is the waiting batch, or a similar one of the same stage.
func (c *claim) isUsableBy(batch *batch) bool {
	return batch.stage == c.batch.stage && (batch.needsWholeWorker() || !c.batch.needsWholeWorker())
}

// isClaimedForOtherBatch reports whether a claim bars a batch from a worker.
func (l *Ledger) isClaimedForOtherBatch(worker *workers.Worker, batch *batch) bool {
	load := l.loadsByWorker[worker]
	return load != nil && slices.ContainsFunc(load.claims, func(c *claim) bool { return l.claimBarsBatch(c, batch) })
}

// claimBarsBatch reports whether a claim keeps a batch off its worker. It never does so if the batch's job has a higher
// priority.
func (l *Ledger) claimBarsBatch(c *claim, batch *batch) bool {
	job, claimant := batch.stage.job, c.job()
	switch {
	case c.kind == claimHasRoom, job.Settings.Priority > claimant.Settings.Priority:
		return false
	case c.kind == claimIsTurn:
		suitsWorker := func(q *jobQueue) bool { return q.group.checkRequirements(c.worker).Kind == placement.OK }
		hasWork := !claimant.user.isAtQuota() && slices.ContainsFunc(claimant.fairShare.queues, suitsWorker)
		return batch.needsWholeWorker() && job.user != claimant.user && hasWork
	case c.isUsableBy(batch), c.isStalled && !slices.Contains(c.stalledBy, job):
		return false
	case c.batch.needsWholeWorker():
		return true
	case l.hasTimeSliceAgainst(batch.stage, c.batch.stage, c.worker):
		return false
	}

	// Another user comes first only after having had clearly fewer slots than the claimant for a while. The slots of the
	// moment would not do, because whoever loses slots while the worker is emptied would take them back.
	comesFirst := l.isServedBefore(job, claimant)
	if job.user != claimant.user && job.Settings.Priority == claimant.Settings.Priority {
		comesFirst = job.user.averageSlotsAt(l.now)+1 < claimant.user.averageSlotsAt(l.now)
	}
	if comesFirst {
		return false
	}
	// Keep no slots free while the waiting batch still lacks its GPUs.
	return batch.stage.needs.GPUs > 0 || !l.lacksGPUs(c.batch.stage, c.worker)
}

// claimFreedSlots claims an ended lease's slots for its job.
func (l *Ledger) claimFreedSlots(ended *lease) {
	l.addClaim(&claim{kind: claimHasRoom, batch: ended.batch, worker: ended.worker, freedSlots: ended.slots})
}

// tryGrantFreedSlots uses up the worker's claims that have room until one leads to a grant, and reports whether one did.
// The worker must have credit.
func (l *Ledger) tryGrantFreedSlots(load *workerLoad) bool {
	for c := load.findClaim(claimHasRoom); c != nil; c = load.findClaim(claimHasRoom) {
		l.releaseClaim(c)
		if granted := l.tryGrantDriver(c); !granted {
			if !c.batch.stage.isOffered() {
				continue
			}
			batch, result := l.offerWorkerToStage(c.batch.stage, c.worker)
			if result != offerAccepted {
				continue
			}
			l.grantBatch(batch, c.worker)
		}

		if c.followsPreemption {
			c.job().fairShare.nextPreemptionAt = l.now // for its next batch
		}
		return true
	}
	return false
}
