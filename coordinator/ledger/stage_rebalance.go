package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// If an exchange is small, the stages before and after it get few batches. That works well only if their run time
// is proportional to their input size. A costly query, such as a fuzzy join, breaks this assumption, and can be
// recognized only while it runs.

const (
	// costlyTargets sets the running time at which a batch counts as costly. That time is costlyTargets times
	// Config.TargetDuration, plus one more Config.TargetDuration for every Config.InitialMaxBytes bytes of the batch's input.
	costlyTargets = 3
	// leastParts is the minimum number of new batches for each costly batch that is stopped. With fewer, cutting
	// again would not make up for the lost work.
	leastParts = 2
)

// rebalance stops a stage's batches, and cuts their ranges into smaller batches that use all slots. It does so if
// slots are idle while most of the stage runs much longer than its size suggests. A stage is rebalanced at most once.
func (l *Ledger) rebalance(stage *stage) {
	if !stage.sizedByPieces() || stage.job.IsPaused || stage.job.user.full() {
		return
	}
	ask := l.askFor(stage, 0)
	ask.FreePositions = stage.durable.PositionCount
	ask.IsComputeHeavy = true
	var costly []*batch
	var positions model.Position
	for _, span := range stage.batches.List {
		if batch := span.Value; l.isCostly(batch) &&
			l.batchEnd(stage, batch.from, batch.to, ask)-batch.from <= (batch.to-batch.from)/leastParts {
			costly = append(costly, batch)
			positions = positions + batch.to - batch.from
		}
	}
	slots := len(costly) + len(stage.duplicates) + l.fleet.FreeSlots
	if positions <= stage.durable.PositionCount/2 || min(slots, ask.Slots) < leastParts*len(costly) {
		return
	}
	// Reset the pace too. It was estimated from the bytes read, which overstates the speed of a costly query.
	stage.wasRebalanced = true
	stage.pace = pace{}
	for _, batch := range costly {
		l.cancelRange(stage, batch.from, batch.to, "the batch is divided among idle slots")
	}
	l.newWork = true
	l.requeue(stage.job)
}

// sizedByPieces reports whether the stage's number of batches is limited by the size of an exchange.
func (s *stage) sizedByPieces() bool {
	if !s.runsSteps() || s.wasRebalanced || s.runsUsersCode() {
		return false
	}
	return s.cutsAnywhere() && (s.input.IsKeyed || model.HasKeyedOutput(s.plan))
}

// isCostly reports whether a batch has run, without a failure, for much longer than its size would suggest.
func (l *Ledger) isCostly(batch *batch) bool {
	if batch.phase != batchLeased || batch.lease.waits() {
		return false
	}
	s := &l.cfg.Sizes
	healthy := batch.firstFailure == 0 && !batch.isolated
	own := batch.lease.age(l.now) - batch.lease.heldUp(l.now)
	return healthy && own/s.TargetDuration >= time.Duration(costlyTargets+l.bytesOf(batch)/s.InitialMaxBytes)
}
