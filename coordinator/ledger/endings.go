package ledger

import (
	"cmp"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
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
	class   plan.Class
}{
	lost: {class: plan.ClassExpired}, expired: {true, plan.ClassExpired}, stuck: {true, plan.ClassKilledTime}, superseded: {revokes: true}, preempted: {revokes: true},
}

// end is the only function that ends a lease. It also decides what happens to the lease's batch. The exception is
// a lease whose worker has reported an outcome: then the caller decides.
func (l *Ledger) end(x *lease, how ending, reason string) {
	t, w, j := x.batch, x.worker, x.batch.stage.job
	waited := x.waits()
	l.chronicleEnd(x, how, reason)
	delete(l.leases, x.fence)
	l.loads[w].remove(x)
	l.removeAnchor(x)
	l.fillSlots(w)
	if x.duplicate {
		t.stage.duplicates = without(t.stage.duplicates, x)
	} else {
		t.enter(batchUndecided)
	}
	l.fleet.Return(w, x.slots)
	l.updateCrowded(w)
	l.wake(w)
	l.settle(x)
	if !waited && !x.duplicate {
		l.noteCutOff(x, how)
	}

	class, took := endings[how].class, x.slotTime(l.now.Sub(x.granted))
	if how == expired {
		l.fleet.Silence(w)
	}
	if endings[how].revokes {
		l.revoke(x, reason)
	}
	switch {
	case x.executes():
		l.removeExecutor(x, how)
	case how == reported:
	case how == superseded && waited:
	case how == superseded && x.duplicate:
		j.time.Raced += took
	case how == superseded:
		j.time.Refused += took
	case x.duplicate:
	case t.runsOnce() && how == crashed:
		l.interrupt(t, w.Worker, crashOf(w))
	case t.runsOnce() && how != returned && how != stuck:
		l.interrupt(t, w.Worker, cmp.Or(reason, "worker "+string(w.Worker)+" was stopped or lost"))
	case t.runsOnce() && how == returned:
		l.record(&facts.RangeStarted{Range: t.rangeOf().Proto()})
		l.makeReady(t)
	case how == crashed && !waited:
		x.noteCalled()
		l.isolate(x, took)
	case class != plan.ClassUnspecified && !waited:
		l.fail(x, attemptError{class: class, reason: reason}, took)
	default:
		if how != returned && !waited {
			x.noteCalled()
		}
		l.makeReady(t)
	}
	l.requeue(j)
	l.notifyJob(j.ID)
}

// endAll calls the function end for each of a worker's leases that the function match selects. It ends the queued
// leases first, because ending a running lease would give its slot to a queued lease.
func (l *Ledger) endAll(w *workers.Worker, match func(*lease) bool, end func(*lease)) {
	for _, waiting := range []bool{true, false} {
		for _, x := range slices.Clone(l.loads[w].leases) {
			// Check that the lease is still active, because ending an earlier lease may have ended this lease's
			// job.
			if x.waits() == waiting && l.leases[x.fence] == x && match(x) {
				end(x)
			}
		}
	}
}

// waits reports whether a lease is probably still queued at its worker. The ledger infers this from the grant
// order, in which workers start their leases.
func (x *lease) waits() bool { return !x.running && !x.started }

// slotTime returns an attempt's elapsed time, multiplied by its slots.
func (x *lease) slotTime(elapsed time.Duration) time.Duration {
	return elapsed * time.Duration(x.slots)
}

// takeSlotTime returns the slot time that the job has used since it was last logged, and resets that counter.
func (l *Ledger) takeSlotTime(j *job) *pb.SlotTime {
	t := j.time
	t.Idle = l.idle - j.idle
	j.time, j.idle, j.timeLogged = plan.SlotTime{}, l.idle, l.now
	return t.Proto()
}

// remove takes a lease out of the worker's list. Leases end roughly in grant order, so the lease is usually near
// the front. It is therefore cheaper to shift the entries before the lease than the possibly thousands after it.
func (h *workerLoad) remove(x *lease) {
	i := slices.Index(h.leases, x)
	copy(h.leases[1:], h.leases[:i])
	h.leases[0] = nil
	h.leases = h.leases[1:]
	if x.keeps() {
		h.keepers--
	}
}

// settle frees an ended lease's slots, and replaces its estimated cost with the actual cost.
func (l *Ledger) settle(x *lease) {
	j := x.batch.stage.job
	if j.user.full() {
		l.newWork = true
		// Restart the user's waiting time, because time spent at the quota must not lead to a preemption.
		for _, s := range j.user.shares {
			l.startWait(s)
		}
	}
	x.batch.stage.leases--
	j.leases, j.user.slots = j.leases-1, j.user.slots-x.slots
	if x.running {
		j.running -= x.slots
		j.user.run(-x.slots, l.now)
	}
	j.pendingCost -= x.cost
	j.charge(int64(l.now.Sub(x.granted))*int64(x.slots) - x.cost)
}

func (l *Ledger) revoke(x *lease, reason string) {
	if x.worker.Attached {
		l.order(Revoke{x.worker.Worker, x.worker.Session, x.fence, false, reason})
	}
}

// endOfInput is greater than every position.
const endOfInput = plan.Position(1 << 62)

// cancelRange ends all leases and drops all batches that overlap a range. Their unfinished positions become free. If
// the range extends to endOfInput, a stream's executors are ended too.
func (l *Ledger) cancelRange(k *stage, from, to plan.Position, reason string) {
	if to == endOfInput {
		l.endExecutors(k, reason)
	}
	for _, x := range slices.Clone(k.duplicates) {
		if x.batch.from < to && from < x.batch.to {
			l.end(x, superseded, reason)
		}
	}
	for i := k.batches.After(from); i < len(k.batches.List) && k.batches.List[i].From < to; i = k.batches.After(from) {
		t := k.batches.List[i].Value
		if t.phase == batchLeased {
			l.end(t.lease, superseded, reason)
		}
		t.enter(batchDropped)
		if k.role == roleMerge {
			continue
		}
		k.free.Add(t.from, t.to)
		done := &k.durable.Done
		for i := done.After(t.from); i < len(done.List) && done.List[i].From < t.to; i++ {
			k.free.Cut(done.List[i].From, done.List[i].To)
		}
	}
}
