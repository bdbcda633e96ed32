package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A worker can give back (release) the records of its batch that wait behind a slow call. It commits to not
// processing them, and its lease shrinks. The log needs no fact for this, because every later message about the
// lease repeats which records were released.

// mayRelease reports whether a lease may shrink. A range with a logged failure must keep its bounds, because the
// next leader recreates the range's batch from the log.
func (x *lease) mayRelease() bool {
	t := x.batch
	return x.callFor > 0 && t.to-t.from > 1 && !t.stage.durable.Failed.Overlaps(t.from, t.to)
}

// canEndAt reports whether a batch can be shortened to end at the given position.
func (t *batch) canEndAt(at plan.Position) bool {
	inside := t.from < at && at < t.to
	return inside && t.kind == plan.KindProcess && t.stage.mayStop()
}

// release shrinks a lease if its worker has given back more of the lease's positions.
func (l *Ledger) release(x *lease, from int64) {
	t, at := x.batch, plan.Position(from)
	if !t.canEndAt(at) {
		return
	}
	// Don't free the positions of a duplicate lease. Its batch is already dropped, and other batches own the
	// positions.
	if x.duplicate {
		t.to = at
		return
	}
	l.shrink(t, at)
	if t.runsOnce() {
		l.logStart(x)
	}
}

// shrink shortens a batch to end at the given position, and frees the rest. Slow records are often adjacent, so the
// next batches start small again.
func (l *Ledger) shrink(t *batch, at plan.Position) {
	k := t.stage
	k.batches.RemoveOverlapping(t.from, t.to)
	k.batches.Put(t.from, at, t)
	k.free.Add(at, t.to)
	t.to, k.releasedAt, l.newWork = at, l.now, true
	k.callPace.Restart()
	l.requeue(k.job)
}

// withoutReleased returns the outcome with its range shortened, so that it omits the positions that the worker has
// given back.
func withoutReleased(o *workpb.Outcome) *workpb.Outcome {
	if o.ReleasedFrom == 0 {
		return o
	}
	kept := plan.Copy(o)
	kept.Range = plan.Kept(o.Range, o.ReleasedFrom)
	return kept
}

// shrinkWaiting handles a lease that has expired although its worker still runs it. It shrinks the lease's batch to
// the range that the worker still has, so that the lease can be adopted again.
func (l *Ledger) shrinkWaiting(k *stage, h *workpb.HeldLease) {
	r, at := plan.RangeOf(h.Range), plan.Position(h.ReleasedFrom)
	if x := k.batches.Get(r.From, r.To); x != nil && x.Value.pending() && x.Value.canEndAt(at) {
		l.shrink(x.Value, at)
	}
}
