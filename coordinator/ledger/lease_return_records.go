package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If a call to the user's code is slow, the later records of its batch would wait although other slots may be free.
// The worker can therefore return those records: it promises not to process them, and its lease shrinks. Unless the
// batch has a failure record, the log needs no fact for this, because every later message about the lease repeats which
// records were returned.

// mayReturnRecords reports whether a lease may shrink. A range that has failed must keep its bounds, because the
// returned records would start again with all their attempts. A loss doesn't matter, because it costs no attempt.
func (ls *lease) mayReturnRecords() bool {
	batch := ls.batch
	return ls.timeLimitForNewCalls > 0 && batch.to-batch.from > 1 && (!batch.hasFailed() || batch.failure().HasOnlyLosses())
}

// canTruncateAt reports whether a batch can be shortened to end at the given position.
func (b *batch) canTruncateAt(at model.Position) bool {
	inside := b.from < at && at < b.to
	return inside && b.kind == model.KindProcess && b.stage.batchesCanEndEarly()
}

// reclaimReturnedRecords shrinks a lease whose worker has returned the positions from returnedFrom onwards. It does
// nothing if the worker has returned none, or if the lease has already shrunk that far.
func (l *Ledger) reclaimReturnedRecords(lease *lease, returnedFrom int64) {
	batch := lease.batch
	at := model.Position(returnedFrom)
	if !batch.canTruncateAt(at) {
		return
	}

	// Don't free the positions of a speculated lease. Its batch is already dropped, and other batches own the
	// positions.
	if lease.hasSpeculativeAttempts {
		batch.to = at
		return
	}

	l.shrinkBatch(batch, at)
	if batch.isAtMostOnce() {
		l.logAtMostOnceStart(lease) // the logged start must no longer cover the returned records
	}
}

// shrinkBatch shortens a batch to end at the given position, and frees the rest. Slow records are often adjacent, so
// the next batches start small again.
func (l *Ledger) shrinkBatch(batch *batch, at model.Position) {
	if batch.hasFailed() {
		l.amendFailure(batch, &facts.FailureAmended{ShortenedTo: int64(at)})
	}

	stage := batch.stage
	stage.batches.RemoveOverlapping(batch.from, batch.to)
	stage.batches.Insert(batch.from, at, batch)
	stage.freePositions.Add(at, batch.to)
	batch.to = at
	stage.recordsReturnedAt = l.now
	l.needsOfferToAllWorkers = true
	stage.callBatchSizer.ResetSlowStart()
	l.requeueJob(stage.job)
}

// withoutReturnedRecords returns the outcome with its range shortened, so that it omits the positions that the worker
// has given back.
func withoutReturnedRecords(o *workpb.Outcome) *workpb.Outcome {
	if o.ReturnedFrom == 0 {
		return o
	}
	kept := model.ShallowCopy(o)
	kept.Range = model.RangeKeptByWorker(o.Range, o.ReturnedFrom)
	return kept
}

// shrinkBatchToReportedLease handles a lease that has expired although its worker still runs it. It shrinks the lease's
// batch to the range that the worker still has, so that the lease can be adopted again.
func (l *Ledger) shrinkBatchToReportedLease(stage *stage, held *workpb.HeldLease) {
	r := model.RangeFromProto(held.Range)
	at := model.Position(held.ReturnedFrom)
	span := stage.batches.FindExact(r.From, r.To)
	if span != nil && span.Value.isPending() && span.Value.canTruncateAt(at) {
		l.shrinkBatch(span.Value, at)
	}
}
