package ledger

import (
	"cmp"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A new batch is cut only when a worker is about to receive it, so that its size can reflect that worker's speed. The
// rules for sizes are in package batching. This file collects their inputs in a batching.SizeRequest, and selects the
// rule that applies to the stage.

// batchSizedForWorker returns a batch that starts at the beginning of a free range, and is sized for the given worker.
// It doesn't add the batch to the stage's batches.
func (l *Ledger) batchSizedForWorker(stage *stage, worker *workers.Worker, from, to model.Position) batch {
	request := l.sizingRequestForWorker(stage, worker)
	request.MayVarySizeToMeasureCost = true
	batch := batch{stage: stage, kind: stage.batchKind(), from: from, to: l.nextBatchEnd(stage, from, to, request)}
	// Shorten the batch if the worker's allocation would end first. Plan for only half of the remaining time, because
	// the batch may end at a later position than requested.
	if request.Cost.PositionsPerSecond > 0 && !l.isExpectedToFinishInTime(&batch, worker, 1) {
		timeLeft := worker.ScheduledShutdownAt.Sub(l.now) - allocationEndMargin
		maxPositions := stage.costs.speedIncludingNetwork(worker) * timeLeft.Seconds() / 2
		request.MaxPositions = model.Position(max(min(maxPositions, float64(batch.to-from)), 1))
		batch.to = min(batch.to, l.nextBatchEnd(stage, from, to, request))
	}
	return batch
}

// sizingRequestForWorker is like sizingRequestAtCost, with the measurements of one worker.
func (l *Ledger) sizingRequestForWorker(stage *stage, worker *workers.Worker) batching.SizeRequest {
	return l.sizingRequestAtCost(stage, stage.costs.costOnWorker(worker))
}

// sizingRequestAtCost collects the values that package batching needs to size a stage's next batch.
func (l *Ledger) sizingRequestAtCost(stage *stage, cost batching.CostEstimate) batching.SizeRequest {
	request := batching.SizeRequest{
		UnassignedPositions: stage.freePositions.PositionCount,
		Slots:               l.availableParallelism(stage),
		InputStillGrowing:   stage.durable.InputStillGrowing,
		Cost:                cost,
		Timeout:             l.timeoutForBatchSizing(stage),
		MaxPositions:        stage.durable.MaxBatchPositions,
		BroadcastBytes:      stage.inputSizes.BroadcastBytes,
		IsComputeHeavy:      stage.wasRebalanced || stage.runsUserCode(),
		RunsUserCode:        stage.runsUserCode(),
	}

	// Raise the size limit to the largest successful batch. If such a batch fitted into memory, the earlier
	// failure was caused by a record and not by the batch size.
	if request.MaxPositions > 0 {
		request.MaxPositions = max(request.MaxPositions, stage.durable.LargestBatchPositions)
	}

	// Also count the slots that pools will add. Otherwise a pool's first worker would get the whole stage.
	if isSizedBySlots := cost.PositionsPerSecond == 0 || stage.readsShufflePartitions(); isSizedBySlots && request.IsComputeHeavy {
		request.Slots = max(request.Slots, l.expectedPoolSlots(stage))
	}
	return request
}

// nextBatchEnd returns the end position for a new batch that starts at the beginning of a free range.
func (l *Ledger) nextBatchEnd(stage *stage, from, to model.Position, request batching.SizeRequest) model.Position {
	sizing := &l.cfg.BatchSizing
	switch {
	case stage.readsShufflePartitions():
		return stage.inputSizes.NextBatchEnd(from, to, sizing, l.cfg.MinMultiSlotStageBytes, request)

	case !stage.hasRecordBasedPositions():
		return to // the input can't be cut

	case stage.isSizedByCallTime():
		if stage.hasRowLimit() {
			request.MaxPositions = min(cmp.Or(request.MaxPositions, endOfInput), stage.maxBatchSizeForRowLimit(request.Slots))
		} else {
			request.DownstreamCapacity = l.maxBatchPositions(stage)
		}
		return stage.callBatchSizer.NextBatchEnd(stage.layout, from, to, sizing, request)

	case stage.hasRowLimit():
		// Keep the batches small, because the first few may already satisfy the LIMIT.
		maxSize := stage.layout.MaxSizeForLimitQuery(sizing, stage.plan.GetPrefixLimit(), stage.durable.DonePrefixEnd, request.Slots)
		request.MaxPositions = min(cmp.Or(request.MaxPositions, maxSize), maxSize)
	}
	return stage.layout.NextBatchEnd(from, to, sizing, request)
}
