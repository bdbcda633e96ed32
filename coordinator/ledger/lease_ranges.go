package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// peekNextBatch returns the stage's next batch to lease, or nil.
func (l *Ledger) peekNextBatch(stage *stage) *batch {
	for _, batch := range stage.readyBatches {
		if l.inLeasableRange(batch) {
			return batch
		}
	}
	if from, to, ok := l.firstFreeRange(stage); ok {
		return &batch{stage: stage, kind: stage.batchKind(), from: from, to: to, isPlaceholder: true}
	}
	if l.needsExecutor(stage) {
		return stage.newExecutorBatch()
	}
	return nil
}

// hasUnleasedWork reports whether the stage has necessary work without a lease: free positions, or a batch that is
// ready to run.
func (s *stage) hasUnleasedWork() bool {
	last := s.lastNeededPosition()
	return s.freePositions.PositionCount > 0 && s.freePositions.List[0].From <= last || len(s.readyBatches) > 0 && s.readyBatches[0].from <= last
}

// firstFreeRange returns the stage's first free range, and whether it may be leased.
func (l *Ledger) firstFreeRange(stage *stage) (from, to model.Position, ok bool) {
	if !stage.inputsFitInLease() {
		return 0, 0, false
	}
	i := 0
	if stage.withheldUpTo > 0 {
		i = stage.freePositions.FirstEndingAfter(stage.withheldUpTo)
	}
	if i >= len(stage.freePositions.List) {
		return 0, 0, false
	}
	from = max(stage.freePositions.List[i].From, stage.withheldUpTo)
	to = stage.roundDownToWholeCalls(from, stage.freePositions.List[i].To)
	return from, to, from < to && from <= l.lastStartablePosition(stage)
}

// inLeasableRange reports whether a ready batch may be leased now, judging only by its position in the stage.
func (l *Ledger) inLeasableRange(batch *batch) bool {
	stage := batch.stage
	return batch.from >= stage.withheldUpTo && batch.from <= l.lastStartablePosition(stage) && stage.inputsFitInLease()
}

// inputsFitInLease reports whether the stage's inputs are few and small enough to be sent in a lease.
func (s *stage) inputsFitInLease() bool { return !s.awaitsSpill && !s.hasTooManyInputs }

// unorderedUnreadFactor is the factor by which MaxUnreadOutputs is raised for an unordered result. Such a result needs a
// higher limit: the outputs that follow a slow batch count as unread even after they have been sent.
const unorderedUnreadFactor = 50

// lastStartablePosition returns the last position at which a batch may start. In a serial stage, that is the end of the
// previous batch. For a read-once result, it applies backpressure: if too much of the result is unread, only the
// batch that the reader needs next may start. Outputs that were already sent don't count toward MaxUnreadOutputs.
func (l *Ledger) lastStartablePosition(stage *stage) model.Position {
	durable := stage.durable
	if stage.role == roleStream {
		return durable.DonePrefixEnd
	}
	if consumer := stage.consumerStage(); consumer != nil {
		return min(l.lastProducerPosition(stage, consumer), stage.job.pendingFailure.lastAllowedPosition(stage.index))
	}
	read := max(stage.job.ResultReadPosition, stage.job.resultSentUpTo)
	maxUnread := l.cfg.MaxUnreadOutputs
	if stage.job.DeliversUnordered(stage.index) {
		maxUnread *= unorderedUnreadFactor
	}
	// While workers hold outputs, no client may read the result (see MayLoseResult), so don't wait for a reader.
	hasReader := durable.KeepsOutputsSeparate && !stage.plan.GetFeeds() && !stage.job.HasLocalOutputs()
	if !hasReader || durable.OutputBytes < l.cfg.MaxUnreadBytes && len(durable.DoneRanges.List)-durable.DoneRanges.FirstEndingAfter(read) < maxUnread {
		return stage.lastNeededPosition()
	}
	if read == durable.DonePrefixEnd {
		return durable.DonePrefixEnd
	}
	return -1
}
