package state

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// The stages of a pipeline run at the same time. A producer's outputs move into its consumer's queue in order:
// each output moves as soon as all earlier outputs have moved. The records in the output then get the consumer's
// next positions, so a position always refers to the same record. If a retry recovers records, they get new
// positions at the end, and the calls for the other records are not repeated.

// IsPipelineProducer reports whether a stage is a producer in a pipeline, which feeds the next stage.
func (job *Job) IsPipelineProducer(index int) bool { return index > 0 && job.StagePlan(index).Feeds }

// IsPipelineConsumer reports whether a stage is a consumer in a pipeline, which is fed by the previous stage.
func (job *Job) IsPipelineConsumer(index int) bool { return job.IsPipelineProducer(index - 1) }

// IsInPipeline reports whether a stage is a producer or a consumer.
func (job *Job) IsInPipeline(index int) bool {
	return job.IsPipelineProducer(index) || job.IsPipelineConsumer(index)
}

// LastPipelineStage returns the last stage of the pipeline that contains the given stage. If the stage is not in a
// pipeline, LastPipelineStage returns the stage itself.
func (job *Job) LastPipelineStage(index int) int {
	for job.IsPipelineProducer(index) {
		index++
	}
	return index
}

// advancePipelineQueues updates the queues of a pipeline after one of its stages has finished a range. oldPrefixEnd is
// the stage's DonePrefixEnd before that range was finished.
func (job *Job) advancePipelineQueues(r model.Range, oldPrefixEnd model.Position) {
	stage := job.Stages[r.Stage]
	job.dequeueProcessedInputs(stage, oldPrefixEnd, stage.DonePrefixEnd)

	if job.IsPipelineProducer(r.Stage) {
		consumer := job.Stages[r.Stage+1]
		job.enqueueProducerOutputs(stage, consumer, oldPrefixEnd, stage.DonePrefixEnd)
		if job.DeliversOutputsUnordered(job.LastPipelineStage(r.Stage)) { // the output need not wait for earlier ones
			job.enqueueProducerOutputs(stage, consumer, r.From, r.To)
		}
	}
	job.updateInputStillGrowing()
}

// enqueueProducerOutputs moves the producer's outputs for the positions [from, to) into the consumer's queue.
func (job *Job) enqueueProducerOutputs(producer, consumer *Stage, from, to model.Position) {
	first := producer.DoneRanges.FirstEndingAfter(from)
	end := producer.DoneRanges.FirstEndingAfter(to)
	for i := first; i < end; i++ {
		done := &producer.DoneRanges.List[i]
		if records := OverflowSafeOutputRecords(done.Value); records > 0 {
			consumer.InputQueue.Insert(consumer.PositionCount, consumer.PositionCount+records, done.Value)
			consumer.PositionCount += records
		} else {
			job.lastConsumedOutputs = append(job.lastConsumedOutputs, *done)
		}
		producer.OutputBytes -= done.Value.GetBytes()
		done.Value = nil
	}

	// The producer's ranges have no outputs now, so they can be joined. Go backwards, because joining shifts the list.
	for i := end; i >= first; i-- {
		producer.tryCoalesceAdjacentRanges(i - 1)
	}
	consumer.LeaseHighWater = consumer.PositionCount
}

// dequeueProcessedInputs removes the processed inputs from a stage's queue. These are the inputs that end in the range
// (from, to]. It keeps any input with records that were dead-lettered, because a retry of dead letters needs it.
func (job *Job) dequeueProcessedInputs(stage *Stage, from, to model.Position) {
	queue := &stage.InputQueue
	for i := queue.FirstEndingAfter(from); i < len(queue.List) && queue.List[i].To <= to; {
		input := queue.List[i]
		if stage.DeadLetteredRanges.Overlaps(input.From, input.To) {
			i++
			continue
		}
		job.lastConsumedOutputs = append(job.lastConsumedOutputs, input)
		queue.RemoveByIndex(i, i+1)
	}
}

// QueuedRecords estimates how many records in a stage's queue lie beyond its done prefix.
func (stage *Stage) QueuedRecords() model.Position {
	return min(stage.PositionCount-stage.DonePrefixEnd, stage.InputQueue.PositionCount)
}

// LastConsumedPipelineOutputs returns the outputs that the job's latest RangeDone fact has dropped from a pipeline.
// During a retry of dead letters, it leaves out the outputs that the job would need again if the retry failed.
func (job *Job) LastConsumedPipelineOutputs() []OutputSpan {
	return slices.DeleteFunc(slices.Clone(job.lastConsumedOutputs), func(x OutputSpan) bool {
		return isObjectInStageInputQueue(job.ProgressBeforeRetry.stagesOrNil(), x.Value.GetObject())
	})
}

// updateInputStillGrowing updates the InputStillGrowing field of every stage.
func (job *Job) updateInputStillGrowing() {
	for n, stage := range job.Stages {
		stage.InputStillGrowing = job.IsPipelineConsumer(n) && !job.Stages[n-1].IsComplete()
	}
}

// endStageEarly ends a stage early, at the end of its finished prefix (Stage.DonePrefixEnd). It also ends the stages
// that feed this stage.
func (job *Job) endStageEarly(index int) {
	stage := job.Stages[index]
	stage.truncateToDonePrefix()
	if job.IsPipelineConsumer(index) {
		const endOfQueue = 1 << 62 // beyond every position
		job.dequeueProcessedInputs(stage, stage.DonePrefixEnd, endOfQueue)
		job.endStageEarly(index - 1)
	}
}

// ExpectedPositionCount estimates how many positions a stage will finally have. For a consumer whose input is still
// growing, it extrapolates from the records that the producer has emitted so far.
func (job *Job) ExpectedPositionCount(index int) float64 {
	stage := job.Stages[index]
	if !stage.InputStillGrowing || stage.PositionCount == 0 {
		return float64(stage.PositionCount)
	}
	producer := job.Stages[index-1]
	produced := float64(max(producer.Counters.GetRecordsOut(), int64(stage.PositionCount)))
	return produced * job.ExpectedPositionCount(index-1) / float64(max(producer.DoneRanges.PositionCount, 1))
}

// RetryReordersPipelineRecords reports whether a retry of dead letters would append records to the end of a pipeline's
// queue. The consumer would then get these records out of their original order.
func (job *Job) RetryReordersPipelineRecords() bool {
	for n, stage := range job.Stages {
		if job.IsPipelineProducer(n) && stage.hasDeadLetteredRanges() {
			return true
		}
	}
	return false
}

// isObjectInStageInputQueue reports whether an object is in the queue of any of the given stages.
func isObjectInStageInputQueue(stages []*Stage, object string) bool {
	isObject := func(x OutputSpan) bool { return x.Value.GetObject() == object }
	isQueuedIn := func(stage *Stage) bool { return slices.ContainsFunc(stage.InputQueue.List, isObject) }
	return object != "" && slices.ContainsFunc(stages, isQueuedIn)
}
