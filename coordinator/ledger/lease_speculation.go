package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// These constants set the interval between searches for stragglers, which ranges from speculateEvery to speculateSeldom.
// Each active lease adds speculatePerLease to the interval, so that searching takes a bounded fraction of the time.
const speculateEvery, speculateSeldom, speculatePerLease = 50 * time.Millisecond, time.Second, 100 * time.Microsecond

// speculateIn returns the time until the next search for stragglers. It grows with the age of the
// youngest lease.
func (l *Ledger) speculateIn() time.Duration {
	return min(max(speculateEvery, l.now.Sub(l.lastGrant)/8, time.Duration(len(l.leases))*speculatePerLease), speculateSeldom)
}

// speculate reruns the ranges of stragglers on free slots. The first result wins (speculative execution: M. Zaharia et
// al., Improving MapReduce Performance in Heterogeneous Environments, OSDI 2008).
func (l *Ledger) speculate() {
	if l.cfg.SpeculationFactor == 0 || l.now < l.speculateAt || len(l.leases) == 0 {
		return
	}
	l.speculateAt = l.now.Add(l.speculateIn())
	l.tickAt(l.speculateAt)
	stages := l.speculatingStages()
	slots := 0
	for worker := range l.loads {
		slots += worker.Slots
	}
	for _, h := range []workers.Availability{workers.Idle, workers.HasFreeSlot, workers.IdleWithGPU, workers.HasFreeSlotWithGPU} {
		for worker := range l.fleet.WithAvailability(h) {
			batch := l.slowest(worker, stages, slots)
			if batch == nil {
				// Stop searching: if this worker finds no straggler, the other workers probably won't either.
				break
			}
			l.startSpeculativeAttempt(batch, worker)
			l.fleet.MoveToBack(worker)
		}
	}
	if !l.catchingUp() {
		for _, stage := range stages {
			l.cancelSuperseded(stage)
			l.rebalance(stage)
		}
	}
	l.match()
}

// speculates reports whether the stage's batches may get speculative attempts, so that a batch runs twice at the
// same time. If the stage runs the user's code, which may have side effects, the user must have allowed this.
func (s *stage) speculates() bool {
	if given := s.job.Settings.Speculate; given != nil {
		return *given
	}
	return !s.runsUsersCode()
}

// speculatingStages returns the stages that have leases and allow speculation, sorted by job and stage.
func (l *Ledger) speculatingStages() (stages []*stage) {
	found := map[*stage]bool{}
	for _, lease := range l.leases {
		if stage := lease.batch.stage; !found[stage] && stage.speculates() {
			found[stage] = true
			stages = append(stages, stage)
		}
	}
	slices.SortFunc(stages, func(a, b *stage) int { return cmp.Or(cmp.Compare(a.job.ID, b.job.ID), cmp.Compare(a.index, b.index)) })
	return stages
}

// cancelSuperseded cancels the original attempt of a straggler whose range is being rerun in parts. It does so if
// that attempt makes no progress and its slot is needed. The slot is needed if no slot is free, or if a batch
// waits for that whole worker.
func (l *Ledger) cancelSuperseded(stage *stage) {
	for _, lease := range slices.Clone(stage.duplicates) {
		needed := l.fleet.FreeSlots == 0 || l.loads[lease.worker].isBeingEmptied()
		if needed && l.now.Sub(lease.progressAt) > 2*l.cfg.Stuck {
			l.end(lease, superseded, "the batch was split, and its parts need the slot")
		}
	}
}

// startSpeculativeAttempt starts a speculative attempt at a running batch. The original lease continues, but the batch's range
// becomes free and is cut again. The given worker gets the first part.
func (l *Ledger) startSpeculativeAttempt(batch *batch, worker *workers.Worker) {
	stage := batch.stage
	// Mark the range so that it is not speculated on twice. An oversized batch is exempt, because its parts may straggle
	// too.
	if !l.tooLarge(batch, worker, batch.ownEstimate(worker)) {
		stage.speculated.Add(batch.from, batch.to)
	}
	l.detachLease(batch)
	batch.enter(batchDropped)
	stage.free.Add(batch.from, batch.to)
	next := l.cutFor(stage, worker, batch.from, batch.to)
	l.grant(l.addBatch(stage, next.from, next.to), worker)
	l.newWork = true
	l.requeue(stage.job)
}

// detachLease separates a running lease from its batch, and turns the lease into a duplicate. The lease's outcome
// still counts if it is the first to arrive for the range.
func (l *Ledger) detachLease(batch *batch) {
	batch.lease.duplicate = true
	batch.lease.noteCalled()
	batch.stage.duplicates = append(batch.stage.duplicates, batch.lease)
	batch.enter(batchUndecided)
}

// silentFor returns how long a lease has made no progress, or 0 if the lease has not started.
func (l *Ledger) silentFor(lease *lease) time.Duration {
	if !lease.started {
		return 0
	}
	return l.now.Sub(lease.progressAt)
}

// slowest returns the running batch for which a speculative attempt on a worker would save the most time. It returns nil
// if no batch is worth it, or if there are already too many duplicate leases.
func (l *Ledger) slowest(worker *workers.Worker, stages []*stage, slots int) (found *batch) {
	shared := 0
	most := time.Duration(0)
	for _, stage := range stages {
		if stage.role == roleMerge || stage.runsOnce() {
			continue
		}
		shared += len(stage.duplicates)
		for i := range stage.batches.List {
			batch := stage.batches.List[i].Value
			if saved := l.timeSaved(batch, worker); saved > most {
				found = batch
				most = saved
			}
		}
	}
	if shared >= max(1, slots/speculationDivisor) {
		return nil
	}
	return found
}

// speculationDivisor limits speculative execution to half of the slots.
const speculationDivisor = 2

// maySpeculate reports whether a batch is running and may get a speculative attempt.
func (b *batch) maySpeculate() bool {
	switch stage := b.stage; {
	case b.phase != batchLeased || b.lease.waits():
		return false
	// A stream is never run speculatively: it is slow only because it waits for input.
	case stage.endless():
		return false
	// A sender is never run speculatively, because two senders would keep locking each other out of the sink.
	case stage.role == roleSend:
		return false
	// A batch that has failed or crashed before is probably slow because of its data, so another worker wouldn't
	// help.
	case b.firstFailure > 0 || b.isolated:
		return false
	}
	return !b.stage.speculated.Overlaps(b.from, b.to)
}

// timeSaved returns how much sooner a running batch would finish if the given worker ran it from the start. It returns
// 0 if the gain is too small.
func (l *Ledger) timeSaved(batch *batch, worker *workers.Worker) time.Duration {
	lease := batch.lease
	if !batch.maySpeculate() || lease.worker == worker {
		return 0
	}
	if age := lease.ownTime(l.now); batch.kind == model.KindPlan && age > l.cfg.Stuck && l.fit(batch, worker).Kind == placement.OK {
		// Planning has no expected duration, so use the lease's age as the gain.
		return age
	}
	if batch.kind != model.KindProcess {
		return 0
	}
	left := l.timeLeft(lease)
	fromStart := batch.ownEstimate(worker)
	// There is no estimate for the batch, so compare the two workers by their relative speeds.
	if fromStart == 0 {
		left = lease.ownTime(l.now)
		fromStart = time.Duration(float64(left) * max(lease.worker.RelativeSpeed, 0.01) / worker.RelativeSpeed)
	}
	if l.tooLarge(batch, worker, fromStart) {
		// The batch would be cut into parts, one for each free slot.
		fromStart /= time.Duration(1 + l.fleet.FreeSlots)
	}
	// Add the link time, because a new attempt would have to fetch the input again.
	fromStart += batch.estimate(worker) - batch.ownEstimate(worker)
	if left < speculateEvery || float64(left) < l.cfg.SpeculationFactor*float64(fromStart) || l.fit(batch, worker).Kind != placement.OK {
		return 0
	}
	return left - fromStart
}

// tooLarge reports whether a batch is oversized: with the speed that is known by now, its range would be cut into
// several batches.
func (l *Ledger) tooLarge(batch *batch, worker *workers.Worker, takes time.Duration) bool {
	if takes < 2*l.cfg.Sizes.TargetDuration || !batch.ofRecords() || !batch.stage.cutsAnywhere() {
		return false
	}
	end := l.batchEnd(batch.stage, batch.from, batch.to, l.askForWorker(batch.stage, worker))
	return end-batch.from < (batch.to-batch.from)/2
}

// timeLeft estimates a lease's remaining time, excluding link time. It makes one estimate from the lease's
// progress and one from the stage's pace, and takes the longer, because programs read ahead. A lease that is
// overdue or makes no progress is expected to take as long again as it has already run.
func (l *Ledger) timeLeft(lease *lease) time.Duration {
	age := lease.ownTime(l.now)
	usual := lease.batch.ownEstimate(lease.worker)
	if size := l.bytesOf(lease.batch); lease.read.GetBytes() > 0 && lease.read.GetBytes() < size {
		whole := time.Duration(float64(lease.ownAtProgress) * float64(size) / float64(lease.read.GetBytes()))
		return max(whole-age, usual-age, age-lease.ownAtProgress-2*lease.worker.HeartbeatInterval)
	}
	if usual > age {
		return usual - age
	}
	return age
}

// estimatePace guesses a stage's pace from a running batch, if there is no measurement yet.
func (l *Ledger) estimatePace(lease *lease) {
	batch := lease.batch
	if batch.kind != model.KindProcess || batch.stage.pace.mean > 0 {
		return
	}
	if size := l.bytesOf(batch); lease.read.GetBytes() < size {
		batch.stage.pace.guess(float64(batch.to-batch.from)*float64(lease.read.GetBytes())/float64(size), lease.ownAtProgress)
	}
}
