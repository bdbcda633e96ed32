package ledger

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// ending is why a lease ends.
type ending uint8

const (
	reported   ending = iota // the worker reported an outcome
	returned                 // the worker never started the lease
	stopped                  // the worker stopped the running lease, on request or because of another lease
	preempted                // the lease's slot goes to another user
	lost                     // the worker is dead, or doesn't have the lease
	crashed                  // the worker's process crashed, and was restarted
	expired                  // the worker was silent for too long
	stuck                    // the lease did not stop at its time limit
	superseded               // the lease's range is done, or no longer needed
)

// endings describes each way in which a lease can end: whether the worker gets a Revoke, and which class of
// failure is recorded.
var endings = [...]struct {
	revokes bool
	class   model.OutcomeClass
}{
	lost:       {class: model.ClassExpired},
	expired:    {true, model.ClassExpired},
	stuck:      {true, model.ClassKilledTime},
	superseded: {revokes: true},
	preempted:  {revokes: true},
}

// end is the only function that ends a lease. It also decides what happens to the lease's batch. The exception is
// a lease whose worker has reported an outcome: then the caller decides.
func (l *Ledger) end(lease *lease, how ending, reason string) {
	batch := lease.batch
	worker := lease.worker
	job := lease.batch.stage.job
	waited := lease.waits() || lease.isUnsent()
	hasExpired := how == expired
	if lease.isUnsent() && how != reported && how != superseded {
		how = returned
	}

	l.historyEnd(lease, how, reason)
	delete(l.leases, lease.fence)
	job.noteUnclaimedCopy(lease)
	l.loads[worker].remove(lease)
	l.removeSlotOwner(lease)
	l.fillSlots(worker)
	if lease.duplicate {
		batch.stage.duplicates = without(batch.stage.duplicates, lease)
	} else {
		batch.enter(batchUndecided)
	}
	l.fleet.ReleaseSlots(worker, lease.slots)
	l.updateCrowded(worker)
	l.wake(worker)
	l.settle(lease)
	if !waited {
		batch.stage.blame.RecordLeaseEnd(l.now, worker.Host)
	}
	if !waited && !lease.duplicate {
		l.noteCutOff(lease, how)
	}

	class := endings[how].class
	took := lease.slotTime(l.now.Sub(lease.granted))
	if hasExpired {
		l.fleet.MarkSilent(worker)
	}
	if lease.isUnsent() {
		l.order(Revoke{Worker: worker.ID, Session: lease.heldFor, Fence: lease.fence, Reason: reason})
	} else if endings[how].revokes {
		l.revoke(lease, reason)
	}
	switch {
	case lease.executes():
		l.removeExecutor(lease, how)
	case how == reported:
	case how == superseded && waited:
	case how == superseded && lease.duplicate:
		job.time.Speculated += took
	case how == superseded:
		job.time.Discarded += took
	case lease.duplicate:
	case batch.runsOnce() && how == crashed:
		l.interrupt(batch, worker.ID, crashOf(worker))
	case batch.runsOnce() && how != returned && how != stuck:
		l.interrupt(batch, worker.ID, cmp.Or(reason, "worker "+string(worker.ID)+" was stopped or lost"))
	case batch.runsOnce() && how == returned:
		l.record(&facts.RangeStarted{Range: batch.rangeOf().Proto()})
		l.makeReady(batch)
	case how == crashed && !waited:
		lease.noteCalled()
		l.isolate(lease, took)
	case class != model.ClassUnspecified && !waited:
		l.fail(lease, attemptError{class: class, reason: reason}, took)
	default:
		if how != returned && !waited {
			lease.noteCalled()
		}
		l.makeReady(batch)
	}
	l.requeue(job)
	l.notifyJob(job.ID)
}

// endAll calls the function end for each of a worker's leases that the function match selects. It ends the queued
// leases first, because ending a running lease would give its slot to a queued lease.
func (l *Ledger) endAll(worker *workers.Worker, match func(*lease) bool, end func(*lease)) {
	for _, waiting := range []bool{true, false} {
		for _, lease := range slices.Clone(l.loads[worker].leases) {
			// Check that the lease is still active, because ending an earlier lease may have ended this lease's
			// job.
			if lease.waits() == waiting && l.leases[lease.fence] == lease && match(lease) {
				end(lease)
			}
		}
	}
}

// waits reports whether a lease is probably still queued at its worker. The ledger infers this from the grant
// order, in which workers start their leases.
func (ls *lease) waits() bool { return !ls.running && !ls.started }

// slotTime returns an attempt's elapsed time, multiplied by its slots.
func (ls *lease) slotTime(elapsed time.Duration) time.Duration {
	return elapsed * time.Duration(ls.slots)
}

// takeSlotTime returns the slot time that the job has used since it was last logged, and resets that counter.
func (l *Ledger) takeSlotTime(job *job) *pb.SlotTime {
	t := job.time
	t.Idle = l.idle - job.idle
	job.time = model.SlotTime{}
	job.idle = l.idle
	job.timeLogged = l.now
	return t.Proto()
}

// remove takes a lease out of the worker's list. Leases end roughly in grant order, so the lease is usually near
// the front. It is therefore cheaper to shift the entries before the lease than the possibly thousands after it.
func (load *workerLoad) remove(lease *lease) {
	i := slices.Index(load.leases, lease)
	copy(load.leases[1:], load.leases[:i])
	load.leases[0] = nil
	load.leases = load.leases[1:]
	if lease.drives() {
		load.drivers--
	}
}

// settle frees an ended lease's slots, and replaces its estimated cost with the actual cost.
func (l *Ledger) settle(lease *lease) {
	job := lease.batch.stage.job
	if job.user.full() {
		l.newWork = true
		// Restart the user's waiting time, because time spent at the quota must not lead to a preemption.
		for _, s := range job.user.shares {
			l.startWait(s)
		}
	}
	lease.batch.stage.leases--
	lease.batch.stage.tryLowerLeaseLimit()
	job.leases--
	job.user.slots -= lease.slots
	if lease.running {
		job.running -= lease.slots
		job.user.run(-lease.slots, l.now)
	}
	job.pendingCost -= lease.cost
	job.charge(int64(l.now.Sub(lease.granted))*int64(lease.slots) - lease.cost)
}

func (l *Ledger) revoke(lease *lease, reason string) {
	if lease.worker.IsAttached {
		l.order(Revoke{lease.worker.ID, lease.worker.Session, lease.fence, false, reason})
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
	for _, lease := range slices.Clone(stage.duplicates) {
		if lease.batch.from < to && from < lease.batch.to {
			l.end(lease, superseded, reason)
		}
	}
	for i := stage.batches.FirstEndingAfter(from); i < len(stage.batches.List) && stage.batches.List[i].From < to; i = stage.batches.FirstEndingAfter(from) {
		batch := stage.batches.List[i].Value
		if batch.phase == batchLeased {
			l.end(batch.lease, superseded, reason)
		}
		batch.enter(batchDropped)
		if stage.role == roleMerge {
			continue
		}
		stage.free.Add(batch.from, batch.to)
		done := &stage.durable.DoneRanges
		for i := done.FirstEndingAfter(batch.from); i < len(done.List) && done.List[i].From < batch.to; i++ {
			stage.free.Subtract(done.List[i].From, done.List[i].To)
		}
	}
}
