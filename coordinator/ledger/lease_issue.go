package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// grantBatch leases a batch to a worker that has credit.
func (l *Ledger) grantBatch(batch *batch, worker *workers.Worker) {
	stage := batch.stage
	slots := batch.stage.slotsForNextLease(worker)
	if batch.needsWholeWorker() || l.getsAllFreeSlots(batch) {
		slots = worker.FreeSlots()
		if u := stage.job.user; u.slotQuota > 0 && !batch.needsWholeWorker() {
			slots = min(slots, u.slotQuota-u.leasedSlots)
		}
		slots = max(slots, 1)
	}
	worker.LeaseCredit--
	l.recordAvailableParallelism(stage)
	l.issueLease(batch, worker, slots)
}

// getsAllFreeSlots reports whether a batch that can use several slots gets all free slots of its worker. A batch
// with many slots is the first to be preempted. So a batch gets only one slot if it was preempted before. The same
// applies if the batch can't be rerun and other users may need the slots.
func (l *Ledger) getsAllFreeSlots(batch *batch) bool {
	mayRiskPreemption := !batch.isAtMostOnce() || l.cfg.InProcessWorker
	return l.canUseMultipleSlots(batch) && batch.slotPolicy == slotPolicyDefault && mayRiskPreemption
}

// canUseMultipleSlots reports whether a batch should use several slots, because it covers its whole stage and is large enough.
func (l *Ledger) canUseMultipleSlots(batch *batch) bool {
	// Such a batch makes one call at a time, so it can't use more slots.
	if batch.stage.batchesCanEndEarly() {
		return false
	}
	return batch.coversStage() && (batch.stage.isPartitioned() || l.inputBytes(batch) >= l.cfg.LargeStageBytes)
}

// issueLease leases a batch with the given number of slots. The number is 0 for a slot sharer, which shares another
// lease's slot. All new leases are created here. Leases that a worker already has are taken over by adopt.
func (l *Ledger) issueLease(batch *batch, worker *workers.Worker, slots int) {
	l.lastLeaseNumber++
	stage := batch.stage
	if stage.breaker.nextTrialAt > 0 {
		stage.breaker.trialStartedAt = l.now
		stage.breaker.trialRootBatch = batch.rootBatchNumber()
		l.setJobTimer(stage.job, l.now.Add(l.cfg.NoProgressTimeout), l.recheckJob)
	}
	if job := stage.job; job.Settings.ReplacedJob != 0 && job.LatestCheckpoint() == nil {
		// The lease depends on the plan or the latest checkpoint of the replaced job, so include all facts so far
		// in its required facts.
		stage.requiredFacts = l.state.FactCount
	}
	gpus := l.chooseGPUs(stage, worker)
	lease := l.registerLease(batch, worker, model.Fence{LogID: l.logID, Term: l.term, LeaseNumber: l.lastLeaseNumber, RequiredFacts: stage.requiredFacts}, slots)
	lease.gpus = gpus
	lease.shufflePartner = l.chooseShufflePartner(stage, worker)
	l.reuseIdleProcess(lease)
	// An item's failed invocation is never skipped anyway.
	invocations := stage.plan.GetInvocations()
	batch.retriesOnOtherHost = invocations != nil && !invocations.OfItems && l.canRetryOnOtherHost(batch, worker)
	if !model.IsBadRecordSearch(batch.kind) {
		stage.hostBlame.RecordLease(l.now, worker.Host)
	}
	grant := Grant{Worker: worker.ID, Session: worker.Session, Lease: l.buildLeaseMessage(lease)}
	// A commit changes the output and can't be undone, so its grant must wait for the log.
	if stage.commitsOutput() {
		grant.AfterDurableFacts = stage.requiredFacts
	}
	if batch.isAtMostOnce() {
		l.logAtMostOnceStart(lease)
		grant.AfterDurableFacts = l.state.FactCount
	}
	if batch.kind == model.KindProcess {
		l.raiseLeaseHighWater(batch)
		grant.AfterDurableFacts = max(grant.AfterDurableFacts, stage.factsRequiredToLease(batch.to), batch.factsRequiredToRetry)
	}
	l.emit(grant)
}

// raiseLeaseHighWater logs a HandedOut fact, which raises the position up to which the stage may be leased. The position rises
// in fixed steps. The fact is logged when the leases come within half a step of the current limit. So the fact is
// usually durable before a grant needs it.
func (l *Ledger) raiseLeaseHighWater(batch *batch) {
	stage := batch.stage
	highWater := stage.durable.LeaseHighWater
	step := stage.durable.LeaseHighWaterStep()
	if batch.to+step/2 <= highWater || highWater >= stage.durable.PositionCount {
		return
	}
	r := batch.inputRange()
	r.To = min(max(batch.to, highWater)+step, stage.durable.PositionCount)
	l.logFact(&facts.LeaseHighWaterSet{Range: r.Proto()})
	stage.highWaterIncreases = append(stage.highWaterIncreases, highWaterIncrease{previousHighWater: highWater, factCount: l.state.FactCount})
}

// highWaterIncrease remembers a HandedOut fact that this leader has logged. Such a fact raises the position up to which a
// stage may be leased.
type highWaterIncrease struct {
	previousHighWater model.Position // the limit before this fact; later positions need the fact
	factCount         uint64         // the number of facts up to and including this one
}

// factsRequiredToLease returns how many facts must be durable before a lease may extend to the given position. If the lease
// were sent earlier, the next leader might not know that the position was handed out, and would grant the range
// again.
func (s *stage) factsRequiredToLease(to model.Position) uint64 {
	for _, increase := range slices.Backward(s.highWaterIncreases) {
		if to > increase.previousHighWater {
			return increase.factCount
		}
	}
	return 0
}
