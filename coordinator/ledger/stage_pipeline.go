package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file schedules the stages of a pipeline, which run at the same time: each producer appends its records to the
// queue of the next stage, its consumer. The queues themselves are in state/pipeline.go.
//
//  1. When a producer finishes a range, feedConsumerStage makes the new records available for the consumer's batches.
//  2. resizePipelineQueues decides how many records should wait in each queue, so that no stage runs out of work.
//  3. maxBatchPositions keeps a producer's batches small enough for that queue, and producerBackpressureLimit stops the
//     producer while the queue is full (backpressure).
//
// A free slot goes to the last stage that can use it.

const (
	// queuedBatchesPerSlot is how many batches' worth of records should be queued for each slot of a consumer.
	queuedBatchesPerSlot = 2
	// maxQueuedBytesPerSlot limits the size of a consumer's queue, in bytes per slot. A queue may always hold the
	// records for queuedBatchesPerSlot calls, even if they exceed this limit.
	maxQueuedBytesPerSlot = 16 << 20
	// maxBacklogQueueFactor limits the finished outputs that can't enter a queue yet because an earlier batch is slow.
	// They may total maxBacklogQueueFactor times the queue's size, or Config.MaxUnreadResultBytes if that is more.
	maxBacklogQueueFactor = 4
	// producerWarmUpPeriod is the warm-up period that follows a producer's first finished batch. During this period,
	// new batches may not get far ahead of the producer's unfinished batches, which are often slow only because their
	// processes are still starting.
	producerWarmUpPeriod = 5 * time.Second
	// minQueryBatchRecords is the minimum batch size, in records, of a stage that only runs a query.
	minQueryBatchRecords = 1024
	// maxSizeEstimate caps an estimated size, so that converting it to an integer can't overflow.
	maxSizeEstimate = 1 << 60
)

// pipelineState is the in-memory state of a stage in a pipeline.
type pipelineState struct {
	warmUpEndsAt         model.Time     // when producerWarmUpPeriod ends; 0 until a batch has finished
	knownPositionCount   model.Position // the stage's number of positions when extendConsumerInput last ran
	bytesPerQueuedRecord float64        // the size of the latest records in the stage's queue; 0 if unknown
	targetQueueRecords   float64        // the target number of records in the stage's queue
	jobWideWorkerGroup   *workerGroup   // the group of the workers that can run any stage of the job
}

func (s *stage) inPipeline() bool { return s.pipeline.jobWideWorkerGroup != nil }
func (s *stage) readsPipelineQueue() bool {
	return s.runsPlanSteps() && s.job.IsPipelineConsumer(s.index)
}

// consumerStage returns the stage that reads this stage's records through a queue, or nil.
func (s *stage) consumerStage() *stage {
	if !s.plan.GetFeeds() {
		return nil
	}
	return s.job.openStageAt(s.index + 1)
}

// initPipelineStage sets up a stage of a pipeline.
func (l *Ledger) initPipelineStage(opened *stage) {
	anyStage := &stage{job: opened.job, plan: &workpb.StagePlan{}}
	opened.pipeline = pipelineState{
		knownPositionCount: opened.durable.PositionCount,
		jobWideWorkerGroup: l.acquireWorkerGroup(anyStage),
	}
	if opened.readsPipelineQueue() {
		l.extendConsumerInput(opened)
	}
}

// feedConsumerStage updates a producer's consumer after the producer has finished a range.
func (l *Ledger) feedConsumerStage(producer, consumer *stage) {
	if producer.durable.BatchCount == 1 {
		producer.pipeline.warmUpEndsAt = l.now.Add(producerWarmUpPeriod)
		l.setJobTimer(producer.job, producer.pipeline.warmUpEndsAt, l.requeueJob)
	}
	l.extendConsumerInput(consumer)
}

// extendConsumerInput extends a consumer's free range after its producer has added records to the queue.
func (l *Ledger) extendConsumerInput(stage *stage) {
	durable := stage.durable
	if n := len(durable.InputQueue.List); n > 0 {
		last := durable.InputQueue.List[n-1]
		stage.pipeline.bytesPerQueuedRecord = float64(batching.OverflowSafeOutputBytes(last.Value)) / float64(last.To-last.From)
	}
	estimatedBytes := min(stage.pipeline.bytesPerQueuedRecord*float64(durable.PositionCount), maxSizeEstimate)
	stage.layout = batching.NewRecordLayout(stage.plan.Cut, durable.PositionCount, int64(estimatedBytes))

	if durable.PositionCount > stage.pipeline.knownPositionCount {
		stage.freePositions.Add(stage.pipeline.knownPositionCount, durable.PositionCount)
		// New leases must depend on all facts so far. If a failover lost one of these facts, the same positions
		// could refer to different records.
		stage.pipeline.knownPositionCount = durable.PositionCount
		stage.factsRequiredByLeases = l.state.FactCount
	}
}

// stagesCompletedAlongWith takes a stage that has just ended. It returns that stage, and the other stages of the same
// pipeline that are now complete too.
func (j *job) stagesCompletedAlongWith(ended *stage) []*stage {
	if !ended.inPipeline() {
		return []*stage{ended}
	}
	return slices.DeleteFunc(slices.Clone(j.openStages), func(other *stage) bool { return !other.durable.IsComplete() })
}

// stagesCompletedBy returns the stages that an outcome of this stage will complete when it is logged. A producer's last
// outcome also completes each following consumer that has caught up and gets no further record. Such a consumer has no
// last outcome of its own, so whatever is checked at the end of a stage must be checked for all of these.
func (s *stage) stagesCompletedBy(outcome *workpb.Outcome) []*stage {
	r := model.RangeFromProto(outcome.Range)
	isLastRange := s.durable.DoneRanges.PositionCount+r.To-r.From == s.durable.PositionCount
	if !finishesRange(outcome) || !isLastRange || s.durable.InputStillGrowing {
		return nil
	}

	completed := []*stage{s}
	hasRecords := func(done state.OutputSpan) bool { return done.Value.GetRecords() > 0 }
	if s.consumerStage() == nil || outcome.Output.GetRecords() > 0 || slices.ContainsFunc(s.durable.DoneRanges.List, hasRecords) {
		return completed
	}
	for consumer := s.consumerStage(); consumer != nil && consumer.hasCaughtUp(); consumer = consumer.consumerStage() {
		completed = append(completed, consumer)
	}
	return completed
}

// hasCaughtUp reports whether a consumer has processed all records that have entered its queue.
func (s *stage) hasCaughtUp() bool {
	return s.durable.DoneRanges.PositionCount == s.durable.PositionCount
}

// positionsPerCall returns the number of positions that one call of the user's code processes.
func (s *stage) positionsPerCall() model.Position {
	return model.Position(max(s.userCallTraits().GetPositions(), 1))
}

// roundDownToWholeCalls rounds down the end of a free range so that the range holds only complete calls. It applies to
// the last range of a stage whose input is still growing, so that a call waits until all its records have arrived.
func (s *stage) roundDownToWholeCalls(from, to model.Position) model.Position {
	if !s.durable.InputStillGrowing || to < s.durable.PositionCount || s.job.pendingFailure != nil {
		return to
	}
	return to - (to-from)%s.positionsPerCall()
}

// outputRecordsPerPosition returns how many output records the stage produces per input position, or 0 if that is
// unknown.
func (s *stage) outputRecordsPerPosition() float64 {
	return float64(s.durable.Counters.GetRecordsOut()) / float64(max(s.durable.DoneRanges.PositionCount, 1))
}

// resizePipelineQueues updates the target size of each queue of a job. Each size depends on the size of the next queue.
func (l *Ledger) resizePipelineQueues(job *job) {
	for _, stage := range slices.Backward(job.openStages) {
		if consumer := stage.consumerStage(); consumer != nil {
			consumer.pipeline.targetQueueRecords = l.targetQueueRecords(stage, consumer)
		}
	}
}

// targetQueueRecords returns how many records should wait between two stages, so that neither runs out of work.
func (l *Ledger) targetQueueRecords(producer, consumer *stage) float64 {
	writers := float64(l.availableParallelism(producer))
	readers := float64(l.availableParallelism(consumer))
	consumedPerRound := readers * float64(consumer.positionsPerCall())
	producedPerRound := writers * float64(producer.positionsPerCall()) * producer.outputRecordsPerPosition()
	recordsPerRound := max(consumedPerRound, producedPerRound) // in a round, each slot makes one call

	// Keep the queue minimal until the consumer has finished a batch, because it may still be loading its model.
	if consumer.durable.BatchCount == 0 {
		return recordsPerRound + 1
	}

	records := queuedBatchesPerSlot * readers * l.typicalBatchRecords(consumer)
	if recordBytes := consumer.pipeline.bytesPerQueuedRecord; recordBytes > 0 {
		records = min(records, max(writers, readers)*maxQueuedBytesPerSlot/recordBytes)
	}
	return max(records, queuedBatchesPerSlot*recordsPerRound)
}

// typicalBatchRecords returns how many records a consumer's batch has when the queue holds plenty of records.
func (l *Ledger) typicalBatchRecords(stage *stage) float64 {
	maxPositions := l.maxBatchPositions(stage)
	if stage.isSizedByCallTime() {
		return float64(stage.callBatchSizer.SteadyStateSize(&l.cfg.BatchSizing, maxPositions, stage.costs.typical))
	}
	seconds := max(l.cfg.BatchSizing.TargetDuration.Seconds(), stage.costs.typical.SecondsToAmortizeFixedCost())
	return min(max(stage.costs.typical.PositionsPerSecond*seconds, minQueryBatchRecords), float64(cmp.Or(maxPositions, endOfInput)))
}

// maxBatchPositions returns the maximum size of a stage's batch in positions, or 0 for no maximum. A batch should
// produce no more than a LIMIT needs, and no more than its share of the consumer's queue.
func (l *Ledger) maxBatchPositions(stage *stage) model.Position {
	if stage.hasRowLimit() {
		return stage.maxBatchSizeForRowLimit(l.availableParallelism(stage))
	}
	consumer := stage.consumerStage()
	if consumer == nil || stage.outputRecordsPerPosition() <= 0 {
		return 0
	}

	recordsPerBatch := consumer.pipeline.targetQueueRecords / queuedBatchesPerSlot / float64(l.availableParallelism(stage))
	return model.Position(min(math.Ceil(recordsPerBatch/stage.outputRecordsPerPosition()), maxSizeEstimate))
}

// producerBackpressureLimit applies backpressure to a producer. It returns the last position at which the producer may
// start a batch, or noStartablePosition. A producer never has to wait while its consumer is out of work.
func (l *Ledger) producerBackpressureLimit(producer, consumer *stage) model.Position {
	produced, consumed := producer.durable, consumer.durable
	targetRecords := consumer.pipeline.targetQueueRecords
	recordBytes := consumer.pipeline.bytesPerQueuedRecord
	exceedsBacklog := func(bytes float64, outputs int) bool {
		maxBytes := max(float64(l.cfg.MaxUnreadResultBytes), maxBacklogQueueFactor*targetRecords*recordBytes)
		return bytes >= maxBytes || outputs >= unorderedUnreadFactor*l.cfg.MaxUnreadResultOutputs
	}

	// Stop if the consumer has enough records, or if one of its unfinished batches keeps too much in the queue.
	hasEnoughRecords := float64(consumer.freePositions.PositionCount) >= targetRecords
	queuedOutputs := len(consumed.InputQueue.List) - consumed.InputQueue.FirstEndingAfter(consumed.DonePrefixEnd)
	isQueueFull := exceedsBacklog(float64(consumed.QueuedRecords())*recordBytes, queuedOutputs)
	if hasEnoughRecords || isQueueFull && len(consumer.batches.List) > 0 {
		return noStartablePosition
	}

	// Outputs enter the queue in order. If too many wait behind an unfinished range, run only that range.
	job := producer.job
	isWarmingUp := l.now < producer.pipeline.warmUpEndsAt && job.Stages[job.LastPipelineStage(producer.index)].BatchCount == 0
	waitingRecords := float64(produced.Counters.GetRecordsOut() - int64(consumed.PositionCount))
	waitingOutputs := len(produced.DoneRanges.List) - produced.DoneRanges.FirstEndingAfter(produced.DonePrefixEnd)
	if exceedsBacklog(float64(produced.OutputBytes), waitingOutputs) || isWarmingUp && waitingRecords >= targetRecords {
		return produced.DonePrefixEnd
	}
	return produced.PositionCount
}

// workerGroupForScheduling returns the group of workers to which a job is offered. The argument is the job's first open
// stage that has a batch to lease.
func (j *job) workerGroupForScheduling(first *stage) *workerGroup {
	if j.findStage(func(stage *stage) bool { return stage.isSchedulable && stage.group != first.group }) == nil {
		return first.group
	}
	return cmp.Or(first.pipeline.jobWideWorkerGroup, first.group)
}

// pipelineBadRecordAllowance returns how many records a stage may dead-letter under a percentage limit. The stages of a
// pipeline share one limit. If outcome is not nil, its records are counted too.
func (s *stage) pipelineBadRecordAllowance(outcome *workpb.Outcome) uint64 {
	job := s.job
	goodFraction := 1.0
	for n := s.index - 1; job.IsPipelineProducer(n); n-- {
		counters := job.Stages[n].Counters
		skipped, read := counters.GetRecordsSkipped(), counters.GetRecordsIn()
		if n == int(outcome.GetRange().GetStage()) {
			skipped += outcome.Counters.GetRecordsSkipped()
			read += outcome.Counters.GetRecordsIn()
		}
		goodFraction *= 1 - float64(skipped)/float64(max(read, 1))
	}

	// Estimate how many records this stage would receive if the earlier stages had no bad records.
	const minGoodFraction = 1e-9 // avoids a division by zero
	received := float64(s.durable.PositionCount)
	expected := math.Round(received / max(goodFraction, minGoodFraction))
	skippedEarlier := expected - received
	return uint64(max(float64(job.BadRecordLimit().AllowedCount(expected))-skippedEarlier, 0))
}
