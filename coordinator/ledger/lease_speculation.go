package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A straggler is a running batch that would finish much sooner if another worker started it afresh. When slots are
// free, the ledger reruns the ranges of stragglers on them, and the first result wins. This is speculative execution,
// as in M. Zaharia et al., Improving MapReduce Performance in Heterogeneous Environments, OSDI 2008.
//
// speculateOnStragglers searches periodically. rerunStragglers offers each, the largest gain first,
// to the fastest free worker that suits it. startSpeculativeAttempt then frees the batch's range so that it is cut and
// leased again. The original lease keeps running as a speculated lease, which no longer owns its batch, but whose
// outcome can still win.

const (
	// minSpeculationInterval and maxSpeculationInterval bound the time between searches for stragglers.
	minSpeculationInterval = 50 * time.Millisecond
	maxSpeculationInterval = time.Second
	// speculationIntervalPerLease scales the interval with the number of leases, or of workers if that is larger, so
	// that searching takes a bounded fraction of the time.
	speculationIntervalPerLease = 100 * time.Microsecond
	// speculationIntervalAgeDivisor scales the interval with the age of the youngest lease.
	speculationIntervalAgeDivisor = 8
)

// speculateOnStragglers reruns the ranges of stragglers on free slots, if a search is due.
func (l *Ledger) speculateOnStragglers() {
	if l.cfg.SpeculationFactor == 0 || l.now < l.nextSpeculationAt || len(l.leasesByFence) == 0 {
		return
	}
	l.nextSpeculationAt = l.now.Add(l.speculationInterval())
	l.scheduleTick(l.nextSpeculationAt)

	stages := l.speculatingStages()
	l.rerunStragglers(stages)
	for _, stage := range stages {
		l.cancelStalledStragglers(stage)
		l.splitSlowBatchesOverIdleSlots(stage)
	}
	l.grantLeases()
}

// speculationInterval returns the time until the next search for stragglers.
func (l *Ledger) speculationInterval() time.Duration {
	byAge := l.now.Sub(l.lastGrantAt) / speculationIntervalAgeDivisor
	byLeaseCount := time.Duration(max(len(l.leasesByFence), len(l.loadsByWorker))) * speculationIntervalPerLease
	return min(max(minSpeculationInterval, byAge, byLeaseCount), maxSpeculationInterval)
}

// allowsSpeculation reports whether the stage's batches may get speculative attempts, so that a batch runs twice at the
// same time. If the stage runs the user's code, which may have side effects, the user must have allowed this.
func (s *stage) allowsSpeculation() bool {
	if setting := s.job.Settings.Speculate; setting != nil {
		return *setting
	}
	return !s.runsUserCode()
}

// lacksWorkerForSpeculation reports whether the user has asked for speculation, but only one worker can run the stage.
// That request has no effect, because a speculative attempt never runs on the worker of the original attempt.
func (l *Ledger) lacksWorkerForSpeculation(stage *stage) bool {
	if !stage.job.Settings.GetSpeculate() || !stage.runsPlanSteps() || stage.plansOrCommits() || stage.isUnbounded() {
		return false
	}

	eligible := 0
	for _, worker := range stage.group.members {
		if worker.IsReady() && l.checkEligibility(&batch{stage: stage}, worker).Kind == placement.OK {
			eligible++
		}
		if eligible > 1 {
			break
		}
	}
	return eligible == 1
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

// cancelStalledStragglers cancels the original attempt of a straggler whose range is being rerun in parts. It does so
// if that attempt makes no progress and its slot is needed. The slot is needed if no slot is free, or if a batch waits
// for that whole worker.
func (l *Ledger) cancelStalledStragglers(stage *stage) {
	for _, lease := range slices.Clone(stage.speculatedLeases) {
		isSlotNeeded := l.fleet.FreeSlots == 0 || l.loadsByWorker[lease.worker].wholeWorkerClaim() != nil
		isStalled := l.unpausedTimeSince(lease.lastProgressAt) > 2*l.cfg.NoProgressTimeout
		if isSlotNeeded && isStalled {
			l.endLease(lease, endSuperseded, "the batch was split, and its parts need the slot")
		}
	}
}

// startSpeculativeAttempt starts a speculative attempt at a running batch. The original lease continues, but the
// batch's range becomes free and is cut again. The given worker gets the first part.
func (l *Ledger) startSpeculativeAttempt(batch *batch, worker *workers.Worker) {
	stage := batch.stage
	// Mark the range so that it is not speculated on twice. An oversized batch is exempt, because its parts may
	// straggle too.
	if !l.isBatchOversized(batch, worker, batch.estimatedComputeTime(worker)) {
		stage.speculatedRanges.Add(batch.from, batch.to)
	}

	l.detachStragglerLease(batch)
	batch.setPhase(batchDropped)
	stage.freePositions.Add(batch.from, batch.to)

	next := l.batchSizedForWorker(stage, worker, batch.from, batch.to)
	l.grantBatch(l.addBatch(stage, next.from, next.to), worker)
	l.needsOfferToAllWorkers = true
	l.requeueJob(stage.job)
}

// detachStragglerLease separates a running lease from its batch, and adds the lease to the stage's speculatedLeases.
// The lease's outcome still counts if it is the first to arrive for the range.
func (l *Ledger) detachStragglerLease(batch *batch) {
	batch.lease.hasSpeculativeAttempts = true
	batch.lease.recordLostCalls()
	batch.stage.speculatedLeases = append(batch.stage.speculatedLeases, batch.lease)
	batch.setPhase(batchUndecided)
}

// timeWithoutProgress returns how long a lease has made no progress, or 0 if the lease has not started.
func (l *Ledger) timeWithoutProgress(lease *lease) time.Duration {
	if !lease.isStartConfirmed {
		return 0
	}
	return l.now.Sub(lease.lastProgressAt)
}

// rerunStragglers starts speculative attempts at the stages' stragglers, unless there are too many already.
func (l *Ledger) rerunStragglers(stages []*stage) {
	fleetSlots := 0
	for worker := range l.loadsByWorker {
		fleetSlots += worker.Slots
	}
	allowed := max(1, fleetSlots/speculativeSlotsDivisor)

	search := l.newFreeWorkerSearch()
	var stragglers []*batch
	timeSaved := map[*batch]time.Duration{}
	for _, stage := range stages {
		allowed -= len(stage.speculatedLeases)
		for _, span := range stage.batches.List {
			if _, saved := l.chooseSpeculationWorker(span.Value, search); saved > 0 {
				stragglers = append(stragglers, span.Value)
				timeSaved[span.Value] = saved
			}
		}
	}

	slices.SortStableFunc(stragglers, func(a, b *batch) int { return cmp.Compare(timeSaved[b], timeSaved[a]) })
	for _, batch := range stragglers {
		if worker, saved := l.chooseSpeculationWorker(batch, search); saved > 0 && len(search.taken) < allowed {
			search.taken[worker] = true
			l.startSpeculativeAttempt(batch, worker)
		}
	}
}

// chooseSpeculationWorker returns the best worker for a speculative attempt at a batch, and the time that this would
// save. The time is 0 if the batch should have no such attempt.
func (l *Ledger) chooseSpeculationWorker(batch *batch, search freeWorkerSearch) (*workers.Worker, time.Duration) {
	if !batch.maySpeculate() || l.isDelayRunning(batch.stage) {
		return nil, 0
	}
	worker := search.findWorker(batch)
	if worker == nil || l.checkStageAndQuota(batch.stage).Kind != placement.OK {
		return nil, 0
	}
	return worker, l.timeSavedBySpeculation(batch, worker)
}

// speculativeSlotsDivisor limits speculative execution to half of the slots.
const speculativeSlotsDivisor = 2

// maySpeculate reports whether a batch is running and may get a speculative attempt.
func (b *batch) maySpeculate() bool {
	switch stage := b.stage; {
	case b.phase != batchLeased || b.lease.isQueued(), stage.role == roleMerge, stage.isAtMostOnce():
		return false
	// A stream is never run speculatively: it is slow only because it waits for input.
	case stage.isUnbounded():
		return false
	// A sender is never run speculatively, because two senders would keep locking each other out of the sink.
	case stage.role == roleSendToSink:
		return false
	// A batch that has failed or crashed before is probably slow because of its data, so another worker wouldn't help.
	case b.hasFailed():
		return false
	}
	return !b.stage.speculatedRanges.Overlaps(b.from, b.to)
}

// timeSavedBySpeculation returns how much sooner a running batch would finish if the given worker ran it from the
// start. It returns 0 if the gain is too small.
func (l *Ledger) timeSavedBySpeculation(batch *batch, worker *workers.Worker) time.Duration {
	lease := batch.lease

	// Planning has no expected duration, so use the lease's age as the gain once it seems stuck.
	age := lease.ageExcludingNetworkWait(l.now)
	if batch.kind == model.KindPlan && age > l.cfg.NoProgressTimeout {
		return age
	}
	if batch.kind != model.KindProcess {
		return 0
	}

	remaining := l.estimatedRemainingTime(lease)
	rerunTime := batch.estimatedComputeTime(worker)
	if rerunTime == 0 {
		// There is no estimate for the batch, so compare the two workers by their relative speeds.
		const minRelativeSpeed = 0.01
		remaining = age
		rerunTime = time.Duration(float64(age) * max(lease.worker.RelativeSpeed, minRelativeSpeed) / worker.RelativeSpeed)
	}
	if l.isBatchOversized(batch, worker, rerunTime) {
		// The batch would be cut into parts, one for each free slot.
		rerunTime /= time.Duration(1 + l.fleet.FreeSlots)
	}
	// Add the network wait, because a new attempt would have to fetch the input again.
	rerunTime += batch.estimatedDuration(worker) - batch.estimatedComputeTime(worker)

	isGainTooSmall := remaining < minSpeculationInterval || float64(remaining) < l.cfg.SpeculationFactor*float64(rerunTime)
	if isGainTooSmall {
		return 0
	}
	return remaining - rerunTime
}

// isBatchOversized reports whether a batch is oversized: with the speed that is known by now, its range would be cut
// into several batches.
func (l *Ledger) isBatchOversized(batch *batch, worker *workers.Worker, duration time.Duration) bool {
	if duration < 2*l.cfg.BatchSizing.TargetDuration || !batch.processesRecords() || !batch.stage.canCutAtAnyRecord() {
		return false
	}
	end := l.nextBatchEnd(batch.stage, batch.from, batch.to, l.sizingRequestForWorker(batch.stage, worker))
	return end-batch.from < (batch.to-batch.from)/2
}

// estimatedRemainingTime estimates a lease's remaining time, excluding the network wait.
func (l *Ledger) estimatedRemainingTime(lease *lease) time.Duration {
	age := lease.ageExcludingNetworkWait(l.now)
	bySpeed := lease.batch.estimatedComputeTime(lease.worker) - age

	// Progress can be too optimistic, because programs read ahead, so take the longest estimate. A lease that has
	// stalled is expected to stall for as long again.
	bytesRead, totalBytes := lease.lastProgress.GetBytes(), l.inputBytes(lease.batch)
	if bytesRead > 0 && bytesRead < totalBytes {
		byProgress := time.Duration(float64(lease.ageAtLastProgress)*float64(totalBytes)/float64(bytesRead)) - age
		stalledFor := age - lease.ageAtLastProgress - 2*lease.worker.HeartbeatInterval
		return max(byProgress, bySpeed, stalledFor)
	}

	if bySpeed > 0 {
		return bySpeed
	}
	return age // an overdue lease is expected to take as long again as it has already run
}
