package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// This file decides which parts of a stage's input may be leased now, whatever the worker. Work without a lease is
// either a ready batch, which has already been cut, or a range of free positions. Two bounds restrict both kinds:
//
//   - Positions below stage.heldBackAfterFailoverUpTo may still be leased by the previous leader, so they wait for its
//     workers.
//   - Positions beyond lastAllowedBatchStart would take the stage too far ahead of whatever consumes its output.

// peekNextBatch returns the stage's next batch to lease, or nil. It cuts nothing: a free range is represented by a
// placeholder batch.
func (l *Ledger) peekNextBatch(stage *stage) *batch {
	for _, batch := range stage.readyBatches {
		if l.inLeasableRange(batch) {
			return batch
		}
	}
	if from, to, ok := l.firstFreeRange(stage); ok {
		return &batch{stage: stage, kind: stage.batchKind(), from: from, to: to, isUncutPlaceholder: true}
	}
	if l.needsStreamExecutor(stage) {
		return stage.newExecutorBatch()
	}
	return nil
}

// hasUnleasedWork reports whether the stage has necessary work without a lease: free positions, or a batch that is
// ready to run.
func (s *stage) hasUnleasedWork() bool {
	last := s.lastPositionNeededForLimit()
	if s.freePositions.PositionCount > 0 && s.freePositions.List[0].From <= last {
		return true
	}
	return len(s.readyBatches) > 0 && s.readyBatches[0].from <= last
}

// firstFreeRange returns the stage's first free range, and whether it may be leased.
func (l *Ledger) firstFreeRange(stage *stage) (from, to model.Position, ok bool) {
	if !stage.inputsFitInLease() {
		return 0, 0, false
	}

	i := 0
	if stage.heldBackAfterFailoverUpTo > 0 {
		i = stage.freePositions.FirstEndingAfter(stage.heldBackAfterFailoverUpTo)
	}
	if i >= len(stage.freePositions.List) {
		return 0, 0, false
	}

	from = max(stage.freePositions.List[i].From, stage.heldBackAfterFailoverUpTo)
	to = stage.roundDownToWholeCalls(from, stage.freePositions.List[i].To)
	return from, to, from < to && from <= l.lastAllowedBatchStart(stage)
}

// inLeasableRange reports whether a ready batch may be leased now, judging only by its position in the stage.
func (l *Ledger) inLeasableRange(batch *batch) bool {
	stage := batch.stage
	return batch.from >= stage.heldBackAfterFailoverUpTo && batch.from <= l.lastAllowedBatchStart(stage) && stage.inputsFitInLease()
}

// inputsFitInLease reports whether the stage's inputs are few and small enough to be sent in a lease.
func (s *stage) inputsFitInLease() bool { return !s.awaitsInputSpill && !s.hasTooManyInputs }

// unorderedUnreadFactor is the factor by which MaxUnreadResultOutputs is raised for an unordered result. Such a result
// needs a higher limit: the outputs that follow a slow batch count as unread even after they have been sent.
const unorderedUnreadFactor = 50

// noStartablePosition is less than every position.
const noStartablePosition = model.Position(-1)

// lastAllowedBatchStart returns the last position at which a batch of the stage may start.
func (l *Ledger) lastAllowedBatchStart(stage *stage) model.Position {
	job := stage.job
	durable := stage.durable
	if stage.role == roleStream {
		return durable.DonePrefixEnd // a stream's batches run one after another
	}
	if consumer := stage.consumerStage(); consumer != nil {
		return min(l.producerBackpressureLimit(stage, consumer), job.pendingFailure.lastProcessablePosition(stage.index))
	}

	// Only the reader of a read-once result applies backpressure. No client may read the result while outputs are on
	// workers' disks, so don't wait for a reader then.
	hasReader := durable.KeepsOutputsSeparate && !stage.plan.GetFeeds() && !job.HasLocalOutputs()
	if !hasReader {
		return stage.lastPositionNeededForLimit()
	}

	readUpTo := max(job.ResultReadPosition, job.resultSentUpTo)
	unreadOutputs := len(durable.DoneRanges.List) - durable.DoneRanges.FirstEndingAfter(readUpTo)
	maxUnreadOutputs := l.cfg.MaxUnreadResultOutputs
	if job.DeliversOutputsUnordered(stage.index) {
		maxUnreadOutputs *= unorderedUnreadFactor
	}
	if durable.OutputBytes < l.cfg.MaxUnreadResultBytes && unreadOutputs < maxUnreadOutputs {
		return stage.lastPositionNeededForLimit()
	}

	// Too much of the result is unread, so only a batch that the reader is waiting for may start.
	if readUpTo == durable.DonePrefixEnd {
		return durable.DonePrefixEnd
	}
	return noStartablePosition
}
