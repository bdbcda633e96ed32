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

// blocked returns the reason why no batch of a stage may be leased now, or placement.OK.
func (l *Ledger) blocked(stage *stage) placement.Reason {
	job, r := stage.job, l.stageBlocked(stage)
	if r.Kind == placement.OK && job.user.full() {
		return placement.Reason{Kind: placement.AtSlotQuota, Detail: job.user.name, Count: job.user.quota}
	}
	return r
}

// stageBlocked is like blocked, but ignores the user's quota, so that jobs stay queued while their user is at the
// quota.
func (l *Ledger) stageBlocked(stage *stage) placement.Reason {
	job := stage.job
	due := job.SubmittedAt.Add(job.Settings.Delay.AsDuration())
	switch {
	case job.failing.blocks():
		return placement.Reason{Kind: placement.JobFailing}
	case job.AwaitsUploads:
		return placement.Reason{Kind: placement.AwaitsUploads}
	case l.earlierOf(job) != nil:
		return placement.Reason{Kind: placement.AwaitsEarlierJob}
	case job.IsPaused:
		return placement.Reason{Kind: placement.JobPaused}
	case job.awaitedShuffleServer() != nil:
		return placement.Reason{Kind: placement.AwaitsOutputMigration, Detail: string(job.awaitedShuffleServer().worker)}
	case stage.full() || job.leases >= l.coresFor(stage):
		return placement.Reason{Kind: placement.AtConcurrencyLimit, Count: stage.countedLeases()}
	case l.now < due && stage.scans():
		return placement.Reason{Kind: placement.AwaitsStartDelay, TimeLeft: due.Sub(l.now)}
	}
	if l.breakerBlocks(stage) {
		return placement.Reason{
			Kind:     placement.BreakerOpen,
			Detail:   stage.breaker.reason,
			Count:    len(stage.breaker.failed.List),
			TimeLeft: max(stage.breaker.until.Sub(l.now), 0),
		}
	}
	// A throttled stage may still get slot sharers; see needsNoSlot.
	if stage.isThrottled() && !stage.shared() && l.hasLeasable(stage) {
		return placement.Reason{Kind: placement.AtRateLimit, Count: stage.leases}
	}
	return l.awaitsRoom(stage)
}

// full reports whether the user is at the slot quota.
func (u *user) full() bool { return u.quota > 0 && u.slots >= u.quota }

// fit returns the first reason why a batch can't be leased to a worker now, or placement.OK. It is used both to
// grant leases and to explain why a job waits.
func (l *Ledger) fit(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.blocked(batch.stage); r.Kind != placement.OK {
		return r
	}
	if r := l.canFinish(batch, worker); r.Kind != placement.OK {
		return r
	}
	if l.needsNoSlot(batch, worker) {
		return placement.Reason{Kind: placement.AtConcurrencyLimit, Count: batch.stage.job.leases}
	}
	return l.whyNotNow(batch, worker)
}

// whyNotNow returns the reason why a worker's current load or state leaves no room for a batch, or placement.OK.
// Because avoids calls it, it must use no check that depends on avoids, such as canRun or needsNoSlot.
func (l *Ledger) whyNotNow(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.checkMemorySlots(batch, worker); r.Kind != placement.OK {
		return r
	}
	if batch.isolated && worker.LeaseCount > 0 || batch.wantsAll() && l.occupied(worker) {
		return placement.Reason{Kind: placement.NeedsIdleWorker}
	}
	if l.crampedOn(batch, worker) {
		return placement.Reason{Kind: placement.SlotsHeldByOtherStages}
	}
	if l.reservedForOthers(worker, batch) {
		return placement.Reason{Kind: placement.WorkerReserved}
	}
	if l.fillsCores(batch.stage, worker) {
		return placement.Reason{Kind: placement.AtConcurrencyLimit, Count: batch.stage.job.leases}
	}
	if l.wouldLoadAgain(batch.stage, worker) {
		return placement.Reason{Kind: placement.FunctionNotLoaded}
	}
	if demand := worker.Availability(); demand != workers.Unavailable {
		if r := l.lacksRoom(batch.stage, worker); r.Kind != placement.OK {
			return r
		}
		mayWait := demand != workers.QueueOnly || l.mayWaitAt(batch, worker)
		if !mayWait || l.isolating(worker) != nil {
			return placement.Reason{Kind: placement.NoFreeSlot}
		}
		return placement.Reason{}
	}
	switch worker.State() {
	case pb.WorkerState_WORKER_STATE_READY:
		if r := l.lacksRoom(batch.stage, worker); r.Kind == placement.GPUsInUse {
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

// mayWaitAt reports whether a batch may be queued at a busy worker. This is not allowed on a worker that runs a
// stream's driver, because the batch would take the driver's slot at the next checkpoint.
func (l *Ledger) mayWaitAt(batch *batch, worker *workers.Worker) bool {
	load := l.loads[worker]
	prefetches := !load.stalled && load.drivers == 0
	return prefetches && batch.short(worker) && l.endsInTime(batch, worker, worker.LeasedSlots/worker.Slots+1)
}

// occupied reports whether a worker has a lease other than a stream's driver.
func (l *Ledger) occupied(worker *workers.Worker) bool {
	return worker.LeaseCount > 0 && worker.LeaseCount > l.loads[worker].drivers
}

// canRun returns why a worker gets no lease of a batch even with a free slot, or placement.OK.
func (l *Ledger) canRun(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.whyIneligible(batch, worker); r.Kind != placement.OK {
		return r
	}
	return l.avoids(batch, worker)
}

// canFinish is like canRun, but also checks that the worker has enough time left.
func (l *Ledger) canFinish(batch *batch, worker *workers.Worker) placement.Reason {
	if r := l.canRun(batch, worker); r.Kind != placement.OK {
		return r
	}
	return l.lacksTime(batch, worker)
}

// whyIneligible returns what a worker lacks to run a batch, or placement.OK.
func (l *Ledger) whyIneligible(batch *batch, worker *workers.Worker) placement.Reason {
	stage := batch.stage
	if r := stage.group.missing(worker); r.Kind != placement.OK {
		return r
	}
	if quota := stage.job.user.quota; quota > 0 && stage.group.memorySlots(worker) > quota {
		return placement.Reason{Kind: placement.MemoryOverQuota}
	}
	if x := stage.ineligibilities.find(worker, l.now); x != nil {
		return placement.Reason{Kind: verdict.PolicyByClass[x.class].IneligibilityKind, Detail: x.reason}
	}
	switch x := batch.ineligibilities.find(worker, l.now); {
	case x == nil, x.class == model.ClassDiskFull && model.IsBadRecordSearch(batch.kind):
		return placement.Reason{}
	case batch.kind == model.KindExecute:
		return placement.Reason{Kind: verdict.PolicyByClass[x.class].IneligibilityKind, Detail: x.reason}
	default:
		return placement.Reason{Kind: verdict.PolicyByClass[x.class].IneligibilityKind}
	}
}

// hasUnleased reports whether the stage has necessary work without a lease: free positions, or a batch that is
// ready to run.
func (s *stage) hasUnleased() bool {
	last := s.enoughAt()
	return s.free.PositionCount > 0 && s.free.List[0].From <= last || len(s.ready) > 0 && s.ready[0].from <= last
}

// next returns the stage's next batch to lease, or nil.
func (l *Ledger) next(stage *stage) *batch {
	for _, batch := range stage.ready {
		if l.leasable(batch) {
			return batch
		}
	}
	if from, to, ok := l.uncut(stage); ok {
		return &batch{stage: stage, kind: stage.kind(), from: from, to: to, uncut: true}
	}
	if l.lacksExecutor(stage) {
		return stage.newExecutor()
	}
	return nil
}

// uncut returns the stage's first free range, and whether it may be leased.
func (l *Ledger) uncut(stage *stage) (from, to model.Position, ok bool) {
	if !stage.inputsFit() {
		return 0, 0, false
	}
	i := 0
	if stage.withheld > 0 {
		i = stage.free.FirstEndingAfter(stage.withheld)
	}
	if i >= len(stage.free.List) {
		return 0, 0, false
	}
	from = max(stage.free.List[i].From, stage.withheld)
	to = stage.wholeCalls(from, stage.free.List[i].To)
	return from, to, from < to && from <= l.readable(stage)
}

// leasable reports whether a ready batch may be leased now, judging only by its position in the stage.
func (l *Ledger) leasable(batch *batch) bool {
	stage := batch.stage
	return batch.from >= stage.withheld && batch.from <= l.readable(stage) && stage.inputsFit()
}

// inputsFit reports whether the stage's inputs are few and small enough to be sent in a lease.
func (s *stage) inputsFit() bool { return !s.awaitsSpill && !s.tooManyInputs }

// unorderedLead is the factor by which UnreadOutputs is raised for an unordered result. Such a result needs a
// higher limit: the outputs that follow a slow batch count as unread even after they have been sent.
const unorderedLead = 50

// readable returns the last position at which a batch may start. In a serial stage, that is the end of the
// previous batch. For a read-once result, it applies backpressure: if too much of the result is unread, only the
// batch that the reader needs next may start. Outputs that were already sent don't count toward UnreadOutputs.
func (l *Ledger) readable(stage *stage) model.Position {
	durable := stage.durable
	if stage.role == roleStream {
		return durable.DonePrefixEnd
	}
	if consumer := stage.consumer(); consumer != nil {
		return min(l.feedable(stage, consumer), stage.job.failing.lastBefore(stage.index))
	}
	read := max(stage.job.ResultReadPosition, stage.job.sent)
	most := l.cfg.UnreadOutputs
	if stage.job.DeliversUnordered(stage.index) {
		most *= unorderedLead
	}
	// While workers hold outputs, no client may read the result (see MayLoseResult), so don't wait for a reader.
	hasReader := durable.KeepsOutputsSeparate && !stage.plan.GetFeeds() && !stage.job.HasLocalOutputs()
	if !hasReader || durable.OutputBytes < l.cfg.UnreadBytes && len(durable.DoneRanges.List)-durable.DoneRanges.FirstEndingAfter(read) < most {
		return stage.enoughAt()
	}
	if read == durable.DonePrefixEnd {
		return durable.DonePrefixEnd
	}
	return -1
}

// cutFor returns a batch that starts at the beginning of a free range, and is sized for the given worker. It
// doesn't add the batch to the stage's batches.
func (l *Ledger) cutFor(stage *stage, worker *workers.Worker, from, to model.Position) batch {
	ask := l.askForWorker(stage, worker)
	ask.AllowsTrialSize = true
	batch := batch{stage: stage, kind: stage.kind(), from: from, to: l.batchEnd(stage, from, to, ask)}
	if ask.PositionsPerSecond > 0 && !l.endsInTime(&batch, worker, 1) {
		// Size the batch for only half of the worker's remaining time, because the batch may end at a later
		// position than requested.
		fits := stage.pace.withLink(worker) * (worker.AllocationEndsAt.Sub(l.now) - endSlack).Seconds() / 2
		ask.MaxPositions = model.Position(max(min(fits, float64(batch.to-from)), 1))
		batch.to = min(batch.to, l.batchEnd(stage, from, to, ask))
	}
	return batch
}

// askForWorker is like askFor, with the measurements of one worker.
func (l *Ledger) askForWorker(stage *stage, worker *workers.Worker) batching.SizeRequest {
	ask := l.askFor(stage, stage.pace.of(worker))
	ask.Cost = stage.costs.on(worker)
	return ask
}

// askFor collects the values that package batching needs to size a stage's next batch for a worker of the given speed.
func (l *Ledger) askFor(stage *stage, speed float64) batching.SizeRequest {
	ask := batching.SizeRequest{
		FreePositions:      stage.free.PositionCount,
		Slots:              l.slotsFor(stage),
		InputStillGrowing:  stage.durable.InputStillGrowing,
		PositionsPerSecond: speed,
		Cost:               stage.costs.latest,
		Timeout:            l.sizingTimeLimit(stage),
		MaxPositions:       stage.durable.MaxBatchPositions,
		BroadcastBytes:     stage.input.BroadcastBytes,
		IsComputeHeavy:     stage.wasRebalanced || stage.runsUsersCode(),
		RunsUserCode:       stage.runsUsersCode(),
	}
	// Raise the size limit to the largest successful batch. If such a batch fitted into memory, the earlier
	// failure was caused by a record and not by the batch size.
	if ask.MaxPositions > 0 {
		ask.MaxPositions = max(ask.MaxPositions, stage.durable.LargestBatchPositions)
	}
	// Also count the slots that pools will add. Otherwise a pool's first worker would get the whole stage.
	if bySlots := speed == 0 || stage.partitioned(); bySlots && ask.IsComputeHeavy {
		ask.Slots = max(ask.Slots, l.expectedSlots(stage))
	}
	return ask
}

// batchEnd returns the end position for a new batch that starts at the beginning of a free range.
func (l *Ledger) batchEnd(stage *stage, from, to model.Position, ask batching.SizeRequest) model.Position {
	switch {
	case stage.partitioned():
		return stage.input.NextBatchEnd(from, to, &l.cfg.Sizes, l.cfg.LargeStageBytes, ask)
	case !stage.hasRecords():
		return to
	case stage.sizedByCalls():
		if stage.limited() {
			ask.MaxPositions = min(cmp.Or(ask.MaxPositions, endOfInput), stage.callsForLimit(ask.Slots))
		} else {
			ask.DownstreamCapacity = l.mostFor(stage)
		}
		return stage.callPace.NextBatchEnd(stage.layout, from, to, &l.cfg.Sizes, ask)
	case stage.limited():
		probe := stage.layout.MaxSizeForLimitQuery(&l.cfg.Sizes, stage.plan.GetPrefixLimit(), stage.durable.DonePrefixEnd, ask.Slots)
		ask.MaxPositions = min(cmp.Or(ask.MaxPositions, probe), probe)
	}
	return stage.layout.NextBatchEnd(from, to, &l.cfg.Sizes, ask)
}

// pace is the speed of workers in a stage, in positions per second. It excludes the time spent waiting for a
// network link. It is 0 while unknown.
type pace struct {
	mean   float64
	link   float64 // additional seconds per position spent on a network link
	worker map[model.WorkerID]float64
}

// smoothing is the weight of a new measurement in the moving average of a pace.
const smoothing = 0.3

func (p *pace) learn(worker *workers.Worker, positions model.Position, took, onLink model.Duration) {
	measured := float64(positions) / max(took.Seconds(), 1e-6)
	link := onLink.Seconds() / float64(max(positions, 1))
	smooth := func(old float64) float64 {
		if old == 0 {
			return measured
		}
		return old + smoothing*(measured-old)
	}
	if p.worker == nil {
		p.worker = map[model.WorkerID]float64{}
		p.link = link
	}
	p.link += smoothing * (link - p.link)
	p.mean, p.worker[worker.ID] = smooth(p.mean), smooth(p.worker[worker.ID])
	worker.RelativeSpeed += smoothing * (measured/p.mean - worker.RelativeSpeed)
}

// guess estimates the pace from a previous leader's totals or a running batch's progress.
func (p *pace) guess(positions float64, took time.Duration) {
	if positions > 0 && took > 0 {
		p.mean = positions / took.Seconds()
	}
}

// of returns a worker's pace in the stage. If the worker has no measurement yet, it returns the stage's mean pace,
// scaled by the worker's relative speed.
func (p *pace) of(worker *workers.Worker) float64 {
	if own := p.worker[worker.ID]; own > 0 {
		return own
	}
	return p.mean * worker.RelativeSpeed
}

// withLink returns a worker's pace, including the time spent on a network link.
func (p *pace) withLink(worker *workers.Worker) float64 {
	own := p.of(worker)
	return own / (1 + own*p.link)
}

// estimate returns the batch's expected duration on a worker, or 0 if it is unknown.
func (b *batch) estimate(worker *workers.Worker) model.Duration {
	return b.timeAt(b.stage.pace.withLink(worker))
}

// ownEstimate is like estimate, but excludes the time spent waiting for a network link.
func (b *batch) ownEstimate(worker *workers.Worker) model.Duration {
	return b.timeAt(b.stage.pace.of(worker))
}

// timeAt returns the batch's duration at a pace, or 0 if it is unknown.
func (b *batch) timeAt(speed float64) model.Duration {
	// The pace applies only to the stage's normal batches, not to executors or to searches for a bad record.
	if speed == 0 || b.kind != b.stage.kind() {
		return 0
	}
	return model.Duration(min(float64(b.to-b.from)/speed, 3600) * 1e9)
}

// short reports whether a batch is short enough to be queued at a busy worker. Long batches wait at the
// coordinator instead, where the next free slot on any worker can take them.
func (b *batch) short(worker *workers.Worker) bool {
	d := b.estimate(worker)
	return d > 0 && d <= worker.MaxPrefetchDuration && !b.mayShare()
}
