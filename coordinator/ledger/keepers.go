package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A stream's keeper runs as a chain of leases, each of which ends with a checkpoint. The stream produces no
// results between two leases. To keep that gap short, the next lease inherits the slots of the previous lease,
// without waiting for its job's turn.

// keeperWait is the factor by which PreemptAfter is raised for a stream's keeper, so that ordinary batches are
// preempted first.
const keeperWait = 2

// seat is a set of slots on a worker that is reserved for a stream's next keeper lease. The reservation lasts
// until the worker is next offered leases.
type seat struct {
	job   *job
	slots int
}

// keeper returns the lease of a stream's keeper, or nil.
func (k *stage) keeper() *lease {
	if k.role != roleStream || len(k.batches.List) == 0 {
		return nil
	}
	return k.batches.List[0].Value.lease
}

// leavesSeat reports whether the slots of a successful lease should be reserved for the next keeper lease of its
// job. Besides keeper leases, this applies to the planning lease of a job that replaces a stream, because the
// planning may have run in the old stream's slot.
func (x *lease) leavesSeat() bool {
	return x.keeps() || x.kind == plan.KindPlan && x.batch.stage.job.Settings.Replaces != 0
}

// holdSeat reserves the slots of an ended lease for the next keeper lease of its job.
func (l *Ledger) holdSeat(x *lease) {
	h := l.loads[x.worker]
	h.seats = append(h.seats, seat{x.batch.stage.job, x.slots})
}

// nextKeeper returns a stream's next batch if the stream is waiting for a keeper lease, and nil otherwise.
func (l *Ledger) nextKeeper(j *job) *batch {
	if k := j.oldest(); j.queue != nil && k.role == roleStream && k.keeper() == nil {
		return l.next(k)
	}
	return nil
}

// fillSeat grants a keeper lease in slots that were reserved for it on the worker, and reports whether it did. The
// worker must have credit.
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
			t = l.addBatch(k, t.from, l.cutFor(k, w, t.from, t.to).to)
		}
		w.Credit--
		l.grantSlots(t, w, max(k.slotsOn(w), k.needs.Slots(s.slots)))
		return true
	}
	return false
}

// maySit reports whether a stream's keeper can run in the slots that are reserved for it on a worker.
func (l *Ledger) maySit(t *batch, w *workers.Worker) bool {
	return !t.wantsAll() && l.isolating(w) == nil && l.canFinish(t, w).Kind == why.Nothing
}

// unseatedBy checks whether another job takes precedence over a stream for the stream's reserved slots on w. It
// returns that job's batch, or nil.
func (l *Ledger) unseatedBy(stream *job, w *workers.Worker) *batch {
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
	// The keeper stays, because the other job can take the slot of one of the stream's executors instead.
	case slices.ContainsFunc(stream.oldest().executors.leases, usable):
		return false
	case j.share.priority != stream.share.priority:
		return j.share.priority > stream.share.priority
	}
	return j.user.running < stream.user.running && l.now.Sub(j.waitingSince) >= keeperWait*l.cfg.PreemptAfter
}

// starves reports whether a batch would never get a slot on a worker, because streams' keepers occupy all slots
// and the batch can't displace any keeper.
func (l *Ledger) starves(t *batch, w *workers.Worker) bool {
	j := t.stage.job
	yields := func(x *lease) bool {
		stream := x.batch.stage.job
		return stream == j || plan.JobID(j.Settings.Replaces) == stream.ID || j.Settings.Priority > stream.Settings.Priority
	}
	return w.Taken >= w.Slots && !l.occupied(w) && !slices.ContainsFunc(l.loads[w].leases, yields)
}

// seatKeepers finds slots for the keepers of streams that currently have only executors. If no slot is free, the
// keeper takes the slot of one of its executors.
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

// executorToReplace returns one of the stream's executors whose slot the keeper could take now, or nil.
func (l *Ledger) executorToReplace(k *stage) *lease {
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
