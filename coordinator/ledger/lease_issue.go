package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// This file turns a chosen batch and worker (see lease_grant.go) into a lease: it decides how many slots the lease
// receives, registers the lease, and emits the Grant order.
//
// Ordinary grants are not logged, because each would have to wait for a write. The log instead records a high-water
// mark for each stage, beyond which a new leader can be sure that nothing has been leased. A grant waits for the log
// only if it passes the durable mark, or if a new leader must know about it for another reason, such as a commit.

// grantBatch leases a batch to a worker that has credit. If the batch would only repeat a known plan, it is done at once
// instead, and the worker remains available.
func (l *Ledger) grantBatch(batch *batch, worker *workers.Worker) {
	if reused := l.tryReusePlan(batch, worker); reused {
		return
	}

	slots := l.slotsToGrant(batch, worker)
	worker.LeaseCredit--
	l.recordAvailableParallelism(batch.stage)
	l.issueLease(batch, worker, slots)
}

// slotsToGrant returns how many of the worker's slots the batch should receive.
func (l *Ledger) slotsToGrant(batch *batch, worker *workers.Worker) int {
	if batch.needsWholeWorker() {
		return max(worker.FreeSlots(), 1)
	}
	if !l.getsAllFreeSlots(batch) {
		return batch.stage.slotsForNextLease(worker)
	}
	slots := worker.FreeSlots()
	if user := batch.stage.job.user; user.slotQuota > 0 {
		slots = min(slots, user.slotQuota-user.leasedSlots)
	}
	return max(slots, 1)
}

// getsAllFreeSlots reports whether a batch should receive all of its worker's free slots. Batches with many slots are
// preempted first, so this is ruled out for a batch that has already been preempted. It is also ruled out for a batch
// that must not run twice, except in a local run, where no other user can preempt it.
func (l *Ledger) getsAllFreeSlots(batch *batch) bool {
	mayRiskPreemption := !batch.isAtMostOnce() || l.cfg.InProcessWorker
	return l.canUseMultipleSlots(batch) && !batch.wasPreempted && !batch.failure().NeedsAllSlots && mayRiskPreemption
}

// canUseMultipleSlots reports whether a batch would benefit from more than one slot. This applies to a large batch that
// covers its entire stage, since the stage has no other batches to occupy the remaining slots.
func (l *Ledger) canUseMultipleSlots(batch *batch) bool {
	// These batches make one call to user code at a time, so additional slots would be idle.
	if batch.stage.batchesCanEndEarly() {
		return false
	}
	return batch.coversWholeStageInput() && (batch.stage.readsShufflePartitions() || l.inputBytes(batch) >= l.cfg.MinMultiSlotStageBytes)
}

// issueLease creates a lease and emits its Grant order. For a lease that runs in another lease's slot, slots is 0.
// Every new lease is created here, whereas tryAdoptLease takes over the leases that a worker already holds.
func (l *Ledger) issueLease(batch *batch, worker *workers.Worker, slots int) {
	stage := batch.stage
	job := stage.job

	// While the circuit breaker is open, this lease is its trial.
	if !stage.breaker.isClosed() {
		stage.breaker.lastTrialRootBatchNumber = batch.rootBatchNumber()
		l.awaitTrial(stage, l.now)
	}

	// Until a job has a checkpoint of its own, it depends on the plan and the checkpoint of the job that it replaces.
	if job.Settings.ReplacedJob != 0 && job.LatestCheckpoint() == nil {
		stage.factsRequiredByLeases = l.state.FactCount
	}
	replacesDriver := batch.needsNewDriver()
	if replacesDriver {
		l.voidEarlierDrivers(stage)
	}
	if batch.isStreamDriver() {
		stage.driverGrantedUpTo = batch.to
	}
	if stage.readsJobInput {
		l.beginDelay(job)
	}
	l.lastLeaseNumber++
	fence := model.Fence{LogID: l.logID, Term: l.leaderTerm, LeaseNumber: l.lastLeaseNumber, RequiredFacts: stage.factsRequiredByLeases}

	gpus := l.chooseGPUs(stage, worker)
	lease := l.registerLease(batch, worker, fence, slots)
	lease.gpus = gpus
	lease.shufflePartner = l.chooseShufflePartner(stage, worker)
	l.reuseIdleProcess(lease)

	// A worker must not skip a failed invocation that another host will retry. It never skips that of a single item.
	invocations := stage.plan.GetInvocations()
	workerMightSkip := invocations != nil && !invocations.OfItems
	lease.retriesOnOtherHost = workerMightSkip && l.canRetryOnOtherHost(batch, worker)
	if !model.IsBisectOrDeadLetterLease(batch.kind) {
		stage.hostBlame.RecordLease(l.now, worker.Host)
	}

	msg := l.buildLeaseMessage(lease)
	requiredFacts := l.logGrantPrerequisites(lease)
	if replacesDriver {
		msg.ReplacesDriver = true
		requiredFacts = max(requiredFacts, fence.RequiredFacts)
	}
	l.emit(Grant{Worker: worker.ID, Session: worker.Session, Lease: msg, AfterDurableFacts: requiredFacts})
}

// logGrantPrerequisites logs what a new leader would have to know about the lease. It returns how many facts must
// be durable before the grant is sent. For most grants, they already are.
func (l *Ledger) logGrantPrerequisites(lease *lease) (requiredFacts uint64) {
	batch := lease.batch
	stage := batch.stage

	if stage.commitsOutput() { // a commit can't be undone
		requiredFacts = stage.factsRequiredByLeases
	}
	if batch.isAtMostOnce() {
		l.logAtMostOnceStart(lease)
		requiredFacts = l.state.FactCount
	}
	if batch.kind == model.KindProcess {
		l.raiseLeaseHighWater(batch)
		requiredFacts = max(requiredFacts, stage.factsRequiredToLease(batch.to), batch.durableFactsBeforeRetry)
	}
	return requiredFacts
}

// raiseLeaseHighWater keeps the stage's high-water mark ahead of the batch. The mark is raised as soon as a lease comes
// within half a step of it, so the new mark is usually durable before any grant needs it. For example, with a mark of
// 1,000 and a step of 200, a batch that ends at 950 raises the mark to 1,200.
func (l *Ledger) raiseLeaseHighWater(batch *batch) {
	stage := batch.stage
	highWater := stage.durable.LeaseHighWater
	step := stage.durable.LeaseHighWaterStep()
	if batch.to+step/2 <= highWater || highWater >= stage.durable.PositionCount {
		return
	}

	leasable := batch.inputRange()
	leasable.To = min(max(batch.to, highWater)+step, stage.durable.PositionCount)
	l.logFact(&facts.LeaseHighWaterSet{Range: leasable.Proto()})

	increase := leaseHighWaterIncrease{previousHighWater: highWater, factCount: l.state.FactCount}
	stage.leaseHighWaterIncreases = append(stage.leaseHighWaterIncreases, increase)
}

// leaseHighWaterIncrease describes a LeaseHighWaterSet fact that this leader has logged.
type leaseHighWaterIncrease struct {
	previousHighWater model.Position // the mark before this fact; later positions need the fact
	factCount         uint64         // the number of facts up to and including this one
}

// factsRequiredToLease returns how many facts must be durable before a lease may extend to the given position. If the
// lease were sent earlier and this leader crashed, the next leader would consider the range free and grant it again.
func (s *stage) factsRequiredToLease(to model.Position) uint64 {
	for _, increase := range slices.Backward(s.leaseHighWaterIncreases) {
		if to > increase.previousHighWater {
			return increase.factCount
		}
	}
	return 0
}
