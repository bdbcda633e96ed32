package ledger

import (
	"cmp"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// These constants set the interval between searches for stragglers, which ranges from raceEvery to raceSeldom.
// Each active lease adds racePerLease to the interval, so that searching takes a bounded fraction of the time.
const raceEvery, raceSeldom, racePerLease = 50 * time.Millisecond, time.Second, 100 * time.Microsecond

// raceIn returns the time until the next search for stragglers. It grows with the age of the
// youngest lease.
func (l *Ledger) raceIn() time.Duration {
	return min(max(raceEvery, l.now.Sub(l.lastGrant)/8, time.Duration(len(l.leases))*racePerLease), raceSeldom)
}

// race reruns the ranges of stragglers on free slots. The first result wins (speculative execution: M. Zaharia et
// al., Improving MapReduce Performance in Heterogeneous Environments, OSDI 2008).
func (l *Ledger) race() {
	if l.cfg.Race == 0 || l.now < l.raceAt || len(l.leases) == 0 {
		return
	}
	l.raceAt = l.now.Add(l.raceIn())
	l.tickAt(l.raceAt)
	stages, slots := l.racing(), 0
	for w := range l.loads {
		slots += w.Slots
	}
	for _, h := range []workers.Demand{workers.Idle, workers.Spare} {
		for w := range l.fleet.WithDemand(h) {
			t := l.slowest(w, stages, slots)
			if t == nil {
				// Stop searching: if this worker finds no straggler, the other workers probably won't either.
				break
			}
			l.speculate(t, w)
			l.fleet.MoveToBack(w)
		}
	}
	if !l.catchingUp() {
		for _, k := range stages {
			l.cancelSuperseded(k)
			l.recut(k)
		}
	}
	l.match()
}

// speculates reports whether the stage's batches may get speculative attempts, so that a batch runs twice at the
// same time. If the stage runs the user's code, which may have side effects, the user must have allowed this.
func (k *stage) speculates() bool {
	if given := k.job.Settings.Speculate; given != nil {
		return *given
	}
	return !k.runsUsersCode()
}

// racing returns the stages that have leases and allow speculation, sorted by job and stage.
func (l *Ledger) racing() (stages []*stage) {
	found := map[*stage]bool{}
	for _, x := range l.leases {
		if k := x.batch.stage; !found[k] && k.speculates() {
			found[k] = true
			stages = append(stages, k)
		}
	}
	slices.SortFunc(stages, func(a, b *stage) int { return cmp.Or(cmp.Compare(a.job.ID, b.job.ID), cmp.Compare(a.index, b.index)) })
	return stages
}

// cancelSuperseded cancels the original attempt of a straggler whose range is being rerun in parts. It does so if
// that attempt makes no progress and its slot is needed. The slot is needed if no slot is free, or if a batch
// waits for that whole worker.
func (l *Ledger) cancelSuperseded(k *stage) {
	for _, x := range slices.Clone(k.duplicates) {
		needed := l.fleet.Free == 0 || l.loads[x.worker].reservation.job != nil
		if needed && l.now.Sub(x.progressAt) > 2*l.cfg.Stuck {
			l.end(x, superseded, "the batch was split, and its parts need the slot")
		}
	}
}

// speculate starts a speculative attempt at a running batch. The original lease continues, but the batch's range
// becomes free and is cut again. The worker w gets the first part.
func (l *Ledger) speculate(t *batch, w *workers.Worker) {
	k := t.stage
	// Mark the range so that it is not raced twice. An oversized batch is exempt, because its parts may straggle
	// too.
	if !l.tooLarge(t, w, t.ownEstimate(w)) {
		k.raced.Add(t.from, t.to)
	}
	l.detachLease(t)
	t.enter(batchDropped)
	k.free.Add(t.from, t.to)
	next := l.cutFor(k, w, t.from, t.to)
	l.grant(l.addBatch(k, next.from, next.to), w)
	l.newWork = true
	l.requeue(k.job)
}

// detachLease separates a running lease from its batch, and turns the lease into a duplicate. The lease's outcome
// still counts if it is the first to arrive for the range.
func (l *Ledger) detachLease(t *batch) {
	t.lease.duplicate = true
	t.lease.noteCalled()
	t.stage.duplicates = append(t.stage.duplicates, t.lease)
	t.enter(batchUndecided)
}

// silentFor returns how long a lease has made no progress, or 0 if the lease has not started.
func (l *Ledger) silentFor(x *lease) time.Duration {
	if !x.started {
		return 0
	}
	return l.now.Sub(x.progressAt)
}

// slowest returns the running batch for which a speculative attempt on w would save the most time. It returns nil
// if no batch is worth it, or if there are already too many duplicate leases.
func (l *Ledger) slowest(w *workers.Worker, stages []*stage, slots int) (found *batch) {
	shared, most := 0, time.Duration(0)
	for _, k := range stages {
		if k.role == roleMerge || k.runsOnce() {
			continue
		}
		shared += len(k.duplicates)
		for i := range k.batches.List {
			t := k.batches.List[i].Value
			if saved := l.timeSaved(t, w); saved > most {
				found, most = t, saved
			}
		}
	}
	if shared >= max(1, slots/raceDivisor) {
		return nil
	}
	return found
}

// raceDivisor limits speculative execution to half of the slots.
const raceDivisor = 2

// mayRace reports whether a batch is running and may get a speculative attempt.
func (t *batch) mayRace() bool {
	switch k := t.stage; {
	case t.phase != batchLeased || t.lease.waits():
		return false
	// A stream is never raced: it is slow only because it waits for input.
	case k.endless():
		return false
	// A sender is never raced, because two senders would keep locking each other out of the sink.
	case k.role == roleSend:
		return false
	// A batch that has failed or crashed before is probably slow because of its data, so another worker wouldn't
	// help.
	case t.firstFailure > 0 || t.isolated:
		return false
	}
	return !t.stage.raced.Overlaps(t.from, t.to)
}

// timeSaved returns how much sooner a running batch would finish if the worker w ran it from the start. It returns
// 0 if the gain is too small.
func (l *Ledger) timeSaved(t *batch, w *workers.Worker) time.Duration {
	x := t.lease
	if !t.mayRace() || x.worker == w {
		return 0
	}
	if age := x.ownTime(l.now); t.kind == plan.KindPlan && age > l.cfg.Stuck && l.fit(t, w).Kind == why.Nothing {
		// Planning has no expected duration, so use the lease's age as the gain.
		return age
	}
	if t.kind != plan.KindProcess {
		return 0
	}
	left, fromStart := l.timeLeft(x), t.ownEstimate(w)
	// There is no estimate for the batch, so compare the two workers by their relative speeds.
	if fromStart == 0 {
		left = x.ownTime(l.now)
		fromStart = time.Duration(float64(left) * max(x.worker.Speed, 0.01) / w.Speed)
	}
	if l.tooLarge(t, w, fromStart) {
		// The batch would be cut into parts, one for each free slot.
		fromStart /= time.Duration(1 + l.fleet.Free)
	}
	// Add the link time, because a new attempt would have to fetch the input again.
	fromStart += t.estimate(w) - t.ownEstimate(w)
	if left < raceEvery || float64(left) < l.cfg.Race*float64(fromStart) || l.fit(t, w).Kind != why.Nothing {
		return 0
	}
	return left - fromStart
}

// tooLarge reports whether a batch is oversized: with the speed that is known by now, its range would be cut into
// several batches.
func (l *Ledger) tooLarge(t *batch, w *workers.Worker, takes time.Duration) bool {
	if takes < 2*l.cfg.Sizes.Target || !t.ofRecords() || !t.stage.cutsAnywhere() {
		return false
	}
	next := l.cutFor(t.stage, w, t.from, t.to)
	return next.kind == plan.KindProcess && next.to-t.from < (t.to-t.from)/2
}

// timeLeft estimates a lease's remaining time, excluding link time. It makes one estimate from the lease's
// progress and one from the stage's pace, and takes the longer, because programs read ahead. A lease that is
// overdue or makes no progress is expected to take as long again as it has already run.
func (l *Ledger) timeLeft(x *lease) time.Duration {
	age := x.ownTime(l.now)
	usual := x.batch.ownEstimate(x.worker)
	if size := l.bytesOf(x.batch); x.read.GetBytes() > 0 && x.read.GetBytes() < size {
		whole := time.Duration(float64(x.ownAtProgress) * float64(size) / float64(x.read.GetBytes()))
		return max(whole-age, usual-age, age-x.ownAtProgress-2*x.worker.Heartbeat)
	}
	if usual > age {
		return usual - age
	}
	return age
}

// progress records a lease's progress.
func (l *Ledger) progress(x *lease, p *workpb.Progress) {
	// Update the status only when it changes within a lease. A new lease has no status at first, and must not
	// erase the previous status.
	if k := x.batch.stage; k.role == roleStream && p.Status != x.read.GetStatus() {
		k.status = p.Status
		l.notifyJob(k.job.ID)
	}
	if !x.started || !sameProgress(p, x.read) {
		x.started, x.read, x.progressAt, x.ownAtProgress = true, p, l.now, x.ownTime(l.now)
		l.estimatePace(x)
	}
}

func sameProgress(a, b *workpb.Progress) bool {
	return a.GetRecords() == b.GetRecords() && a.GetBytes() == b.GetBytes() && a.GetStatus() == b.GetStatus()
}

// estimatePace guesses a stage's pace from a running batch, if there is no measurement yet.
func (l *Ledger) estimatePace(x *lease) {
	t := x.batch
	if t.kind != plan.KindProcess || t.stage.pace.mean > 0 {
		return
	}
	if size := l.bytesOf(t); x.read.GetBytes() < size {
		t.stage.pace.guess(float64(t.to-t.from)*float64(x.read.GetBytes())/float64(size), x.ownAtProgress)
	}
}
