package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Every lease ends in endLease, whether its worker reports an outcome, loses the lease, or has it taken away. endLease
// first releases what the lease has occupied, then revokes the lease if the worker may still be running it, and finally
// decides what happens to the batch. That decision depends on the cause, and on whether the attempt had started: a
// lease that was still queued costs its batch no attempt.
//
// A speculated lease is one whose range has been given to speculative attempts as well; see lease_speculation.go.

type leaseEndCause uint8

const (
	endReported   leaseEndCause = iota // the worker reported an outcome
	endReturned                        // the worker never started the lease
	endStopped                         // the worker stopped the running lease, on request or because of another lease
	endPreempted                       // the lease's slot goes to another job
	endLost                            // the worker is dead, or doesn't have the lease
	endCrashed                         // the worker's process crashed, and was restarted
	endExpired                         // the worker was silent for too long
	endTimedOut                        // the lease did not stop at its time limit
	endSuperseded                      // the lease's range is done, or no longer needed
)

// leaseEndPolicies describes each way in which a lease can end: whether the worker gets a Revoke, and which class of
// failure is recorded.
var leaseEndPolicies = [...]struct {
	sendsRevoke  bool
	failureClass model.OutcomeClass
}{
	endLost:       {failureClass: model.ClassExpired},
	endExpired:    {sendsRevoke: true, failureClass: model.ClassExpired},
	endTimedOut:   {sendsRevoke: true, failureClass: model.ClassKilledTime},
	endSuperseded: {sendsRevoke: true},
	endPreempted:  {sendsRevoke: true},
}

// endLease ends a lease, and decides what happens to its batch. If the cause is endReported or endSuperseded, the
// caller decides instead. The reason is shown to the worker and the user, and may be empty.
func (l *Ledger) endLease(lease *lease, cause leaseEndCause, reason string) {
	batch := lease.batch
	worker := lease.worker
	job := lease.batch.stage.job
	wasQueued := lease.isQueued() || lease.isGrantUnsent()
	hasExpired := cause == endExpired

	// The worker can't have started a lease whose grant it never received.
	if lease.isGrantUnsent() && cause != endReported && cause != endSuperseded {
		cause = endReturned
	}

	l.recordEndInHistory(lease, cause, reason)
	delete(l.leasesByFence, lease.fence)
	job.recordUnclaimedShuffleCopy(lease)
	l.loadsByWorker[worker].removeLease(lease)
	l.removeSlotOwner(lease)
	l.markLeasesRunning(worker)
	if lease.hasSpeculativeAttempts {
		batch.stage.speculatedLeases = removeElement(batch.stage.speculatedLeases, lease)
	} else {
		batch.setPhase(batchUndecided)
	}

	l.fleet.ReleaseSlots(worker, lease.slots)
	l.updateBackloggedWorkers(worker)
	l.markWorkerForLeaseOffer(worker)
	l.releaseLeaseUsage(lease)
	if !wasQueued {
		batch.stage.hostBlame.RecordLeaseEnd(l.now, worker.Host)
	}
	if !wasQueued && !lease.hasSpeculativeAttempts {
		l.recordAttemptLostToWorkerExit(lease, cause)
	}

	if hasExpired {
		l.fleet.MarkSilent(worker)
	}
	if lease.isGrantUnsent() {
		l.emit(Revoke{Worker: worker.ID, Session: lease.unsentGrantSession, Fence: lease.fence, Reason: reason})
	} else if leaseEndPolicies[cause].sendsRevoke {
		l.emitRevoke(lease, reason)
	}

	l.resolveEndedAttempt(lease, cause, reason, wasQueued)
	l.requeueJob(job)
	l.notifyJobChanged(job.ID)
}

// resolveEndedAttempt decides what follows from the end of a lease: its batch may run again, fail, or be left to
// endLease's caller. If wasQueued is true, the attempt had not started.
func (l *Ledger) resolveEndedAttempt(lease *lease, cause leaseEndCause, reason string, wasQueued bool) {
	batch := lease.batch
	job := batch.stage.job
	failureClass := leaseEndPolicies[cause].failureClass
	slotTime := lease.slotTime(l.now.Sub(lease.grantedAt))

	switch {
	case lease.isStreamExecutor():
		l.removeStreamExecutor(lease, cause)
	case cause == endReported:
		// The caller handles the outcome.

	// The range is no longer needed, so only the wasted time remains to be counted.
	case cause == endSuperseded && wasQueued:
		// No time was spent.
	case cause == endSuperseded && lease.hasSpeculativeAttempts:
		job.unloggedSlotTime.Speculated += slotTime
	case cause == endSuperseded:
		job.unloggedSlotTime.Discarded += slotTime

	case lease.hasSpeculativeAttempts:
		// The speculative attempts are responsible for the range.

	// A batch that must not run twice is leased again only if it certainly never started.
	case batch.isAtMostOnce() && cause == endReturned:
		l.logFact(&facts.RangeStarted{Range: batch.inputRange().Proto()}) // withdraws the logged start
		l.makeBatchReady(batch)
	case batch.isAtMostOnce() && cause == endCrashed:
		l.interruptAtMostOnceBatch(batch, lease.worker.ID, formatCrash(lease.worker))
	case batch.isAtMostOnce() && cause != endTimedOut:
		l.interruptAtMostOnceBatch(batch, lease.worker.ID, cmp.Or(reason, "worker "+string(lease.worker.ID)+" was stopped or lost"))

	// Any other batch runs again, unless the end of its attempt counts as a failure.
	case wasQueued || cause == endReturned:
		l.makeBatchReady(batch)
	case cause == endCrashed:
		lease.recordLostCalls()
		l.isolateCrashedBatch(lease, slotTime)
	case failureClass != model.ClassUnspecified:
		l.handleFailedAttempt(lease, attemptError{AttemptError: state.AttemptError{Class: failureClass, Reason: reason}}, slotTime)
	default:
		lease.recordLostCalls()
		l.makeBatchReady(batch)
	}
}

// endMatchingLeases calls end for each of a worker's leases that match selects. It ends the queued leases first,
// because ending a running lease would give its slot to a queued lease.
func (l *Ledger) endMatchingLeases(worker *workers.Worker, match func(*lease) bool, end func(*lease)) {
	for _, queued := range []bool{true, false} {
		for _, lease := range slices.Clone(l.loadsByWorker[worker].leases) {
			isActive := l.leasesByFence[lease.fence] == lease // ending an earlier lease may have ended this one's job
			if isActive && lease.isQueued() == queued && match(lease) {
				end(lease)
			}
		}
	}
}

func (l *Ledger) emitRevoke(lease *lease, reason string) {
	if lease.worker.IsAttached {
		l.emit(Revoke{Worker: lease.worker.ID, Session: lease.worker.Session, Fence: lease.fence, Reason: reason})
	}
}

// endOfInput is greater than every position.
const endOfInput = model.Position(1 << 62)

// cancelRange ends all leases and drops all batches that overlap a range. Their unfinished positions become free. If
// the range extends to endOfInput, a stream's executors are ended too.
func (l *Ledger) cancelRange(stage *stage, from, to model.Position, reason string) {
	if to == endOfInput {
		l.endStreamExecutors(stage, reason)
	}
	for _, lease := range slices.Clone(stage.speculatedLeases) {
		if lease.batch.from < to && from < lease.batch.to {
			l.endLease(lease, endSuperseded, reason)
		}
	}

	// Dropping a batch removes it from the list, so search again each time.
	for {
		next := stage.batches.FirstEndingAfter(from)
		if next >= len(stage.batches.List) || stage.batches.List[next].From >= to {
			return
		}

		batch := stage.batches.List[next].Value
		if batch.phase == batchLeased {
			l.endLease(batch.lease, endSuperseded, reason)
		}
		batch.setPhase(batchDropped)
		if stage.role == roleMerge {
			continue // a merge's positions are already done
		}

		stage.freePositions.Add(batch.from, batch.to)
		done := &stage.durable.DoneRanges
		for i := done.FirstEndingAfter(batch.from); i < len(done.List) && done.List[i].From < batch.to; i++ {
			stage.freePositions.Subtract(done.List[i].From, done.List[i].To)
		}
	}
}
