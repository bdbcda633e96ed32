package ledger

import (
	"cmp"
	"math"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// workerLoad is the ledger's scheduling state for one worker. Its leases are in grant order.
type workerLoad struct {
	leases             []*lease
	groups             []*workerGroup     // the groups that the worker is a member of
	nextCheckAt        model.Time         // when the worker's next timer fires
	reservation        *workerReservation // nil if the worker is not reserved
	driverReservations []driverReservation
	driverCount        int           // how many of the leases are drivers
	idleProcesses      []idleProcess // the worker's idle processes, oldest first
	// wholeWorkerCooldownEndsAt is set when a whole-worker batch is preempted on this worker. Until that time, other batches of
	// the same priority go first. Otherwise the preempted batch would take the worker back at once.
	wholeWorkerCooldownEndsAt model.Time
	// isQueueingPaused stops the ledger from queueing leases at the worker, until the worker has a free slot again.
	isQueueingPaused bool
	// recentFailures holds the latest failed attempts, the newest first. They are only for display.
	recentFailures []placement.FailedAttempt
}

// grantLeases grants leases at the end of a step. It serves the workers that the step's event has affected (see wake).
// If new work has appeared, it also offers that work to all other workers, starting with the idle workers.
func (l *Ledger) grantLeases() {
	l.fillWokenWorkers()
	for again := true; again; again = l.needsFleetPass {
		for l.needsFleetPass {
			l.needsFleetPass = false
			l.grantOneLeasePerWorker()
			l.fillWokenWorkers()
		}
		// Slot sharers can bring a job to its concurrency limit. The job then frees its reserved worker for other
		// work, so the loop may repeat.
		l.grantSlotSharers()
	}
	clear(l.wokenWorkers)
	l.wokenWorkers = l.wokenWorkers[:0]
}

// fillWokenWorkers grants leases to the workers that this step has woken. If there is new work, it is offered to free
// slots before any of it is queued at a busy worker.
func (l *Ledger) fillWokenWorkers() {
	for _, worker := range l.wokenWorkers {
		isGPUWorker := worker.GPUs > 0 && worker.IsReady()
		// A stream's driver keeps its slot, even on a worker with GPUs.
		if l.needsFleetPass && isGPUWorker && len(l.loadsByWorker[worker].driverReservations) == 0 {
			l.fillCPUWorkers()
		}
		for (worker.Availability() != workers.QueueOnly || !l.needsFleetPass) && l.tryGrantLease(worker) {
		}
	}
}

// fillCPUWorkers grants leases to the free slots of workers without GPUs, until these take no more. It runs before new
// work is offered to a worker with GPUs. Older work needs no such search, because every free slot has refused it.
func (l *Ledger) fillCPUWorkers() {
	for again := true; again; {
		again = false
		for worker := range l.fleet.WithAvailability(workers.Idle, workers.HasFreeSlot) {
			if !l.hasJobsForCPUWorkers() {
				return
			}
			if granted := l.tryGrantLease(worker); granted {
				l.fleet.MoveToBack(worker)
				again = true
			}
		}
	}
}

// grantOneLeasePerWorker offers one lease to each worker that wants work. If any worker takes a lease, it schedules another
// round. If a worker with GPUs has a free slot, it first fills the workers without GPUs.
func (l *Ledger) grantOneLeasePerWorker() {
	first := workers.Idle
	if l.fleet.HasFreeGPUWorker() {
		l.fillCPUWorkers()
		first = workers.IdleWithGPU
	}
	if !l.hasSchedulableJobs() {
		return
	}
	for availability := first; availability < workers.NumAvailabilities; availability++ {
		for worker := range l.fleet.WithAvailability(availability) {
			if granted := l.tryGrantLease(worker); granted {
				l.fleet.MoveToBack(worker)
				l.needsFleetPass = true
				if !l.hasSchedulableJobs() {
					return
				}
			} else if availability == workers.QueueOnly {
				// Skip the remaining busy workers. Each asks for work when one of its leases ends.
				return
			}
		}
	}
}

// tryGrantLease grants a worker its next lease, and reports whether it did. If the worker is busy and the next batch is too
// long to be queued there, the worker gets no lease at all. If it got a shorter batch instead, short batches would
// take every slot that becomes free, and the long batch would starve.
func (l *Ledger) tryGrantLease(worker *workers.Worker) bool {
	load := l.loadsByWorker[worker]
	if load != nil && load.reservation != nil {
		l.updateReservationStall(load.reservation)
		l.dropStaleReservation(load.reservation)
	}
	if worker.Availability() == workers.Unavailable {
		return false
	}
	if hasDriver := l.tryGrantReservedDriver(worker); hasDriver {
		return true
	}
	// wholeWorkerBatch is a batch that needs the whole worker. Other batches of the same priority go first.
	var wholeWorkerBatch *batch
	// passedOverUser is the first user with a running job that lacks room here. That job isn't starving, so it reserves
	// nothing, but other users must not reserve the worker ahead of their turn either.
	var passedOverUser *user
	for job := range l.jobsInFairShareOrder(worker) {
		if wholeWorkerBatch != nil && job.Settings.Priority < wholeWorkerBatch.stage.job.Settings.Priority {
			break
		}
		switch batch, busy := l.offerToJob(job, worker); {
		case batch != nil && batch.needsWholeWorker() && l.now < load.wholeWorkerCooldownEndsAt:
			wholeWorkerBatch = cmp.Or(wholeWorkerBatch, batch)
		case batch != nil:
			l.grantBatch(batch, worker)
			return true
		case busy:
			return false
		case passedOverUser == nil || passedOverUser == job.user:
			largeBatch := l.nextBatchToReserveFor(job.firstSchedulableStage(), worker)
			if largeBatch == nil {
				continue
			}
			if job.leaseCount > 0 {
				passedOverUser = job.user
			} else {
				l.tryReserveWorker(largeBatch, worker)
			}
		}
	}
	if wholeWorkerBatch != nil {
		l.grantBatch(wholeWorkerBatch, worker)
	}
	return wholeWorkerBatch != nil
}

// maxHostSkips limits the ready batches that a worker passes over because they wait for other hosts. Otherwise each step
// would offer each of them to each idle worker.
const maxHostSkips = 16

// offerToStage returns the stage's first batch that can run on a worker. It prefers a ready batch to cutting a new
// batch. If the batch could run but the worker has no free slot, choose returns nil, and the result busy is true.
func (l *Ledger) offerToStage(stage *stage, worker *workers.Worker) (batch *batch, needsFreeSlot bool) {
	if l.needsExecutor(stage) {
		batch = stage.newExecutorBatch()
		if reason := l.checkPlacement(batch, worker).Kind; reason != placement.OK {
			return nil, reason == placement.NoFreeSlot
		}
		return batch, false
	}
	if stage.breaker.nextTrialAt > 0 {
		return l.pickBreakerTrialBatch(stage, worker), false
	}
	hostSkips := 0
	for _, ready := range stage.readyBatches {
		if hostSkips == maxHostSkips {
			break
		} else if !l.inLeasableRange(ready) {
			continue
		}
		switch l.checkPlacement(ready, worker).Kind {
		case placement.OK:
			return ready, false
		case placement.NoFreeSlot:
			return nil, true
		case placement.NeedsIdleWorker:
			l.tryReserveWorker(ready, worker)
		case placement.HostAvoided, placement.HostExcluded:
			hostSkips++
		}
	}
	return l.cutNewBatch(stage, worker)
}

// cutNewBatch is like choose, but cuts a new batch from the stage's free positions.
func (l *Ledger) cutNewBatch(stage *stage, worker *workers.Worker) (batch *batch, needsFreeSlot bool) {
	from, to, ok := l.firstFreeRange(stage)
	if !ok {
		return nil, false
	}
	candidate := l.batchSizedForWorker(stage, worker, from, to)
	if reason := l.checkPlacement(&candidate, worker).Kind; reason != placement.OK {
		return nil, reason == placement.NoFreeSlot
	}
	return l.addBatch(stage, candidate.from, candidate.to), false
}

// canUseMultipleSlots reports whether a batch should use several slots, because it covers its whole stage and is large enough.
func (l *Ledger) canUseMultipleSlots(batch *batch) bool {
	// Such a batch makes one call at a time, so it can't use more slots.
	if batch.stage.batchesCanEndEarly() {
		return false
	}
	return batch.coversStage() && (batch.stage.isPartitioned() || l.inputBytes(batch) >= l.cfg.LargeStageBytes)
}

// getsAllFreeSlots reports whether a batch that can use several slots gets all free slots of its worker. A batch
// with many slots is the first to be preempted. So a batch gets only one slot if it was preempted before. The same
// applies if the batch can't be rerun and other users may need the slots.
func (l *Ledger) getsAllFreeSlots(batch *batch) bool {
	mayRiskPreemption := !batch.isAtMostOnce() || l.cfg.InProcessWorker
	return l.canUseMultipleSlots(batch) && batch.slotPolicy == slotPolicyDefault && mayRiskPreemption
}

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

// coversStage reports whether the batch covers its whole stage.
func (b *batch) coversStage() bool {
	durable := b.stage.durable
	return b.kind == model.KindProcess && b.to-b.from == durable.PositionCount && !durable.InputStillGrowing
}

// inputBytes is the size of a batch's input.
func (l *Ledger) inputBytes(batch *batch) int64 {
	stage := batch.stage
	if stage.hasRecordLayout() {
		return stage.layout.EstimateBytes(batch.from, batch.to)
	}
	return stage.inputSizes.BroadcastBytes + stage.inputSizes.PartitionedBytes/int64(stage.durable.PositionCount)*int64(batch.to-batch.from)
}

// registerLease creates a lease, and charges it to its worker, job and user.
func (l *Ledger) registerLease(batch *batch, worker *workers.Worker, fence model.Fence, slots int) *lease {
	lease := &lease{
		fence:           fence,
		batch:           batch,
		kind:            batch.kind,
		worker:          worker,
		grantedAt:       l.now,
		slots:           slots,
		timeout:         l.attemptTimeout(batch),
		callStartWindow: l.callStartWindow(batch, worker),
	}
	if lease.isSlotSharer() {
		lease.hasSlot = true
		lease.startedAt = l.now
		l.recordStartInHistory(lease)
	} else if lease.isExecutor() {
		l.addExecutor(lease)
	} else if batch.mayShareSlot() {
		l.addSlotOwner(lease)
	}
	lease.estimatedCostNanos = int64(max(batch.estimatedDuration(worker), l.cfg.BatchSizing.MinDuration)) * int64(slots)
	lease.hasWorkerToItself = batch.needsIsolation && worker.LeaseCount == 0
	batch.setPhase(batchLeased)
	batch.lease = lease
	batch.leasesGranted++
	l.leasesByFence[fence] = lease
	l.lastGrantAt = l.now
	load := l.loadsByWorker[worker]
	// If an isolated lease runs on this worker, it is no longer alone. That can only happen when a lease is
	// adopted.
	if len(load.leases) > 0 {
		load.leases[0].hasWorkerToItself = false
	}
	load.leases = append(load.leases, lease)
	l.recordWarmWorker(batch.stage, worker)
	if lease.isDriver() {
		load.driverCount++
		// The stream now has a driver, so other workers may get its executors.
		l.needsFleetPass = true
	}
	l.markLeasesRunning(worker)
	load.isQueueingPaused = load.isQueueingPaused && !lease.hasSlot
	l.fleet.OccupySlots(worker, slots)
	l.updateBackloggedWorkers(worker)
	l.scheduleWorkerCheck(worker)

	job := batch.stage.job
	if r := job.reservation; r != nil && r.isUsableBy(batch) && !lease.isSlotSharer() {
		l.releaseReservation(r)
	}
	batch.stage.leaseCount++
	job.leaseCount++
	job.user.leasedSlots += slots
	job.waitingSince = l.now
	job.lastRunnableAt = l.now
	share := job.fairShare
	if share.awaitsPreemptedSlot {
		share.awaitsPreemptedSlot = false
		share.nextPreemptionAt = l.now
	}
	share.lastServedVirtualTime = max(share.lastServedVirtualTime, job.virtualTime-float64(job.pendingCostNanos)/float64(job.weightThousandths))
	job.pendingCostNanos += lease.estimatedCostNanos
	job.chargeVirtualTime(lease.estimatedCostNanos)
	l.requeueJob(job)
	l.notifyJobChanged(job.ID)
	return lease
}

// buildLeaseMessage builds the lease that is sent to the worker.
func (l *Ledger) buildLeaseMessage(lease *lease) *workpb.Lease {
	batch := lease.batch
	stage := batch.stage
	job := batch.stage.job
	msg := &workpb.Lease{
		Fence: lease.fence.Proto(), Kind: batch.kind, Range: batch.inputRange().Proto(), Batch: batch.number, Attempt: batch.leasesGranted,
		Timeout: model.DurationOrNil(l.attemptTimeout(batch)), Slots: uint32(lease.slots), GpuMask: uint64(lease.gpus), MayRestart: batch.mayRestartJob(),
		CallStartWindow: model.DurationOrNil(lease.callStartWindow), SharesSlot: lease.isSlotSharer(), IsLastCall: batch.callRetriesExhausted,
		ExemptsFailedInvocations: batch.maySkipFailedInvocations(),
		MayReturnRecords:         lease.mayReturnRecords(),
		RetriesOnOtherHost:       batch.retriesOnOtherHost,
		MayPostponeRetry:         batch.mayPostponeRetry(),
		FirstRetryNumber:         batch.firstRetryNumber,
		HasSuccessfulCall:        stage.hasSuccessfulCall(),
		Partner:                  lease.shufflePartner,
	}
	if bad, maxBad := uint64(job.badRecordCount()), stage.maxBadRecords(nil); bad < maxBad {
		msg.DeadLetterBudget = maxBad - bad
	}
	if batch.kind == model.KindDeadLetter && (batch.failedInPreviousRun() || batch.isLeftToNextRun()) {
		msg.DeadLetterBudget = unlimitedBadRecords
	}
	if model.IsBadRecordSearch(batch.kind) {
		msg.Failure = batch.lastErr.failure
		msg.FailureCount = batch.attemptsBeforeBisect
		msg.FailedAttempt = batch.lastErr.attemptNumber
		if msg.Failure == nil {
			msg.Failure = &pb.Failure{Message: attemptsExhaustedMessage(batch), ExitStatus: -1}
		}
	}
	if stage.plan == nil || stage.plan.Replans {
		msg.FleetSlots = uint32(min(l.availableParallelism(stage), cmp.Or(job.user.slotQuota, math.MaxInt)))
	}
	switch {
	case stage.role == roleMerge:
		for i := stage.durable.DoneRanges.FirstEndingAfter(batch.from); i < len(stage.durable.DoneRanges.List) && stage.durable.DoneRanges.List[i].From < batch.to; i++ {
			msg.Inputs = appendIfNotNil(msg.Inputs, stage.durable.DoneRanges.List[i].Value)
		}
		return msg
	case lease.isExecutor():
	case stage.role == roleStream:
		checkpoint := job.LatestCheckpoint()
		if old := l.state.Job(model.JobID(job.Settings.ReplacedJob)); checkpoint == nil && old != nil {
			checkpoint = old.LatestCheckpoint()
		}
		msg.Inputs = appendIfNotNil(nil, checkpoint)
	default:
		msg.Splits = batch.sourceSplits()
	}
	for _, read := range stage.upstreamReads {
		switch {
		case read.Table != "":
			msg.TableOutputs = append(msg.TableOutputs, &workpb.OutputList{Outputs: batch.upstreamOutputs(read)})
		case stage.isCutByUpstreamRecords():
			msg.Inputs, msg.InputsFrom = batch.upstreamOutputsInRange()
		default:
			msg.Inputs = batch.upstreamOutputs(read)
		}
	}
	return msg
}

// sourceSplits returns the parts of the source that a batch reads, if any. If the plan keeps its files in a file list,
// the result has only the first and the last split, without file names.
func (b *batch) sourceSplits() []*workpb.Split {
	stage := b.stage
	jobPlan := b.stage.job.Plan
	switch {
	case !stage.readsSource():
		return nil
	case jobPlan.FileList != nil:
		return stage.layout.FirstAndLastSplit(b.from, b.to)
	}
	splits := stage.layout.Splits(b.from, b.to)
	for _, s := range splits {
		s.Source = model.WithoutCutPoints(jobPlan.Fragments[s.Fragment])
	}
	return splits
}

func appendIfNotNil(list []*workpb.Output, o *workpb.Output) []*workpb.Output {
	if o == nil {
		return list
	}
	return append(list, o)
}
