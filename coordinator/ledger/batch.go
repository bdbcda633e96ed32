package ledger

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/internal/blame"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// A batch exists from the moment at which its range is cut from the stage's free positions until that range is done or
// becomes free again. This file defines the batch and its phases; the package comment has a diagram of the transitions.
// The history of the batch's failures is part of the durable state; see batch_failure.go.

// batch is a range of positions that has been cut from its stage's input, and is not done yet.
type batch struct {
	stage    *stage
	kind     model.LeaseKind
	from, to model.Position
	number   uint32
	// isUncutPlaceholder means that the batch only stands for the first batch of a free range, which has not been cut
	// yet.
	isUncutPlaceholder bool

	phase   batchPhase // changed only by setPhase
	lease   *lease     // set if and only if the phase is batchLeased
	retryAt model.Time // set if and only if the phase is batchDelayed

	leasesGranted        uint32 // the number of leases that this leader has granted or adopted
	splitFromBatchNumber uint32 // the number of the original batch; 0 if the batch is not a part
	wasPreempted         bool   // the batch gets only one slot, unless it needs all of a worker's memory
	// durableFactsBeforeRetry is the number of facts up to and including the fact that postponed this retry.
	durableFactsBeforeRetry uint64
	// knownMinDuration is a lower bound on the batch's duration. It comes from attempts that were lost when their
	// workers left.
	knownMinDuration time.Duration

	// The following fields describe this leader's workers, and so only decide where the batch runs next.
	ineligibilities       ineligibilityList
	failuresBlamedOnHosts *blame.BatchFailures // nil until a failure that a worker or its host may have caused
	// failedOnlyOnFullDisks means that all the failures behind failuresBlamedOnHosts were full disks.
	failedOnlyOnFullDisks bool

	// diskFullErr is the batch's last failure, if that failure was a full disk. A later failure clears it, unless the
	// worker couldn't even start the batch.
	diskFullErr       state.AttemptError
	diskWaitStartedAt model.Time // when the batch first waited for disk space; 0 for never

	mergeFailure *state.RangeFailure // nil unless the batch is a merge that has failed
}

// batchPhase is the state of a batch in its life cycle. The package comment has a diagram.
type batchPhase uint8

const (
	// The batch is new, or its lease has just ended. It leaves this phase within the same step.
	batchUndecided batchPhase = iota
	// The batch is in stage.readyBatches, and waits for a worker.
	batchReady
	// A worker is attempting the batch.
	batchLeased
	// The batch is backing off until retryAt, when endBatchDelay runs.
	batchDelayed
	// The batch has no attempt left. It waits to see whether other batches succeed, which would rule out an outage.
	batchOutageSuspect
	// The batch has failed permanently. It fails the job only if the job's LIMIT turns out to need it.
	batchParked
	// The batch has left stage.batches. Timers and speculated leases may still point to it.
	batchDropped
)

func (p batchPhase) String() string {
	return [...]string{"undecided", "ready", "leased", "delayed", "suspect", "parked", "dropped"}[p]
}

// legalPhaseTransitions lists the phases that may follow each phase.
//
// Some transitions are unusual. A waiting batch becomes leased when a worker attaches that already has a lease for
// it (see tryAdoptLease). A waiting batch is dropped when a late attempt finishes its range, or when its stage ends. A
// batch that has used its only attempt becomes delayed instead of ready (see makeBatchReady).
var legalPhaseTransitions = [...][]batchPhase{
	batchUndecided: {batchReady, batchLeased, batchDelayed, batchOutageSuspect, batchParked, batchDropped},
	batchReady:     {batchLeased, batchDelayed, batchParked, batchDropped}, // failOrPauseIfIneligible may delay or park a ready batch
	batchLeased:    {batchUndecided},
	// The verdict in endBatchDelay may turn a delayed batch into an outage suspect.
	batchDelayed: {batchReady, batchLeased, batchDelayed, batchOutageSuspect, batchParked, batchDropped},
	// The function resolveOutageSuspectBatches makes the batch undecided.
	batchOutageSuspect: {batchReady, batchLeased, batchDelayed, batchUndecided, batchDropped},
	batchParked:        {batchReady, batchLeased, batchDelayed, batchDropped},
	batchDropped:       {},
}

// setPhase changes a batch's phase, and is the only function that does so. It updates the stage's lists, and clears
// the fields of the old phase. The caller sets the lease or the retry time for the new phase.
func (b *batch) setPhase(next batchPhase) {
	if !slices.Contains(legalPhaseTransitions[b.phase], next) {
		panic(fmt.Sprintf("ledger: batch %d of job %d is %v, and can't become %v", b.number, b.stage.job.ID, b.phase, next))
	}

	stage := b.stage
	if b.phase == batchReady {
		i := stage.readyBatchIndex(b)
		stage.readyBatches = slices.Delete(stage.readyBatches, i, i+1)
	}

	b.phase = next
	b.lease = nil
	b.retryAt = 0

	switch next {
	case batchReady:
		stage.readyBatches = slices.Insert(stage.readyBatches, stage.readyBatchIndex(b), b)
	case batchOutageSuspect:
		stage.mayHaveOutageSuspectBatches = true
	case batchDropped:
		i := stage.batches.FirstEndingAfter(b.from)
		stage.batches.RemoveByIndex(i, i+1)
	}
}

// readyBatchIndex returns the batch's place in the list of ready batches.
func (s *stage) readyBatchIndex(wanted *batch) int {
	i, _ := slices.BinarySearchFunc(s.readyBatches, wanted, func(a, b *batch) int { return cmp.Compare(a.from, b.from) })
	return i
}

// isPending reports whether the batch waits only for a worker, or for its delay to pass.
func (b *batch) isPending() bool { return b.phase == batchReady || b.phase == batchDelayed }

// awaitsOtherBatchOutcomes reports whether the batch waits for the outcomes of other batches.
func (b *batch) awaitsOtherBatchOutcomes() bool {
	return b.phase == batchOutageSuspect || b.phase == batchParked
}

// addBatch cuts a batch from the stage's free positions, and returns it. The caller must then set the batch's phase.
func (l *Ledger) addBatch(stage *stage, from, to model.Position) *batch {
	stage.job.lastBatchNumber++
	batch := &batch{stage: stage, kind: stage.batchKind(), from: from, to: to, number: stage.job.lastBatchNumber}

	// If a speculated lease still runs on this range, continue from its attempt number. Programs use that number in
	// file names, so it must not repeat.
	for _, lease := range stage.speculatedLeases {
		if lease.batch.from < to && from < lease.batch.to {
			batch.leasesGranted = max(batch.leasesGranted, lease.batch.leasesGranted)
		}
	}

	stage.freePositions.Subtract(from, to)
	stage.batches.Insert(from, to, batch)
	return batch
}

// makeBatchReady offers a batch to the workers, unless it has had its only attempt.
func (l *Ledger) makeBatchReady(batch *batch) {
	if batch.isRerunForbidden() {
		// Leave the batch to endBatchDelay in a later step, because its verdict may end the job.
		l.delayBatch(batch, time.Nanosecond)
		return
	}
	batch.setPhase(batchReady)
	l.needsOfferToAllWorkers = true
}

// delayBatch makes a batch wait for the given duration, after which endBatchDelay handles it.
func (l *Ledger) delayBatch(batch *batch, d time.Duration) {
	batch.setPhase(batchDelayed)
	batch.retryAt = l.now.Add(d)
	l.setTimer(batch.retryAt, func() { l.endBatchDelay(batch) })
}

// endBatchDelay makes a delayed batch ready, or applies the failure policy if the batch must not run again.
func (l *Ledger) endBatchDelay(batch *batch) {
	switch {
	case batch.phase != batchDelayed || batch.retryAt > l.now:
		return // the timer is out of date
	case batch.isRerunForbidden():
		l.applyFailureVerdict(batch, l.summarizeFailedBatch(batch).DecideWhenRerunForbidden())
	default:
		l.makeBatchReady(batch)
	}
	l.requeueJob(batch.stage.job)
}

func (b *batch) inputRange() model.Range {
	return model.Range{Job: b.stage.job.ID, Stage: b.stage.index, From: b.from, To: b.to}
}

func (b *batch) coversWholeStageInput() bool {
	durable := b.stage.durable
	return b.kind == model.KindProcess && b.to-b.from == durable.PositionCount && !durable.InputStillGrowing
}

// inputBytes returns the approximate size of a batch's input.
func (l *Ledger) inputBytes(batch *batch) int64 {
	stage := batch.stage
	if stage.hasRecordBasedPositions() {
		return stage.layout.EstimateBytes(batch.from, batch.to)
	}
	bytesPerPosition := stage.inputSizes.PartitionedBytes / int64(stage.durable.PositionCount)
	return stage.inputSizes.BroadcastBytes + bytesPerPosition*int64(batch.to-batch.from)
}
