package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A stream's keeper is a chain of leases, each of which ends with a checkpoint. The stream produces no results
// between two leases. So the next lease inherits the slots of the previous lease, without waiting for its job's
// turn.

// keeperWait multiplies PreemptAfter for a keeper's slot, so that ordinary batches are preempted before keepers.
const keeperWait = 2

// seat is a set of slots that a worker reserves for a stream's next keeper lease. It lasts until the worker is
// next offered leases.
type seat struct {
	job   *job
	slots int
}

// keeper returns the lease of a stream's keeper, or nil.
func (k *work) keeper() *lease {
	if k.role != roleStream || len(k.tasks.List) == 0 {
		return nil
	}
	return k.tasks.List[0].Value.lease
}

// leavesSeat reports whether the slots of a successful lease are reserved for its job's keeper. This is also true
// for the planning lease of a job that replaces a stream, because the planning may have run in the old stream's
// slot.
func (x *lease) leavesSeat() bool {
	return x.keeps() || x.kind == plan.KindPlan && x.task.work.job.Settings.Replaces != 0
}

// holdSeat holds the slots of an ended lease for its job's keeper.
func (l *Ledger) holdSeat(x *lease) {
	h := l.loads[x.worker]
	h.seats = append(h.seats, seat{x.task.work.job, x.slots})
}

// nextKeeper returns the batch of a stream that waits for a keeper, or nil.
func (l *Ledger) nextKeeper(j *job) *task {
	if k := j.oldest(); j.queue != nil && k.role == roleStream && k.keeper() == nil {
		return l.next(k)
	}
	return nil
}

// fillSeat grants a keeper lease for one of a worker's seats, and reports whether it did. The worker must have
// credit.
func (l *Ledger) fillSeat(w *workers.Worker) bool {
	for h := l.loads[w]; len(h.seats) > 0; {
		s := h.seats[0]
		h.seats = slices.Delete(h.seats, 0, 1)
		k, t := s.job.oldest(), l.nextKeeper(s.job)
		lacksGPUs := k.needs.GPUs > 0 && l.freeGPUs(k, w) == 0
		fits := t != nil && !lacksGPUs
		if !fits || s.job.user.full() || !l.maySit(t, w) {
			continue
		}
		if other := l.unseatedBy(s.job, w); other != nil {
			l.grant(other, w)
			return true
		}
		if t.uncut {
			t = l.addTask(k, t.from, l.cutFor(k, w, t.from, t.to).to)
		}
		w.Credit--
		l.grantSlots(t, w, max(k.slotsOn(w), k.needs.Slots(s.slots)))
		return true
	}
	return false
}

// maySit reports whether a keeper can run in a seat of a worker.
func (l *Ledger) maySit(t *task, w *workers.Worker) bool {
	return !t.wantsAll() && l.isolating(w) == nil && l.canFinish(t, w).Kind == why.Nothing
}

// unseatedBy returns the batch of another job that gets a stream's seat, or nil.
func (l *Ledger) unseatedBy(stream *job, w *workers.Worker) *task {
	for j := range l.turns(w) {
		if l.unseats(j, stream) {
			if t, _ := l.choose(j.firstOffered(), w); t != nil {
				return t
			}
		}
	}
	return nil
}

// unseats reports whether a queued job takes precedence over a stream's keeper.
func (l *Ledger) unseats(j, stream *job) bool {
	usable := func(x *lease) bool { return j.queue.group.missing(x.worker).Kind == why.Nothing }
	switch {
	case plan.JobID(j.Settings.Replaces) == stream.ID:
		return j.leases == 0
	case slices.ContainsFunc(stream.oldest().executors.leases, usable): // the stream's executors are preempted first
		return false
	case j.share.priority != stream.share.priority:
		return j.share.priority > stream.share.priority
	}
	return j.user.running < stream.user.running && l.now.Sub(j.waitingSince) >= keeperWait*l.cfg.PreemptAfter
}

// starves reports whether keepers occupy all slots of a worker, and the batch can't displace any of them.
func (l *Ledger) starves(t *task, w *workers.Worker) bool {
	j := t.work.job
	yields := func(x *lease) bool {
		stream := x.task.work.job
		return stream == j || plan.JobID(j.Settings.Replaces) == stream.ID || j.Settings.Priority > stream.Settings.Priority
	}
	return w.Taken >= w.Slots && !l.occupied(w) && !slices.ContainsFunc(l.loads[w].leases, yields)
}

// seatKeepers handles the streams that have executors but no keeper. If a keeper has found no free slot, it takes
// an executor's slot.
func (l *Ledger) seatKeepers() {
	for i := len(l.executing) - 1; i >= 0; i-- { // iterate backwards, because a stream may leave the list
		switch k := l.executing[i]; {
		case k.keeper() != nil:
		case k.job.Paused:
			l.endExecutors(k, "the job is paused")
			l.match()
		default:
			if x := l.executorToReplace(k); x != nil {
				l.end(x, preempted, "the stream's keeper needs its slot")
				l.holdSeat(x)
				l.match()
			}
		}
	}
}

// executorToReplace returns an executor in whose slot the stream's keeper could start now, or nil.
func (l *Ledger) executorToReplace(k *work) *lease {
	t := l.nextKeeper(k.job)
	awaitsCredit := func(w *workers.Worker) bool {
		return w.Ready() && slices.ContainsFunc(l.loads[w].seats, func(s seat) bool { return s.job == k.job })
	}
	if t == nil || slices.ContainsFunc(k.group.members, awaitsCredit) {
		return nil
	}
	for _, x := range k.executors.leases {
		if x.worker.Ready() && l.maySit(t, x.worker) {
			return x
		}
	}
	return nil
}
