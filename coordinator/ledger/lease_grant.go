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
	leases      []*lease
	groups      []*group     // the groups that the worker is a member of
	due         model.Time   // when the worker's next timer fires
	reservation *reservation // nil if the worker is not reserved
	streamSlots []streamSlots
	drivers     int           // how many of the leases are drivers
	idle        []idleProcess // the worker's idle processes, oldest first
	// wholeYieldsUntil is set when a whole-worker batch is preempted on this worker. Until that time, other batches of
	// the same priority go first. Otherwise the preempted batch would take the worker back at once.
	wholeYieldsUntil model.Time
	// stalled stops the ledger from queueing leases at the worker, until the worker has a free slot again.
	stalled bool
	// failures holds the latest failed attempts, the newest first. They are only for display.
	failures []placement.FailedAttempt
}

// match grants leases at the end of a step. It serves the workers that the step's event has affected (see wake).
// If new work has appeared, it also offers that work to all other workers, starting with the idle workers.
func (l *Ledger) match() {
	l.feedWoken()
	for again := true; again; again = l.newWork {
		for l.newWork {
			l.newWork = false
			l.offerRound()
			l.feedWoken()
		}
		// Slot sharers can bring a job to its concurrency limit. The job then frees its reserved worker for other
		// work, so the loop may repeat.
		l.grantSlotSharers()
	}
	clear(l.woken)
	l.woken = l.woken[:0]
}

// feedWoken grants leases to the workers that this step has woken. If there is new work, it is offered to free
// slots before any of it is queued at a busy worker.
func (l *Ledger) feedWoken() {
	for _, worker := range l.woken {
		isGPUWorker := worker.GPUs > 0 && worker.IsReady()
		// A stream's driver keeps its slot, even on a worker with GPUs.
		if l.newWork && isGPUWorker && len(l.loads[worker].streamSlots) == 0 {
			l.fillCPUWorkers()
		}
		for (worker.Availability() != workers.QueueOnly || !l.newWork) && l.feed(worker) {
		}
	}
}

// fillCPUWorkers grants leases to the free slots of workers without GPUs, until these take no more. It runs before new
// work is offered to a worker with GPUs. Older work needs no such search, because every free slot has refused it.
func (l *Ledger) fillCPUWorkers() {
	for again := true; again; {
		again = false
		for worker := range l.fleet.WithAvailability(workers.Idle, workers.HasFreeSlot) {
			if !l.hasCPUDemand() {
				return
			}
			if granted := l.feed(worker); granted {
				l.fleet.MoveToBack(worker)
				again = true
			}
		}
	}
}

// offerRound offers one lease to each worker that wants work. If any worker takes a lease, it schedules another
// round. If a worker with GPUs has a free slot, it first fills the workers without GPUs.
func (l *Ledger) offerRound() {
	first := workers.Idle
	if l.fleet.HasFreeGPUWorker() {
		l.fillCPUWorkers()
		first = workers.IdleWithGPU
	}
	if !l.hasDemand() {
		return
	}
	for h := first; h < workers.NumAvailabilities; h++ {
		for worker := range l.fleet.WithAvailability(h) {
			if granted := l.feed(worker); granted {
				l.fleet.MoveToBack(worker)
				l.newWork = true
				if !l.hasDemand() {
					return
				}
			} else if h == workers.QueueOnly {
				// Skip the remaining busy workers. Each asks for work when one of its leases ends.
				return
			}
		}
	}
}

// feed grants a worker its next lease, and reports whether it did. If the worker is busy and the next batch is too
// long to be queued there, the worker gets no lease at all. If it got a shorter batch instead, short batches would
// take every slot that becomes free, and the long batch would starve.
func (l *Ledger) feed(worker *workers.Worker) bool {
	load := l.loads[worker]
	if load != nil && load.reservation != nil {
		l.updateStall(load.reservation)
		l.dropStaleReservation(load.reservation)
	}
	if worker.Availability() == workers.Unavailable {
		return false
	}
	if hasDriver := l.fillStreamSlots(worker); hasDriver {
		return true
	}
	// whole is a batch that needs the whole worker. Other batches of the same priority go first.
	var whole *batch
	// passedOver is the first user with a running job that lacks room here. That job isn't starving, so it reserves
	// nothing, but other users must not reserve the worker ahead of their turn either.
	var passedOver *user
	for job := range l.fairTurns(worker) {
		if whole != nil && job.Settings.Priority < whole.stage.job.Settings.Priority {
			break
		}
		switch batch, busy := l.chooseOf(job, worker); {
		case batch != nil && batch.wantsAll() && l.now < load.wholeYieldsUntil:
			whole = cmp.Or(whole, batch)
		case batch != nil:
			l.grant(batch, worker)
			return true
		case busy:
			return false
		case passedOver == nil || passedOver == job.user:
			large := l.nextLargeBatch(job.firstOffered(), worker)
			if large == nil {
				continue
			}
			if job.leases > 0 {
				passedOver = job.user
			} else {
				l.tryReserve(large, worker)
			}
		}
	}
	if whole != nil {
		l.grant(whole, worker)
	}
	return whole != nil
}

// maxAvoided limits the ready batches that a worker passes over because they wait for other hosts. Otherwise each step
// would offer each of them to each idle worker.
const maxAvoided = 16

// choose returns the stage's first batch that can run on a worker. It prefers a ready batch to cutting a new
// batch. If the batch could run but the worker has no free slot, choose returns nil, and the result busy is true.
func (l *Ledger) choose(stage *stage, worker *workers.Worker) (batch *batch, busy bool) {
	if l.lacksExecutor(stage) {
		batch = stage.newExecutor()
		if reason := l.fit(batch, worker).Kind; reason != placement.OK {
			return nil, reason == placement.NoFreeSlot
		}
		return batch, false
	}
	if stage.breaker.until > 0 {
		return l.trial(stage, worker), false
	}
	avoided := 0
	for _, ready := range stage.ready {
		if avoided == maxAvoided {
			break
		} else if !l.leasable(ready) {
			continue
		}
		switch l.fit(ready, worker).Kind {
		case placement.OK:
			return ready, false
		case placement.NoFreeSlot:
			return nil, true
		case placement.NeedsIdleWorker:
			l.tryReserve(ready, worker)
		case placement.HostAvoided, placement.HostExcluded:
			avoided++
		}
	}
	return l.chooseNew(stage, worker)
}

// chooseNew is like choose, but cuts a new batch from the stage's free positions.
func (l *Ledger) chooseNew(stage *stage, worker *workers.Worker) (batch *batch, busy bool) {
	from, to, ok := l.uncut(stage)
	if !ok {
		return nil, false
	}
	next := l.cutFor(stage, worker, from, to)
	if reason := l.fit(&next, worker).Kind; reason != placement.OK {
		return nil, reason == placement.NoFreeSlot
	}
	return l.addBatch(stage, next.from, next.to), false
}

// spreads reports whether a batch should use several slots, because it covers its whole stage and is large enough.
func (l *Ledger) spreads(batch *batch) bool {
	// Such a batch makes one call at a time, so it can't use more slots.
	if batch.stage.mayStop() {
		return false
	}
	return batch.coversStage() && (batch.stage.partitioned() || l.bytesOf(batch) >= l.cfg.LargeStageBytes)
}

// takesFreeSlots reports whether a batch that can use several slots gets all free slots of its worker. A batch
// with many slots is the first to be preempted. So a batch gets only one slot if it was preempted before. The same
// applies if the batch can't be rerun and other users may need the slots.
func (l *Ledger) takesFreeSlots(batch *batch) bool {
	mayRiskPreemption := !batch.runsOnce() || l.cfg.InProcessWorker
	return l.spreads(batch) && batch.slots == usualSlots && mayRiskPreemption
}

// grant leases a batch to a worker that has credit.
func (l *Ledger) grant(batch *batch, worker *workers.Worker) {
	stage := batch.stage
	slots := batch.stage.slotsOn(worker)
	if batch.wantsAll() || l.takesFreeSlots(batch) {
		slots = worker.FreeSlots()
		if u := stage.job.user; u.quota > 0 && !batch.wantsAll() {
			slots = min(slots, u.quota-u.slots)
		}
		slots = max(slots, 1)
	}
	worker.LeaseCredit--
	l.meterSlots(stage)
	l.grantSlots(batch, worker, slots)
}

// grantSlots leases a batch with the given number of slots. The number is 0 for a slot sharer, which shares another
// lease's slot. All new leases are created here. Leases that a worker already has are taken over by adopt.
func (l *Ledger) grantSlots(batch *batch, worker *workers.Worker, slots int) {
	l.lastLease++
	stage := batch.stage
	if stage.breaker.until > 0 {
		stage.breaker.began = l.now
		stage.breaker.ancestor = batch.ancestor()
		l.scheduleJob(stage.job, l.now.Add(l.cfg.Stuck), l.jobDue)
	}
	if job := stage.job; job.Settings.Replaces != 0 && job.LatestCheckpoint() == nil {
		// The lease depends on the plan or the latest checkpoint of the replaced job, so include all facts so far
		// in its required facts.
		stage.requiredFacts = l.state.FactCount
	}
	gpus := l.freeGPUs(stage, worker)
	lease := l.assign(batch, worker, model.Fence{LogID: l.log, Term: l.term, LeaseNumber: l.lastLease, RequiredFacts: stage.requiredFacts}, slots)
	lease.gpus = gpus
	lease.partner = l.choosePartner(stage, worker)
	l.takeProcess(lease)
	// An item's failed invocation is never skipped anyway.
	invocations := stage.plan.GetInvocations()
	batch.promisedOtherHost = invocations != nil && !invocations.OfItems && l.mayTryElsewhere(batch, worker)
	if !model.IsBadRecordSearch(batch.kind) {
		stage.blame.RecordLease(l.now, worker.Host)
	}
	g := Grant{Worker: worker.ID, Session: worker.Session, Lease: l.describe(lease)}
	// A commit changes the output and can't be undone, so its grant must wait for the log.
	if stage.commits() {
		g.After = stage.requiredFacts
	}
	if batch.runsOnce() {
		l.logStart(lease)
		g.After = l.state.FactCount
	}
	if batch.kind == model.KindProcess {
		l.handOut(batch)
		g.After = max(g.After, stage.handedOutBy(batch.to), batch.retryLogged)
	}
	l.order(g)
}

// handOut logs a HandedOut fact, which raises the position up to which the stage may be leased. The position rises
// in fixed steps. The fact is logged when the leases come within half a step of the current limit. So the fact is
// usually durable before a grant needs it.
func (l *Ledger) handOut(batch *batch) {
	stage := batch.stage
	at := stage.durable.LeaseHighWater
	step := stage.durable.LeaseHighWaterStep()
	if batch.to+step/2 <= at || at >= stage.durable.PositionCount {
		return
	}
	r := batch.rangeOf()
	r.To = min(max(batch.to, at)+step, stage.durable.PositionCount)
	l.record(&facts.HandedOut{Range: r.Proto()})
	stage.handOuts = append(stage.handOuts, handOut{beyond: at, facts: l.state.FactCount})
}

// handOut remembers a HandedOut fact that this leader has logged. Such a fact raises the position up to which a
// stage may be leased.
type handOut struct {
	beyond model.Position // the limit before this fact; later positions need the fact
	facts  uint64         // the number of facts up to and including this one
}

// handedOutBy returns how many facts must be durable before a lease may extend to the given position. If the lease
// were sent earlier, the next leader might not know that the position was handed out, and would grant the range
// again.
func (s *stage) handedOutBy(to model.Position) uint64 {
	for _, h := range slices.Backward(s.handOuts) {
		if to > h.beyond {
			return h.facts
		}
	}
	return 0
}

// coversStage reports whether the batch covers its whole stage.
func (b *batch) coversStage() bool {
	durable := b.stage.durable
	return b.kind == model.KindProcess && b.to-b.from == durable.PositionCount && !durable.InputStillGrowing
}

// bytesOf is the size of a batch's input.
func (l *Ledger) bytesOf(batch *batch) int64 {
	stage := batch.stage
	if stage.hasRecords() {
		return stage.layout.EstimateBytes(batch.from, batch.to)
	}
	return stage.input.BroadcastBytes + stage.input.PartitionedBytes/int64(stage.durable.PositionCount)*int64(batch.to-batch.from)
}

// assign creates a lease, and charges it to its worker, job and user.
func (l *Ledger) assign(batch *batch, worker *workers.Worker, fence model.Fence, slots int) *lease {
	lease := &lease{
		fence:   fence,
		batch:   batch,
		kind:    batch.kind,
		worker:  worker,
		granted: l.now,
		slots:   slots,
		limit:   l.timeout(batch),
		callFor: l.callFor(batch, worker),
	}
	if lease.isSlotSharer() {
		lease.running = true
		lease.began = l.now
		l.historyBegin(lease)
	} else if lease.executes() {
		l.addExecutor(lease)
	} else if batch.mayShare() {
		l.addSlotOwner(lease)
	}
	lease.cost = int64(max(batch.estimate(worker), l.cfg.Sizes.MinDuration)) * int64(slots)
	lease.alone = batch.isolated && worker.LeaseCount == 0
	batch.enter(batchLeased)
	batch.lease = lease
	batch.tries++
	l.leases[fence] = lease
	l.lastGrant = l.now
	load := l.loads[worker]
	// If an isolated lease runs on this worker, it is no longer alone. That can only happen when a lease is
	// adopted.
	if len(load.leases) > 0 {
		load.leases[0].alone = false
	}
	load.leases = append(load.leases, lease)
	l.noteWarmWorker(batch.stage, worker)
	if lease.drives() {
		load.drivers++
		// The stream now has a driver, so other workers may get its executors.
		l.newWork = true
	}
	l.fillSlots(worker)
	load.stalled = load.stalled && !lease.running
	l.fleet.OccupySlots(worker, slots)
	l.updateCrowded(worker)
	l.scheduleCheck(worker)

	job := batch.stage.job
	if r := job.reservation; r != nil && r.isFor(batch) && !lease.isSlotSharer() {
		l.unreserve(r)
	}
	batch.stage.leases++
	job.leases++
	job.user.slots += slots
	job.waitingSince = l.now
	job.runnableAt = l.now
	s := job.share
	if s.owed {
		s.owed = false
		s.preemptAt = l.now
	}
	s.clock = max(s.clock, job.virtualTime-float64(job.pendingCost)/float64(job.weight))
	job.pendingCost += lease.cost
	job.charge(lease.cost)
	l.requeue(job)
	l.notifyJob(job.ID)
	return lease
}

// describe builds the lease that is sent to the worker.
func (l *Ledger) describe(lease *lease) *workpb.Lease {
	batch := lease.batch
	stage := batch.stage
	job := batch.stage.job
	d := &workpb.Lease{
		Fence: lease.fence.Proto(), Kind: batch.kind, Range: batch.rangeOf().Proto(), Batch: batch.number, Attempt: batch.tries,
		Timeout: model.DurationOrNil(l.timeout(batch)), Slots: uint32(lease.slots), Gpus: uint64(lease.gpus), MayRestart: batch.mayRestart(),
		CallFor: model.DurationOrNil(lease.callFor), SlotSharer: lease.isSlotSharer(), LastCall: batch.lastCall,
		MaySkipInvocations: batch.maySkipInvocations(),
		MayReturnRecords:   lease.mayReturnRecords(),
		TriesElsewhere:     batch.promisedOtherHost,
		MayPostpone:        batch.mayPostpone(),
		FirstRetry:         batch.firstRetry,
		HasSuccessfulCall:  stage.hasSuccessfulCall(),
		Partner:            lease.partner,
	}
	if bad, may := uint64(job.countedBad()), stage.maxBad(nil); bad < may {
		d.MaySkip = may - bad
	}
	if batch.kind == model.KindDeadLetter && (batch.failedBefore() || batch.isLeftToNextRun()) {
		d.MaySkip = anyBad
	}
	if model.IsBadRecordSearch(batch.kind) {
		d.Failure = batch.lastErr.failure
		d.Failed = batch.processFailures
		d.FailedAttempt = batch.lastErr.attempt
		if d.Failure == nil {
			d.Failure = &pb.Failure{Message: spentReason(batch), ExitStatus: -1}
		}
	}
	if stage.plan == nil || stage.plan.Replans {
		d.FleetSlots = uint32(min(l.slotsFor(stage), cmp.Or(job.user.quota, math.MaxInt)))
	}
	switch {
	case stage.role == roleMerge:
		for i := stage.durable.DoneRanges.FirstEndingAfter(batch.from); i < len(stage.durable.DoneRanges.List) && stage.durable.DoneRanges.List[i].From < batch.to; i++ {
			d.Inputs = appendOutput(d.Inputs, stage.durable.DoneRanges.List[i].Value)
		}
		return d
	case lease.executes():
	case stage.role == roleStream:
		before := job.LatestCheckpoint()
		if old := l.state.Job(model.JobID(job.Settings.Replaces)); before == nil && old != nil {
			before = old.LatestCheckpoint()
		}
		d.Inputs = appendOutput(nil, before)
	default:
		d.Splits = batch.splits()
	}
	for _, r := range stage.reads {
		switch {
		case r.Table != "":
			d.Tables = append(d.Tables, &workpb.Outputs{Outputs: batch.inputs(r)})
		case stage.overRecords():
			d.Inputs, d.InputsFrom = batch.numberedInputs()
		default:
			d.Inputs = batch.inputs(r)
		}
	}
	return d
}

// splits returns the parts of the source that a batch reads, if any. If the plan keeps its files in a file list,
// the result has only the first and the last split, without file names.
func (b *batch) splits() []*workpb.Split {
	stage := b.stage
	p := b.stage.job.Plan
	switch {
	case !stage.scans():
		return nil
	case p.FileList != nil:
		return stage.layout.FirstAndLastSplit(b.from, b.to)
	}
	splits := stage.layout.Splits(b.from, b.to)
	for _, s := range splits {
		s.Source = model.WithoutCutPoints(p.Fragments[s.Fragment])
	}
	return splits
}

func appendOutput(list []*workpb.Output, o *workpb.Output) []*workpb.Output {
	if o == nil {
		return list
	}
	return append(list, o)
}
