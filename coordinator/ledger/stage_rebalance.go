package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// If an exchange is small, the stages before and after it get few batches. That works well only if their run time
// is proportional to their input size. A costly query, such as a fuzzy join, breaks this assumption, and can be
// recognized only while it runs.

const (
	// costlyBatchTargetFactor sets the running time at which a batch counts as costly. That time is costlyBatchTargetFactor times
	// Config.TargetDuration, plus one more Config.TargetDuration for every Config.InitialMaxBytes bytes of the batch's input.
	costlyBatchTargetFactor = 3
	// minRebalanceParts is the minimum number of new batches for each costly batch that is stopped. With fewer, cutting
	// again would not make up for the lost work.
	minRebalanceParts = 2
)

// rebalanceIfCostly stops a stage's batches, and cuts their ranges into smaller batches that use all slots. It does so if
// slots are idle while most of the stage runs much longer than its size suggests. A stage is rebalanced at most once.
func (l *Ledger) rebalanceIfCostly(stage *stage) {
	if !stage.isSizedByExchange() || stage.job.IsPaused || stage.job.user.isAtQuota() {
		return
	}
	request := l.sizingRequestAtSpeed(stage, 0)
	request.FreePositions = stage.durable.PositionCount
	request.IsComputeHeavy = true
	var costly []*batch
	var positions model.Position
	for _, span := range stage.batches.List {
		if batch := span.Value; l.isUnexpectedlyCostly(batch) &&
			l.nextBatchEnd(stage, batch.from, batch.to, request)-batch.from <= (batch.to-batch.from)/minRebalanceParts {
			costly = append(costly, batch)
			positions = positions + batch.to - batch.from
		}
	}
	slots := len(costly) + len(stage.duplicateLeases) + l.fleet.FreeSlots
	if positions <= stage.durable.PositionCount/2 || min(slots, request.Slots) < minRebalanceParts*len(costly) {
		return
	}
	// Reset the pace too. It was estimated from the bytes read, which overstates the speed of a costly query.
	stage.wasRebalanced = true
	stage.speed = speedEstimate{}
	for _, batch := range costly {
		l.cancelRange(stage, batch.from, batch.to, "the batch is divided among idle slots")
	}
	l.needsFleetPass = true
	l.requeueJob(stage.job)
}

// isSizedByExchange reports whether the stage's number of batches is limited by the size of an exchange.
func (s *stage) isSizedByExchange() bool {
	if !s.runsSteps() || s.wasRebalanced || s.runsUserCode() {
		return false
	}
	return s.canCutAtAnyRecord() && (s.inputSizes.IsKeyed || model.HasKeyedOutput(s.plan))
}

// isUnexpectedlyCostly reports whether a batch has run, without a failure, for much longer than its size would suggest.
func (l *Ledger) isUnexpectedlyCostly(batch *batch) bool {
	if batch.phase != batchLeased || batch.lease.isQueued() {
		return false
	}
	sizing := &l.cfg.BatchSizing
	healthy := batch.firstFailedAt == 0 && !batch.needsIsolation
	runningTime := batch.lease.runningTime(l.now) - batch.lease.estimatedLinkWait(l.now)
	return healthy && runningTime/sizing.TargetDuration >= time.Duration(costlyBatchTargetFactor+l.inputBytes(batch)/sizing.InitialMaxBytes)
}
