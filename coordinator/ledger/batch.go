package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/internal/blame"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// batch is a range of positions that has been cut from its stage's input, and is not done yet.
type batch struct {
	stage    *stage
	kind     model.LeaseKind
	from, to model.Position
	number   uint32
	// uncut marks a placeholder. It stands for the first batch of a free range, which has not been cut yet.
	uncut bool

	phase   batchPhase // changed only by the method enter
	lease   *lease     // set if and only if the phase is batchLeased
	retryAt model.Time // set if and only if the phase is batchDelayed

	slots           slotRule
	isolated        bool // the batch may crash workers, so it runs alone
	ineligibilities ineligibilities
	lastFailure     *blame.BatchFailures // nil until a failure that a worker or its host may have caused
	attemptHistory
	bisection
}

// attemptHistory is the record of a batch's attempts.
type attemptHistory struct {
	tries        uint32 // the number of leases so far
	spent        uint32 // the attempts spent since the batch's kind last changed
	lost         uint32 // how many times in a row the batch has lost its worker
	crashes      uint32 // how often its worker crashed
	lastErr      attemptError
	firstFailure model.Time // when the batch or its original batch first failed; 0 for never
	lastCall     bool       // the batch is one record whose calls have used up their retries
	ran          bool       // the batch has started, and may not start again

	promisedOtherHost bool // Lease.tries_elsewhere of the last lease
	triedElsewhere    bool // the batch has been granted its extra attempt
	// onlyLackedRoom means that all the failures behind lastFailure were full disks.
	onlyLackedRoom bool

	// diskFull is the batch's last failure, if that failure was a full disk. A later failure clears it, unless the
	// worker couldn't even start the batch.
	diskFull  attemptError
	fullSince model.Time // when the batch first waited for disk space; 0 for never

	firstRetry uint32 // the retry number that the next lease starts at; see Lease.first_retry
	// retryLogged is the number of facts up to and including the fact that postponed this retry.
	retryLogged uint64

	// exceededMemoryBytes is the most memory that the batch has run out of while it had a whole worker; 0 if it never has.
	exceededMemoryBytes int64

	// takesAtLeast is a lower bound on the batch's duration. It comes from attempts that were cut off when their
	// workers left.
	takesAtLeast time.Duration
}

// bisection is a batch's state in the search for a bad record, which repeatedly halves a failed batch.
type bisection struct {
	partOf          uint32 // the number of the original batch; 0 if the batch is not a part
	inherited       uint32 // attempts spent before the batch was split off
	processFailures uint32 // attempts spent on processing, before the search began
	indivisible     bool   // a worker found no place at which to split the batch
}

// slotRule says how many slots a batch's leases take. A batch can only move to a higher slotRule, never back.
type slotRule uint8

const (
	usualSlots slotRule = iota // one slot, or all free slots if the batch can use them (see spreads)
	oneSlot                    // the batch was preempted, and now gets only one slot
	allSlots                   // the batch needs all of a worker's memory
)

// batchPhase is the state of a batch in its life cycle. The package comment has a diagram.
type batchPhase uint8

const (
	// The batch is new, or its lease has just ended. It leaves this phase within the same step.
	batchUndecided batchPhase = iota
	// The batch is in stage.ready, and waits for a worker.
	batchReady
	// A worker is attempting the batch.
	batchLeased
	// The batch is backing off until retryAt, when batchDue runs.
	batchDelayed
	// The batch has no attempt left. It waits to see whether other batches succeed, which would rule out an outage.
	batchSuspect
	// The batch has failed permanently. It fails the job only if the job's LIMIT turns out to need it.
	batchParked
	// The batch has left stage.batches. Timers and duplicate leases may still point to it.
	batchDropped
)

func (p batchPhase) String() string {
	return [...]string{"undecided", "ready", "leased", "delayed", "suspect", "parked", "dropped"}[p]
}

// transitions lists the phases that may follow each phase.
//
// Some transitions are unusual. A waiting batch becomes leased when a worker attaches that already has a lease for
// it (see adopt). A waiting batch is dropped when a late attempt finishes its range, or when its stage ends. A batch
// that has used its only attempt becomes delayed instead of ready (see makeReady).
var transitions = [...][]batchPhase{
	batchUndecided: {batchReady, batchLeased, batchDelayed, batchSuspect, batchParked, batchDropped},
	batchReady:     {batchLeased, batchDelayed, batchParked, batchDropped}, // checkEligibility may delay or park a ready batch
	batchLeased:    {batchUndecided},
	// The verdict in batchDue may turn a delayed batch into a suspect.
	batchDelayed: {batchReady, batchLeased, batchDelayed, batchSuspect, batchParked, batchDropped},
	// The function settleSuspects makes a suspect undecided.
	batchSuspect: {batchReady, batchLeased, batchDelayed, batchUndecided, batchDropped},
	batchParked:  {batchReady, batchLeased, batchDelayed, batchDropped},
	batchDropped: {},
}

// enter changes a batch's phase, and is the only function that does so. It updates the stage's lists, and clears
// the fields of the old phase. The caller sets the lease or the retry time for the new phase.
func (b *batch) enter(next batchPhase) {
	if !slices.Contains(transitions[b.phase], next) {
		panic(fmt.Sprintf("ledger: batch %d of job %d is %v, and can't become %v", b.number, b.stage.job.ID, b.phase, next))
	}
	stage := b.stage
	if b.phase == batchReady {
		i := stage.readyIndex(b)
		stage.ready = slices.Delete(stage.ready, i, i+1)
	}
	b.phase = next
	b.lease = nil
	b.retryAt = 0
	switch next {
	case batchReady:
		stage.ready = slices.Insert(stage.ready, stage.readyIndex(b), b)
	case batchSuspect:
		stage.suspects = true
	case batchDropped:
		i := stage.batches.FirstEndingAfter(b.from)
		stage.batches.RemoveByIndex(i, i+1)
	}
}

// readyIndex returns the batch's place in the list of ready batches.
func (s *stage) readyIndex(wanted *batch) int {
	i, _ := slices.BinarySearchFunc(s.ready, wanted, func(a, b *batch) int { return cmp.Compare(a.from, b.from) })
	return i
}

// pending reports whether the batch waits only for a worker, or for its delay to pass.
func (b *batch) pending() bool { return b.phase == batchReady || b.phase == batchDelayed }

// waitsForOthers reports whether the batch waits for the outcomes of other batches.
func (b *batch) waitsForOthers() bool {
	return b.phase == batchSuspect || b.phase == batchParked
}

// addBatch cuts a batch from the stage's free positions, and returns it. The caller must then set the batch's
// phase.
func (l *Ledger) addBatch(stage *stage, from, to model.Position) *batch {
	stage.job.lastBatch++
	batch := &batch{stage: stage, kind: stage.kind(), from: from, to: to, number: stage.job.lastBatch}
	// If a duplicate lease still runs on this range, continue from its attempt number. Programs use that number in
	// file names, so it must not repeat.
	for _, lease := range stage.duplicates {
		if lease.batch.from < to && from < lease.batch.to {
			batch.tries = max(batch.tries, lease.batch.tries)
		}
	}
	stage.free.Subtract(from, to)
	stage.batches.Insert(from, to, batch)
	return batch
}

// makeReady offers a batch to the workers, unless it has had its only attempt.
func (l *Ledger) makeReady(batch *batch) {
	if batch.usedUp() {
		// Leave the batch to batchDue in a later step, because its verdict may end the job.
		l.delay(batch, 1)
		return
	}
	batch.enter(batchReady)
	l.newWork = true
}

// delay makes a batch wait for the given duration, after which batchDue handles it.
func (l *Ledger) delay(batch *batch, d time.Duration) {
	batch.enter(batchDelayed)
	batch.retryAt = l.now.Add(d)
	l.schedule(batch.retryAt, func() { l.batchDue(batch) })
}

// batchDue runs when a batch's delay ends.
func (l *Ledger) batchDue(batch *batch) {
	switch {
	case batch.phase != batchDelayed || batch.retryAt > l.now:
		return
	case batch.usedUp():
		l.carryOut(batch, l.caseOf(batch).DecideAfterLastStart())
	default:
		l.makeReady(batch)
	}
	l.requeue(batch.stage.job)
}

// rangeOf returns the batch's range.
func (b *batch) rangeOf() model.Range {
	return model.Range{Job: b.stage.job.ID, Stage: b.stage.index, From: b.from, To: b.to}
}
