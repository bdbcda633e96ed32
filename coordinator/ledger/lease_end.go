package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// leaseEndCause is why a lease ends.
type leaseEndCause uint8

const (
	endReported   leaseEndCause = iota // the worker reported an outcome
	endReturned                        // the worker never started the lease
	endStopped                         // the worker stopped the running lease, on request or because of another lease
	endPreempted                       // the lease's slot goes to another user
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
	endExpired:    {true, model.ClassExpired},
	endTimedOut:   {true, model.ClassKilledTime},
	endSuperseded: {sendsRevoke: true},
	endPreempted:  {sendsRevoke: true},
}

// endLease is the only function that ends a lease. It also decides what happens to the lease's batch. The exception is
// a lease whose worker has reported an outcome: then the caller decides.
func (l *Ledger) endLease(lease *lease, cause leaseEndCause, reason string) {
	batch := lease.batch
	worker := lease.worker
	job := lease.batch.stage.job
	wasQueued := lease.isQueued() || lease.isGrantUnsent()
	hasExpired := cause == endExpired
	if lease.isGrantUnsent() && cause != endReported && cause != endSuperseded {
		cause = endReturned
	}

	l.recordEndInHistory(lease, cause, reason)
	delete(l.leasesByFence, lease.fence)
	job.recordUnclaimedCopy(lease)
	l.loadsByWorker[worker].removeLease(lease)
	l.removeSlotOwner(lease)
	l.markLeasesRunning(worker)
	if lease.isDuplicate {
		batch.stage.duplicateLeases = removeElement(batch.stage.duplicateLeases, lease)
	} else {
		batch.setPhase(batchUndecided)
	}
	l.fleet.ReleaseSlots(worker, lease.slots)
	l.updateBackloggedWorkers(worker)
	l.wakeWorker(worker)
	l.releaseLeaseUsage(lease)
	if !wasQueued {
		batch.stage.hostBlame.RecordLeaseEnd(l.now, worker.Host)
	}
	if !wasQueued && !lease.isDuplicate {
		l.recordCutOffAttempt(lease, cause)
	}

	class := leaseEndPolicies[cause].failureClass
	took := lease.slotTime(l.now.Sub(lease.grantedAt))
	if hasExpired {
		l.fleet.MarkSilent(worker)
	}
	if lease.isGrantUnsent() {
		l.emit(Revoke{Worker: worker.ID, Session: lease.unsentGrantSession, Fence: lease.fence, Reason: reason})
	} else if leaseEndPolicies[cause].sendsRevoke {
		l.emitRevoke(lease, reason)
	}
	switch {
	case lease.isExecutor():
		l.removeExecutor(lease, cause)
	case cause == endReported:
	case cause == endSuperseded && wasQueued:
	case cause == endSuperseded && lease.isDuplicate:
		job.unloggedSlotTime.Speculated += took
	case cause == endSuperseded:
		job.unloggedSlotTime.Discarded += took
	case lease.isDuplicate:
	case batch.isAtMostOnce() && cause == endCrashed:
		l.interruptAtMostOnceBatch(batch, worker.ID, formatCrash(worker))
	case batch.isAtMostOnce() && cause != endReturned && cause != endTimedOut:
		l.interruptAtMostOnceBatch(batch, worker.ID, cmp.Or(reason, "worker "+string(worker.ID)+" was stopped or lost"))
	case batch.isAtMostOnce() && cause == endReturned:
		l.logFact(&facts.RangeStarted{Range: batch.inputRange().Proto()})
		l.makeBatchReady(batch)
	case cause == endCrashed && !wasQueued:
		lease.recordLostCalls()
		l.isolateCrashedBatch(lease, took)
	case class != model.ClassUnspecified && !wasQueued:
		l.handleFailedAttempt(lease, attemptError{class: class, reason: reason}, took)
	default:
		if cause != endReturned && !wasQueued {
			lease.recordLostCalls()
		}
		l.makeBatchReady(batch)
	}
	l.requeueJob(job)
	l.notifyJobChanged(job.ID)
}

// endMatchingLeases calls the function end for each of a worker's leases that the function match selects. It ends the queued
// leases first, because ending a running lease would give its slot to a queued lease.
func (l *Ledger) endMatchingLeases(worker *workers.Worker, match func(*lease) bool, end func(*lease)) {
	for _, queued := range []bool{true, false} {
		for _, lease := range slices.Clone(l.loadsByWorker[worker].leases) {
			// Check that the lease is still active, because ending an earlier lease may have ended this lease's
			// job.
			if lease.isQueued() == queued && l.leasesByFence[lease.fence] == lease && match(lease) {
				end(lease)
			}
		}
	}
}

func (l *Ledger) emitRevoke(lease *lease, reason string) {
	if lease.worker.IsAttached {
		l.emit(Revoke{lease.worker.ID, lease.worker.Session, lease.fence, false, reason})
	}
}

// endOfInput is greater than every position.
const endOfInput = model.Position(1 << 62)

// cancelRange ends all leases and drops all batches that overlap a range. Their unfinished positions become free. If
// the range extends to endOfInput, a stream's executors are ended too.
func (l *Ledger) cancelRange(stage *stage, from, to model.Position, reason string) {
	if to == endOfInput {
		l.endExecutors(stage, reason)
	}
	for _, lease := range slices.Clone(stage.duplicateLeases) {
		if lease.batch.from < to && from < lease.batch.to {
			l.endLease(lease, endSuperseded, reason)
		}
	}
	for i := stage.batches.FirstEndingAfter(from); i < len(stage.batches.List) && stage.batches.List[i].From < to; i = stage.batches.FirstEndingAfter(from) {
		batch := stage.batches.List[i].Value
		if batch.phase == batchLeased {
			l.endLease(batch.lease, endSuperseded, reason)
		}
		batch.setPhase(batchDropped)
		if stage.role == roleMerge {
			continue
		}
		stage.freePositions.Add(batch.from, batch.to)
		done := &stage.durable.DoneRanges
		for i := done.FirstEndingAfter(batch.from); i < len(done.List) && done.List[i].From < batch.to; i++ {
			stage.freePositions.Subtract(done.List[i].From, done.List[i].To)
		}
	}
}
