package ledger

import (
	"maps"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// The loss of an output is noticed only when a batch tries to read it, first from its holder and then from the
// store. If both reads fail, the job waits until the holder has moved its outputs to the store, or turns out to be
// gone. If the output is still missing after that, it is lost, and the job starts again. Only the restart is
// logged. After a failover during the wait, the reading batch simply fails once more.

// handOver is a request for a holder to move a job's outputs to the store.
type handOver struct {
	worker  plan.WorkerID
	reader  plan.WorkerID  // the worker that could not fetch an output
	session plan.SessionID // the session to which the order was sent; 0 for none
	over    bool           // the holder has answered, or is gone
	lease   uint64         // the latest lease number at the time when the request ended
}

// handOverOf returns the job's hand-over request to the given worker, or nil.
func (j *job) handOverOf(worker plan.WorkerID) *handOver {
	return j.findHandOver(func(h *handOver) bool { return h.worker == worker })
}

// awaitedHolder returns one of the job's unanswered hand-over requests, or nil if there is none.
func (j *job) awaitedHolder() *handOver {
	return j.findHandOver(func(h *handOver) bool { return !h.over })
}

func (j *job) findHandOver(match func(*handOver) bool) *handOver {
	if i := slices.IndexFunc(j.handOvers, match); i >= 0 {
		return j.handOvers[i]
	}
	return nil
}

// holdersUnreachable handles an attempt that could not fetch an output. No worker is blamed, and no retry is
// spent.
func (l *Ledger) holdersUnreachable(x *lease, o *workpb.Outcome) {
	j, missed := x.batch.stage.job, plan.WorkerID(o.UnreachableHolders[0])
	holders := j.Holders()
	if h := j.handOverOf(missed); holders[missed] && h != nil && l.cameAfter(x, h) {
		l.restart(x, o, &facts.JobRestarted{LostHolder: string(missed)})
		return
	}
	// If the job was already waiting for a holder, a timer is already set.
	wasWaiting := j.awaitedHolder() != nil
	for _, name := range o.UnreachableHolders {
		if worker := plan.WorkerID(name); holders[worker] && j.handOverOf(worker) == nil {
			j.handOvers = append(j.handOvers, &handOver{worker: worker, reader: x.worker.Worker})
		}
	}
	l.end(x, stopped, "")
	if !wasWaiting {
		l.askHolders(j)
	}
}

// cameAfter reports whether a lease was granted after the end of a hand-over.
func (l *Ledger) cameAfter(x *lease, h *handOver) bool {
	return h.over && x.fence.Term == l.term && x.fence.Lease > h.lease
}

// askHolders sends a job's unanswered hand-over requests. It gives up on holders that are dead, or have been
// silent for one lease time. It reschedules itself until the wait is over, because an order is lost when its
// session breaks.
func (l *Ledger) askHolders(j *job) {
	for _, h := range j.handOvers {
		switch w := l.fleet.Get(h.worker); {
		case h.over:
		case w == nil || w.Dead(l.now) || l.now >= max(w.Heard, w.AwaySince, l.resumedAt).Add(l.cfg.Fleet.Lease):
			l.endHandOver(j, h)
		case w.Attached && w.Session != h.session:
			h.session = w.Session
			l.order(HandOver{w.Worker, w.Session, j.ID, h.reader})
		}
	}
	if j.awaitedHolder() != nil {
		l.scheduleJob(j, l.now.Add(l.cfg.Fleet.Heartbeat), l.askHolders)
	}
}

func (l *Ledger) handedOver(e HandedOver) {
	if j := l.jobs[e.Job]; j != nil {
		if h := j.handOverOf(e.Worker); h != nil && !h.over && h.session == e.Session {
			l.endHandOver(j, h)
		}
	}
}

func (l *Ledger) endHandOver(j *job, h *handOver) {
	h.over, h.lease = true, l.lastLease
	l.requeue(j)
	l.notifyJob(j.ID)
}

// dropHeld tells workers to delete the outputs that they hold between two positions. The orders are sent once this
// step's facts are durable.
func (l *Ledger) dropHeld(list []state.Span, from, to plan.Position) {
	held := map[string][]string{}
	for i := 0; i < len(list) && list[i].To <= to; i++ {
		if o := list[i].Value; o.GetHolder() != nil && list[i].From >= from {
			held[o.Holder.Worker] = append(held[o.Holder.Worker], o.Object)
		}
	}
	for _, worker := range slices.Sorted(maps.Keys(held)) {
		l.promise(DropHeld{plan.WorkerID(worker), held[worker]})
	}
}
