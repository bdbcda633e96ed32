package ledger

import (
	"cmp"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/internal/verdict"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// checkStageAndQuota returns the reason why no batch of a stage may be leased now, or placement.OK.
func (l *Ledger) checkStageAndQuota(stage *stage) placement.Reason {
	job, r := stage.job, l.checkStageLeasable(stage)
	if r.Kind == placement.OK && job.user.isAtQuota() {
		return placement.Reason{Kind: placement.AtSlotQuota, Detail: job.user.name, Count: job.user.slotQuota}
	}
	return r
}

// checkStageLeasable is like blocked, but ignores the user's quota, so that jobs stay queued while their user is at the
// quota.
func (l *Ledger) checkStageLeasable(stage *stage) placement.Reason {
	job := stage.job
	due := job.SubmittedAt.Add(job.Settings.StartDelay.AsDuration())
	switch {
	case job.pendingFailure.blocksNewLeases():
		return placement.Reason{Kind: placement.JobFailing}
	case job.AwaitsUploads:
		return placement.Reason{Kind: placement.AwaitsUploads}
	case l.livePredecessor(job) != nil:
		return placement.Reason{Kind: placement.AwaitsEarlierJob}
	case job.IsPaused:
		return placement.Reason{Kind: placement.JobPaused}
	case job.pendingMigration() != nil:
		return placement.Reason{Kind: placement.AwaitsOutputMigration, Detail: string(job.pendingMigration().worker)}
	case stage.isAtConcurrencyLimit() || job.leaseCount >= l.coreLeaseLimit(stage):
		return placement.Reason{Kind: placement.AtConcurrencyLimit, Count: stage.leasesAgainstConcurrency()}
	case l.now < due && stage.readsSource():
		return placement.Reason{Kind: placement.AwaitsStartDelay, TimeLeft: due.Sub(l.now)}
	}
	if l.isBlockedByBreaker(stage) {
		return placement.Reason{
			Kind:     placement.BreakerOpen,
			Detail:   stage.breaker.errorMessage,
			Count:    len(stage.breaker.failedRanges.List),
			TimeLeft: max(stage.breaker.nextTrialAt.Sub(l.now), 0),
		}
	}
	// A throttled stage may still get slot sharers; see shouldRunAsSlotSharer.
	if stage.isThrottled() && !stage.sharesSlots() && l.hasLeasableBatch(stage) {
		return placement.Reason{Kind: placement.AtRateLimit, Count: stage.leaseCount}
	}
	return l.checkDiskFullPause(stage)
}

// isAtQuota reports whether the user is at the slot quota.
func (u *user) isAtQuota() bool { return u.slotQuota > 0 && u.leasedSlots >= u.slotQuota }

// checkPlacement returns the first reason why a batch can't be leased to a worker now, or placement.OK. It is used both to
// grant leases and to explain why a job waits.
func (l *Ledger) checkPlacement(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkStageAndQuota(batch.stage); r.Kind != placement.OK {
		return r
	}
	if r := l.checkSuitabilityAndTime(batch, worker); r.Kind != placement.OK {
		return r
	}
	if l.shouldRunAsSlotSharer(batch, worker) {
		return placement.Reason{Kind: placement.AtConcurrencyLimit, Count: batch.stage.job.leaseCount}
	}
	return l.checkWorkerLoad(batch, worker)
}

// checkWorkerLoad returns the reason why a worker's current load or state leaves no room for a batch, or placement.OK.
// Because avoids calls it, it must use no check that depends on avoids, such as checkWorkerSuitability or shouldRunAsSlotSharer.
func (l *Ledger) checkWorkerLoad(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkMemorySlots(batch, worker); r.Kind != placement.OK {
		return r
	}
	if batch.needsIsolation && worker.LeaseCount > 0 || batch.needsWholeWorker() && l.hasNonDriverLeases(worker) {
		return placement.Reason{Kind: placement.NeedsIdleWorker}
	}
	if l.wouldGetTooFewSlots(batch, worker) {
		return placement.Reason{Kind: placement.SlotsHeldByOtherStages}
	}
	if l.isReservedForOtherBatch(worker, batch) {
		return placement.Reason{Kind: placement.WorkerReserved}
	}
	if l.usesAllCores(batch.stage, worker) {
		return placement.Reason{Kind: placement.AtConcurrencyLimit, Count: batch.stage.job.leaseCount}
	}
	if l.wouldStartSurplusProcess(batch.stage, worker) {
		return placement.Reason{Kind: placement.FunctionNotLoaded}
	}
	if availability := worker.Availability(); availability != workers.Unavailable {
		if r := l.checkFreeSlotsAndGPUs(batch.stage, worker); r.Kind != placement.OK {
			return r
		}
		canStartOrQueue := availability != workers.QueueOnly || l.mayQueueAtBusyWorker(batch, worker)
		if !canStartOrQueue || l.isolatedLeaseOn(worker) != nil {
			return placement.Reason{Kind: placement.NoFreeSlot}
		}
		return placement.Reason{}
	}
	switch worker.State() {
	case pb.WorkerState_WORKER_STATE_READY:
		if r := l.checkFreeSlotsAndGPUs(batch.stage, worker); r.Kind == placement.GPUsInUse {
			return r
		}
		return placement.Reason{Kind: placement.NoFreeSlot}
	case pb.WorkerState_WORKER_STATE_CORDONED:
		return placement.Reason{Kind: placement.WorkerCordoned}
	case pb.WorkerState_WORKER_STATE_DRAINING:
		return placement.Reason{Kind: placement.WorkerDraining}
	case pb.WorkerState_WORKER_STATE_SUSPECTED:
		return placement.Reason{Kind: placement.WorkerSuspected}
	}
	return placement.Reason{Kind: placement.WorkerDisconnected}
}

// mayQueueAtBusyWorker reports whether a batch may be queued at a busy worker. This is not allowed on a worker that runs a
// stream's driver, because the batch would take the driver's slot at the next checkpoint.
func (l *Ledger) mayQueueAtBusyWorker(batch *batch, worker *workers.Worker) bool {
	load := l.loadsByWorker[worker]
	prefetches := !load.isQueueingPaused && load.driverCount == 0
	return prefetches && batch.isShortEnoughToQueue(worker) && l.isExpectedToFinishInTime(batch, worker, worker.LeasedSlots/worker.Slots+1)
}

// hasNonDriverLeases reports whether a worker has a lease other than a stream's driver.
func (l *Ledger) hasNonDriverLeases(worker *workers.Worker) bool {
	return worker.LeaseCount > 0 && worker.LeaseCount > l.loadsByWorker[worker].driverCount
}

// checkWorkerSuitability returns why a worker gets no lease of a batch even with a free slot, or placement.OK.
func (l *Ledger) checkWorkerSuitability(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkEligibility(batch, worker); r.Kind != placement.OK {
		return r
	}
	return l.checkBetterWorker(batch, worker)
}

// checkSuitabilityAndTime is like checkWorkerSuitability, but also checks that the worker has enough time left.
func (l *Ledger) checkSuitabilityAndTime(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkWorkerSuitability(batch, worker); r.Kind != placement.OK {
		return r
	}
	return l.checkWorkerTimeLeft(batch, worker)
}

// checkEligibility returns what a worker lacks to run a batch, or placement.OK.
func (l *Ledger) checkEligibility(batch *batch, worker *workers.Worker) placement.Reason {
	stage := batch.stage
	if r := stage.group.checkRequirements(worker); r.Kind != placement.OK {
		return r
	}
	if quota := stage.job.user.slotQuota; quota > 0 && stage.group.slotsForMemory(worker) > quota {
		return placement.Reason{Kind: placement.MemoryOverQuota}
	}
	if entry := stage.ineligibilities.findActive(worker, l.now); entry != nil {
		return placement.Reason{Kind: verdict.PolicyByClass[entry.class].IneligibilityKind, Detail: entry.reason}
	}
	switch entry := batch.ineligibilities.findActive(worker, l.now); {
	case entry == nil, entry.class == model.ClassDiskFull && model.IsBadRecordSearch(batch.kind):
		return placement.Reason{}
	case batch.kind == model.KindExecute:
		return placement.Reason{Kind: verdict.PolicyByClass[entry.class].IneligibilityKind, Detail: entry.reason}
	default:
		return placement.Reason{Kind: verdict.PolicyByClass[entry.class].IneligibilityKind}
	}
}

// hasUnleasedWork reports whether the stage has necessary work without a lease: free positions, or a batch that is
// ready to run.
func (s *stage) hasUnleasedWork() bool {
	last := s.lastNeededPosition()
	return s.freePositions.PositionCount > 0 && s.freePositions.List[0].From <= last || len(s.readyBatches) > 0 && s.readyBatches[0].from <= last
}

// peekNextBatch returns the stage's next batch to lease, or nil.
func (l *Ledger) peekNextBatch(stage *stage) *batch {
	for _, batch := range stage.readyBatches {
		if l.inLeasableRange(batch) {
			return batch
		}
	}
	if from, to, ok := l.firstFreeRange(stage); ok {
		return &batch{stage: stage, kind: stage.batchKind(), from: from, to: to, isPlaceholder: true}
	}
	if l.needsExecutor(stage) {
		return stage.newExecutorBatch()
	}
	return nil
}

// firstFreeRange returns the stage's first free range, and whether it may be leased.
func (l *Ledger) firstFreeRange(stage *stage) (from, to model.Position, ok bool) {
	if !stage.inputsFitInLease() {
		return 0, 0, false
	}
	i := 0
	if stage.withheldUpTo > 0 {
		i = stage.freePositions.FirstEndingAfter(stage.withheldUpTo)
	}
	if i >= len(stage.freePositions.List) {
		return 0, 0, false
	}
	from = max(stage.freePositions.List[i].From, stage.withheldUpTo)
	to = stage.roundDownToWholeCalls(from, stage.freePositions.List[i].To)
	return from, to, from < to && from <= l.lastStartablePosition(stage)
}

// inLeasableRange reports whether a ready batch may be leased now, judging only by its position in the stage.
func (l *Ledger) inLeasableRange(batch *batch) bool {
	stage := batch.stage
	return batch.from >= stage.withheldUpTo && batch.from <= l.lastStartablePosition(stage) && stage.inputsFitInLease()
}

// inputsFitInLease reports whether the stage's inputs are few and small enough to be sent in a lease.
func (s *stage) inputsFitInLease() bool { return !s.awaitsSpill && !s.hasTooManyInputs }

// unorderedUnreadFactor is the factor by which MaxUnreadOutputs is raised for an unordered result. Such a result needs a
// higher limit: the outputs that follow a slow batch count as unread even after they have been sent.
const unorderedUnreadFactor = 50

// lastStartablePosition returns the last position at which a batch may start. In a serial stage, that is the end of the
// previous batch. For a read-once result, it applies backpressure: if too much of the result is unread, only the
// batch that the reader needs next may start. Outputs that were already sent don't count toward MaxUnreadOutputs.
func (l *Ledger) lastStartablePosition(stage *stage) model.Position {
	durable := stage.durable
	if stage.role == roleStream {
		return durable.DonePrefixEnd
	}
	if consumer := stage.consumerStage(); consumer != nil {
		return min(l.lastProducerPosition(stage, consumer), stage.job.pendingFailure.lastAllowedPosition(stage.index))
	}
	read := max(stage.job.ResultReadPosition, stage.job.resultSentUpTo)
	maxUnread := l.cfg.MaxUnreadOutputs
	if stage.job.DeliversUnordered(stage.index) {
		maxUnread *= unorderedUnreadFactor
	}
	// While workers hold outputs, no client may read the result (see MayLoseResult), so don't wait for a reader.
	hasReader := durable.KeepsOutputsSeparate && !stage.plan.GetFeeds() && !stage.job.HasLocalOutputs()
	if !hasReader || durable.OutputBytes < l.cfg.MaxUnreadBytes && len(durable.DoneRanges.List)-durable.DoneRanges.FirstEndingAfter(read) < maxUnread {
		return stage.lastNeededPosition()
	}
	if read == durable.DonePrefixEnd {
		return durable.DonePrefixEnd
	}
	return -1
}

// batchSizedForWorker returns a batch that starts at the beginning of a free range, and is sized for the given worker. It
// doesn't add the batch to the stage's batches.
func (l *Ledger) batchSizedForWorker(stage *stage, worker *workers.Worker, from, to model.Position) batch {
	request := l.sizingRequestForWorker(stage, worker)
	request.AllowsTrialSize = true
	batch := batch{stage: stage, kind: stage.batchKind(), from: from, to: l.nextBatchEnd(stage, from, to, request)}
	if request.PositionsPerSecond > 0 && !l.isExpectedToFinishInTime(&batch, worker, 1) {
		// Size the batch for only half of the worker's remaining time, because the batch may end at a later
		// position than requested.
		maxPositions := stage.speed.forWorkerWithLink(worker) * (worker.AllocationEndsAt.Sub(l.now) - allocationEndMargin).Seconds() / 2
		request.MaxPositions = model.Position(max(min(maxPositions, float64(batch.to-from)), 1))
		batch.to = min(batch.to, l.nextBatchEnd(stage, from, to, request))
	}
	return batch
}

// sizingRequestForWorker is like sizingRequestAtSpeed, with the measurements of one worker.
func (l *Ledger) sizingRequestForWorker(stage *stage, worker *workers.Worker) batching.SizeRequest {
	request := l.sizingRequestAtSpeed(stage, stage.speed.forWorker(worker))
	request.Cost = stage.costs.costOnWorker(worker)
	return request
}

// sizingRequestAtSpeed collects the values that package batching needs to size a stage's next batch for a worker of the given speed.
func (l *Ledger) sizingRequestAtSpeed(stage *stage, speed float64) batching.SizeRequest {
	request := batching.SizeRequest{
		FreePositions:      stage.freePositions.PositionCount,
		Slots:              l.availableParallelism(stage),
		InputStillGrowing:  stage.durable.InputStillGrowing,
		PositionsPerSecond: speed,
		Cost:               stage.costs.latestCost,
		Timeout:            l.timeoutForBatchSizing(stage),
		MaxPositions:       stage.durable.MaxBatchPositions,
		BroadcastBytes:     stage.inputSizes.BroadcastBytes,
		IsComputeHeavy:     stage.wasRebalanced || stage.runsUserCode(),
		RunsUserCode:       stage.runsUserCode(),
	}
	// Raise the size limit to the largest successful batch. If such a batch fitted into memory, the earlier
	// failure was caused by a record and not by the batch size.
	if request.MaxPositions > 0 {
		request.MaxPositions = max(request.MaxPositions, stage.durable.LargestBatchPositions)
	}
	// Also count the slots that pools will add. Otherwise a pool's first worker would get the whole stage.
	if bySlots := speed == 0 || stage.isPartitioned(); bySlots && request.IsComputeHeavy {
		request.Slots = max(request.Slots, l.expectedPoolSlots(stage))
	}
	return request
}

// nextBatchEnd returns the end position for a new batch that starts at the beginning of a free range.
func (l *Ledger) nextBatchEnd(stage *stage, from, to model.Position, request batching.SizeRequest) model.Position {
	switch {
	case stage.isPartitioned():
		return stage.inputSizes.NextBatchEnd(from, to, &l.cfg.BatchSizing, l.cfg.LargeStageBytes, request)
	case !stage.hasRecordLayout():
		return to
	case stage.isSizedByCallTime():
		if stage.hasRowLimit() {
			request.MaxPositions = min(cmp.Or(request.MaxPositions, endOfInput), stage.maxBatchSizeForRowLimit(request.Slots))
		} else {
			request.DownstreamCapacity = l.maxBatchPositions(stage)
		}
		return stage.callBatchSizer.NextBatchEnd(stage.layout, from, to, &l.cfg.BatchSizing, request)
	case stage.hasRowLimit():
		probe := stage.layout.MaxSizeForLimitQuery(&l.cfg.BatchSizing, stage.plan.GetPrefixLimit(), stage.durable.DonePrefixEnd, request.Slots)
		request.MaxPositions = min(cmp.Or(request.MaxPositions, probe), probe)
	}
	return stage.layout.NextBatchEnd(from, to, &l.cfg.BatchSizing, request)
}

// speedEstimate is the speed of workers in a stage, in positions per second. It excludes the time spent waiting for a
// network link. It is 0 while unknown.
type speedEstimate struct {
	meanPositionsPerSecond float64
	linkSecondsPerPosition float64 // additional seconds per position spent on a network link
	byWorker               map[model.WorkerID]float64
}

// speedSmoothingWeight is the weight of a new measurement in the moving average of a pace.
const speedSmoothingWeight = 0.3

func (e *speedEstimate) recordMeasurement(worker *workers.Worker, positions model.Position, took, onLink model.Duration) {
	measured := float64(positions) / max(took.Seconds(), 1e-6)
	link := onLink.Seconds() / float64(max(positions, 1))
	smooth := func(old float64) float64 {
		if old == 0 {
			return measured
		}
		return old + speedSmoothingWeight*(measured-old)
	}
	if e.byWorker == nil {
		e.byWorker = map[model.WorkerID]float64{}
		e.linkSecondsPerPosition = link
	}
	e.linkSecondsPerPosition += speedSmoothingWeight * (link - e.linkSecondsPerPosition)
	e.meanPositionsPerSecond, e.byWorker[worker.ID] = smooth(e.meanPositionsPerSecond), smooth(e.byWorker[worker.ID])
	worker.RelativeSpeed += speedSmoothingWeight * (measured/e.meanPositionsPerSecond - worker.RelativeSpeed)
}

// setInitialEstimate estimates the pace from a previous leader's totals or a running batch's progress.
func (e *speedEstimate) setInitialEstimate(positions float64, took time.Duration) {
	if positions > 0 && took > 0 {
		e.meanPositionsPerSecond = positions / took.Seconds()
	}
}

// forWorker returns a worker's pace in the stage. If the worker has no measurement yet, it returns the stage's mean pace,
// scaled by the worker's relative speed.
func (e *speedEstimate) forWorker(worker *workers.Worker) float64 {
	if own := e.byWorker[worker.ID]; own > 0 {
		return own
	}
	return e.meanPositionsPerSecond * worker.RelativeSpeed
}

// forWorkerWithLink returns a worker's pace, including the time spent on a network link.
func (e *speedEstimate) forWorkerWithLink(worker *workers.Worker) float64 {
	own := e.forWorker(worker)
	return own / (1 + own*e.linkSecondsPerPosition)
}

// estimatedDuration returns the batch's expected duration on a worker, or 0 if it is unknown.
func (b *batch) estimatedDuration(worker *workers.Worker) model.Duration {
	return b.durationAtSpeed(b.stage.speed.forWorkerWithLink(worker))
}

// estimateExcludingLink is like estimate, but excludes the time spent waiting for a network link.
func (b *batch) estimateExcludingLink(worker *workers.Worker) model.Duration {
	return b.durationAtSpeed(b.stage.speed.forWorker(worker))
}

// durationAtSpeed returns the batch's duration at a pace, or 0 if it is unknown.
func (b *batch) durationAtSpeed(speed float64) model.Duration {
	// The pace applies only to the stage's normal batches, not to executors or to searches for a bad record.
	if speed == 0 || b.kind != b.stage.batchKind() {
		return 0
	}
	return model.Duration(min(float64(b.to-b.from)/speed, 3600) * 1e9)
}

// isShortEnoughToQueue reports whether a batch is short enough to be queued at a busy worker. Long batches wait at the
// coordinator instead, where the next free slot on any worker can take them.
func (b *batch) isShortEnoughToQueue(worker *workers.Worker) bool {
	d := b.estimatedDuration(worker)
	return d > 0 && d <= worker.MaxPrefetchDuration && !b.mayShareSlot()
}
