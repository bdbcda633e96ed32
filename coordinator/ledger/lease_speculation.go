package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// These constants set the interval between searches for stragglers, which ranges from minSpeculationInterval to maxSpeculationInterval.
// Each active lease adds speculationIntervalPerLease to the interval, so that searching takes a bounded fraction of the time.
const minSpeculationInterval, maxSpeculationInterval, speculationIntervalPerLease = 50 * time.Millisecond, time.Second, 100 * time.Microsecond

// speculationInterval returns the time until the next search for stragglers. It grows with the age of the
// youngest lease.
func (l *Ledger) speculationInterval() time.Duration {
	return min(max(minSpeculationInterval, l.now.Sub(l.lastGrantAt)/8, time.Duration(len(l.leasesByFence))*speculationIntervalPerLease), maxSpeculationInterval)
}

// speculateOnStragglers reruns the ranges of stragglers on free slots. The first result wins (speculative execution: M. Zaharia et
// al., Improving MapReduce Performance in Heterogeneous Environments, OSDI 2008).
func (l *Ledger) speculateOnStragglers() {
	if l.cfg.SpeculationFactor == 0 || l.now < l.nextSpeculationAt || len(l.leasesByFence) == 0 {
		return
	}
	l.nextSpeculationAt = l.now.Add(l.speculationInterval())
	l.scheduleTick(l.nextSpeculationAt)
	stages := l.speculatingStages()
	slots := 0
	for worker := range l.loadsByWorker {
		slots += worker.Slots
	}
	for _, availability := range []workers.Availability{workers.Idle, workers.HasFreeSlot, workers.IdleWithGPU, workers.HasFreeSlotWithGPU} {
		for worker := range l.fleet.WithAvailability(availability) {
			batch := l.chooseStraggler(worker, stages, slots)
			if batch == nil {
				// Stop searching: if this worker finds no straggler, the other workers probably won't either.
				break
			}
			l.startSpeculativeAttempt(batch, worker)
			l.fleet.MoveToBack(worker)
		}
	}
	if !l.hasJustResumed() {
		for _, stage := range stages {
			l.cancelStalledDuplicates(stage)
			l.rebalanceIfCostly(stage)
		}
	}
	l.grantLeases()
}

// allowsSpeculation reports whether the stage's batches may get speculative attempts, so that a batch runs twice at the
// same time. If the stage runs the user's code, which may have side effects, the user must have allowed this.
func (s *stage) allowsSpeculation() bool {
	if setting := s.job.Settings.Speculate; setting != nil {
		return *setting
	}
	return !s.runsUserCode()
}

// speculatingStages returns the stages that have leases and allow speculation, sorted by job and stage.
func (l *Ledger) speculatingStages() (stages []*stage) {
	found := map[*stage]bool{}
	for _, lease := range l.leasesByFence {
		if stage := lease.batch.stage; !found[stage] && stage.allowsSpeculation() {
			found[stage] = true
			stages = append(stages, stage)
		}
	}
	slices.SortFunc(stages, func(a, b *stage) int { return cmp.Or(cmp.Compare(a.job.ID, b.job.ID), cmp.Compare(a.index, b.index)) })
	return stages
}

// cancelStalledDuplicates cancels the original attempt of a straggler whose range is being rerun in parts. It does so if
// that attempt makes no progress and its slot is needed. The slot is needed if no slot is free, or if a batch
// waits for that whole worker.
func (l *Ledger) cancelStalledDuplicates(stage *stage) {
	for _, lease := range slices.Clone(stage.duplicateLeases) {
		needed := l.fleet.FreeSlots == 0 || l.loadsByWorker[lease.worker].isBeingEmptied()
		if needed && l.now.Sub(lease.lastProgressAt) > 2*l.cfg.NoProgressTimeout {
			l.endLease(lease, endSuperseded, "the batch was split, and its parts need the slot")
		}
	}
}

// startSpeculativeAttempt starts a speculative attempt at a running batch. The original lease continues, but the batch's range
// becomes free and is cut again. The given worker gets the first part.
func (l *Ledger) startSpeculativeAttempt(batch *batch, worker *workers.Worker) {
	stage := batch.stage
	// Mark the range so that it is not speculated on twice. An oversized batch is exempt, because its parts may straggle
	// too.
	if !l.isBatchOversized(batch, worker, batch.estimateExcludingLink(worker)) {
		stage.speculatedRanges.Add(batch.from, batch.to)
	}
	l.convertLeaseToDuplicate(batch)
	batch.setPhase(batchDropped)
	stage.freePositions.Add(batch.from, batch.to)
	next := l.batchSizedForWorker(stage, worker, batch.from, batch.to)
	l.grantBatch(l.addBatch(stage, next.from, next.to), worker)
	l.needsFleetPass = true
	l.requeueJob(stage.job)
}

// convertLeaseToDuplicate separates a running lease from its batch, and turns the lease into a duplicate. The lease's outcome
// still counts if it is the first to arrive for the range.
func (l *Ledger) convertLeaseToDuplicate(batch *batch) {
	batch.lease.isDuplicate = true
	batch.lease.recordLostCalls()
	batch.stage.duplicateLeases = append(batch.stage.duplicateLeases, batch.lease)
	batch.setPhase(batchUndecided)
}

// timeWithoutProgress returns how long a lease has made no progress, or 0 if the lease has not started.
func (l *Ledger) timeWithoutProgress(lease *lease) time.Duration {
	if !lease.isStartConfirmed {
		return 0
	}
	return l.now.Sub(lease.lastProgressAt)
}

// chooseStraggler returns the running batch for which a speculative attempt on a worker would save the most time. It returns nil
// if no batch is worth it, or if there are already too many duplicate leases.
func (l *Ledger) chooseStraggler(worker *workers.Worker, stages []*stage, fleetSlots int) (best *batch) {
	duplicateCount := 0
	maxSaved := time.Duration(0)
	for _, stage := range stages {
		if stage.role == roleMerge || stage.isAtMostOnce() {
			continue
		}
		duplicateCount += len(stage.duplicateLeases)
		for i := range stage.batches.List {
			batch := stage.batches.List[i].Value
			if saved := l.timeSavedBySpeculation(batch, worker); saved > maxSaved {
				best = batch
				maxSaved = saved
			}
		}
	}
	if duplicateCount >= max(1, fleetSlots/speculativeSlotsDivisor) {
		return nil
	}
	return best
}

// speculativeSlotsDivisor limits speculative execution to half of the slots.
const speculativeSlotsDivisor = 2

// maySpeculate reports whether a batch is running and may get a speculative attempt.
func (b *batch) maySpeculate() bool {
	switch stage := b.stage; {
	case b.phase != batchLeased || b.lease.isQueued():
		return false
	// A stream is never run speculatively: it is slow only because it waits for input.
	case stage.isUnbounded():
		return false
	// A sender is never run speculatively, because two senders would keep locking each other out of the sink.
	case stage.role == roleSendToSink:
		return false
	// A batch that has failed or crashed before is probably slow because of its data, so another worker wouldn't
	// help.
	case b.firstFailedAt > 0 || b.needsIsolation:
		return false
	}
	return !b.stage.speculatedRanges.Overlaps(b.from, b.to)
}

// timeSavedBySpeculation returns how much sooner a running batch would finish if the given worker ran it from the start. It returns
// 0 if the gain is too small.
func (l *Ledger) timeSavedBySpeculation(batch *batch, worker *workers.Worker) time.Duration {
	lease := batch.lease
	if !batch.maySpeculate() || lease.worker == worker {
		return 0
	}
	if age := lease.ageExcludingLinkWait(l.now); batch.kind == model.KindPlan && age > l.cfg.NoProgressTimeout && l.checkPlacement(batch, worker).Kind == placement.OK {
		// Planning has no expected duration, so use the lease's age as the gain.
		return age
	}
	if batch.kind != model.KindProcess {
		return 0
	}
	left := l.estimatedRemainingTime(lease)
	fromStart := batch.estimateExcludingLink(worker)
	// There is no estimate for the batch, so compare the two workers by their relative speeds.
	if fromStart == 0 {
		left = lease.ageExcludingLinkWait(l.now)
		fromStart = time.Duration(float64(left) * max(lease.worker.RelativeSpeed, 0.01) / worker.RelativeSpeed)
	}
	if l.isBatchOversized(batch, worker, fromStart) {
		// The batch would be cut into parts, one for each free slot.
		fromStart /= time.Duration(1 + l.fleet.FreeSlots)
	}
	// Add the link time, because a new attempt would have to fetch the input again.
	fromStart += batch.estimatedDuration(worker) - batch.estimateExcludingLink(worker)
	if left < minSpeculationInterval || float64(left) < l.cfg.SpeculationFactor*float64(fromStart) || l.checkPlacement(batch, worker).Kind != placement.OK {
		return 0
	}
	return left - fromStart
}

// isBatchOversized reports whether a batch is oversized: with the speed that is known by now, its range would be cut into
// several batches.
func (l *Ledger) isBatchOversized(batch *batch, worker *workers.Worker, duration time.Duration) bool {
	if duration < 2*l.cfg.BatchSizing.TargetDuration || !batch.processesRecords() || !batch.stage.canCutAtAnyRecord() {
		return false
	}
	end := l.nextBatchEnd(batch.stage, batch.from, batch.to, l.sizingRequestForWorker(batch.stage, worker))
	return end-batch.from < (batch.to-batch.from)/2
}

// estimatedRemainingTime estimates a lease's remaining time, excluding link time. It makes one estimate from the lease's
// progress and one from the stage's pace, and takes the longer, because programs read ahead. A lease that is
// overdue or makes no progress is expected to take as long again as it has already run.
func (l *Ledger) estimatedRemainingTime(lease *lease) time.Duration {
	age := lease.ageExcludingLinkWait(l.now)
	expected := lease.batch.estimateExcludingLink(lease.worker)
	if size := l.inputBytes(lease.batch); lease.lastProgress.GetBytes() > 0 && lease.lastProgress.GetBytes() < size {
		whole := time.Duration(float64(lease.ageAtLastProgress) * float64(size) / float64(lease.lastProgress.GetBytes()))
		return max(whole-age, expected-age, age-lease.ageAtLastProgress-2*lease.worker.HeartbeatInterval)
	}
	if expected > age {
		return expected - age
	}
	return age
}
