package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
)

// If an exchange is small, the stages before and after it get few batches. That works well only if their run time
// is proportional to their input size. A costly query, such as a fuzzy join, breaks this assumption, and can be
// recognized only while it runs. The ledger then rebalances the stage: it stops the slow batches, and cuts their
// ranges again into enough batches for the idle slots.
//
// Speculation can't do this job, because it leaves the original attempts running. Here those cover most of the stage,
// so they would waste their slots until the end, and the new batches would need a second round on the remaining slots.

const (
	// slowForSizeTargetFactor sets the running time at which a batch counts as slow for its size. That time is
	// slowForSizeTargetFactor times Config.TargetDuration, plus one more Config.TargetDuration for every
	// Config.InitialMaxBytes bytes of the batch's input.
	slowForSizeTargetFactor = 3
	// minRebalanceParts is the minimum number of new batches for each slow batch that is stopped. With fewer, cutting
	// again would not make up for the lost work.
	minRebalanceParts = 2
)

// splitSlowBatchesOverIdleSlots stops a stage's batches, and cuts their ranges into smaller batches that use all slots.
// It does so if slots are idle while most of the stage runs much longer than its size suggests. A stage is rebalanced
// at most once.
func (l *Ledger) splitSlowBatchesOverIdleSlots(stage *stage) {
	if !stage.isBatchCountLimitedByShuffle() || stage.job.IsPaused || stage.job.user.isAtQuota() {
		return
	}

	request := l.sizingRequestAtCost(stage, batching.CostEstimate{})
	request.UnassignedPositions = stage.durable.PositionCount
	request.IsComputeHeavy = true
	var costly []*batch
	var costlyPositions model.Position
	for _, span := range stage.batches.List {
		batch := span.Value
		if !l.isBatchSlowForItsSize(batch) {
			continue
		}
		size := batch.to - batch.from
		newSize := l.nextBatchEnd(stage, batch.from, batch.to, request) - batch.from
		if newSize <= size/minRebalanceParts {
			costly = append(costly, batch)
			costlyPositions += size
		}
	}

	usableSlots := min(len(costly)+len(stage.speculatedLeases)+l.fleet.FreeSlots, request.Slots)
	coversMostOfStage := costlyPositions > stage.durable.PositionCount/2
	if !coversMostOfStage || usableSlots < minRebalanceParts*len(costly) {
		return
	}

	// Reset the speed too. It was estimated from the bytes read, which overstates the speed of a costly query.
	stage.wasRebalanced = true
	stage.costs = stageCosts{}
	for _, batch := range costly {
		l.cancelRange(stage, batch.from, batch.to, "the batch is divided among idle slots")
	}
	l.needsOfferToAllWorkers = true
	l.requeueJob(stage.job)
}

// isBatchCountLimitedByShuffle reports whether the stage's number of batches is limited by the size of a shuffle.
func (s *stage) isBatchCountLimitedByShuffle() bool {
	if !s.runsPlanSteps() || s.wasRebalanced || s.runsUserCode() {
		return false
	}
	return s.canCutAtAnyRecord() && (s.inputSizes.IsSortedByKey || model.HasKeySortedOutput(s.plan))
}

// isBatchSlowForItsSize reports whether a batch has run, without a failure, for much longer than its size would
// suggest.
func (l *Ledger) isBatchSlowForItsSize(batch *batch) bool {
	if batch.phase != batchLeased || batch.lease.isQueued() {
		return false
	}
	if batch.hasFailed() {
		return false
	}

	sizing := &l.cfg.BatchSizing
	runningTime := batch.lease.runningTime(l.now) - batch.lease.estimatedNetworkWait(l.now)
	runningTime -= l.pausedSince(batch.lease.startedAt) // the outcome may be among the unread messages
	allowedTargetDurations := slowForSizeTargetFactor + l.inputBytes(batch)/sizing.InitialMaxBytes
	return runningTime/sizing.TargetDuration >= time.Duration(allowedTargetDurations)
}
