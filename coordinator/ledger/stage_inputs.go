package ledger

import (
	"iter"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file determines which outputs of earlier stages a batch reads. When a stage opens, the ledger measures its
// inputs, and spills them if necessary: small outputs are normally kept inline and sent within a lease, and spilling
// moves them into objects in the store. Each lease then lists the outputs for its range, and an output is deleted when
// its last reader has finished.
//
// A stage reads either the outputs of complete stages, or its queue in a pipeline. Because spilling changes neither
// their order nor their sizes, a range has the same inputs under every leader.

// readsSource reports whether the stage's batches read fragments of the job's source.
func (s *stage) readsSource() bool { return s.runsPlanSteps() && model.IsScanStage(s.plan) }

// readsUpstreamRecords reports whether the stage's positions are the records of earlier stages.
func (s *stage) readsUpstreamRecords() bool {
	return s.runsPlanSteps() && model.ReadsUpstreamRecords(s.plan)
}

// hasRecordBasedPositions reports whether the stage's positions refer to records, either in the source or in the
// outputs of earlier stages.
func (s *stage) hasRecordBasedPositions() bool { return s.readsSource() || s.readsUpstreamRecords() }

// readsShufflePartitions reports whether the stage's batches are ranges of partitions.
func (s *stage) readsShufflePartitions() bool {
	return s.runsPlanSteps() && model.ReadsShufflePartitions(s.plan)
}

// isInIteration reports whether the stage is part of a round of an iteration.
func (s *stage) isInIteration() bool {
	step := model.EnclosingIteration(s.job.Plan, s.indexOrMergeConsumerIndex)
	return step != nil && s.indexOrMergeConsumerIndex >= int(step.First)
}

// outputsReadBy yields the inputs of a read. Each input is a range with an output, along with the number of the
// stage that produced it.
func (j *job) outputsReadBy(read *workpb.StageRead) iter.Seq2[int, *state.OutputSpan] {
	return func(yield func(int, *state.OutputSpan) bool) {
		for _, stage := range read.Stages {
			// Skip a stage that feeds a pipeline, because its outputs are read through a queue.
			if j.IsPipelineProducer(int(stage)) {
				continue
			}
			list := j.Stages[stage].DoneRanges.List
			for i := range list {
				if list[i].Value != nil && !yield(int(stage), &list[i]) {
					return
				}
			}
		}
	}
}

// sumStageInputs returns the total sizes and the number of the outputs that a stage reads.
func (j *job) sumStageInputs(index int) (input batching.ExchangeInput, count int) {
	input = batching.ExchangeInput{CutPolicy: j.StagePlan(index).Cut, PartitionCount: j.Stages[index].PositionCount}
	for _, read := range model.StageReads(j.Plan, index) {
		sum := &input.BroadcastBytes
		if model.DividesRecordsAmongBatches(read) {
			sum = &input.PartitionedBytes
		}
		input.IsSortedByKey = input.IsSortedByKey || model.DividesRecordsByKey(read)

		for _, span := range j.outputsReadBy(read) {
			count++
			if count > maxMeasuredOutputs {
				return input, count
			}
			*sum += batching.OverflowSafeOutputBytes(span.Value)
		}
	}
	return input, count
}

// maxMeasuredOutputs limits how many outputs sumStageInputs adds up, which bounds its running time and its sums. The
// limit is above MaxOutputsReadPerStage, because merges may still reduce the number of outputs.
const maxMeasuredOutputs = 1 << 22

// recordStageInputSizes records the size of a stage's inputs. If the stage reads too many outputs, failOrRequeueJob
// later fails the job.
func (l *Ledger) recordStageInputSizes(stage *stage) {
	input, count := stage.job.sumStageInputs(stage.index)
	stage.upstreamReads = model.StageReads(stage.job.Plan, stage.index)
	stage.inputSizes = input
	if count > l.cfg.MaxOutputsReadPerStage {
		stage.upstreamReads = nil
		stage.hasTooManyInputs = true
		l.setJobTimer(stage.job, l.now, l.failOrRequeueJob)
	}
}

// perLeaseInlineDivisor divides MaxInlineLeaseBytes for a stage with many batches, because every lease carries its own
// copy of the inline inputs. It also applies to the stages of an iteration. There, large leases would be stored as
// objects, which would accumulate because the rounds never delete them.
const perLeaseInlineDivisor = 32

// spillOversizedInputs moves a stage's inline inputs into objects if they are too large to be sent in a lease.
func (l *Ledger) spillOversizedInputs(stage *stage) {
	limit := l.cfg.MaxInlineLeaseBytes
	if stage.hasRecordBasedPositions() || stage.readsShufflePartitions() || stage.isInIteration() {
		limit /= perLeaseInlineDivisor
	}

	inlineBytes := 0
	for _, read := range stage.upstreamReads {
		for _, span := range stage.job.outputsReadBy(read) {
			inlineBytes += len(span.Value.GetInlineData())
		}
	}
	stage.awaitsInputSpill = inlineBytes > limit
	if !stage.awaitsInputSpill {
		return
	}

	for _, read := range stage.upstreamReads {
		for index, span := range stage.job.outputsReadBy(read) {
			l.spillInlineOutputs(stage, index, span, 1)
		}
	}
}

// assignInputPositions assigns a position to each input record, for a stage that reads the records of earlier stages.
// If there are no records, the stage gets one position with an empty output, from which it learns the columns.
func (s *stage) assignInputPositions() {
	s.layout = batching.NewRecordLayout(s.plan.Cut, s.durable.PositionCount, s.inputSizes.PartitionedBytes)

	var last *state.OutputSpan
	for _, last = range s.job.outputsReadBy(s.plan.Reads[0]) {
		if from, records := s.inputsByPosition.PositionCount, state.OverflowSafeOutputRecords(last.Value); records > 0 {
			s.inputsByPosition.Insert(from, from+records, last)
		}
	}
	if s.inputsByPosition.PositionCount == 0 && last != nil {
		s.inputsByPosition.Insert(0, 1, last)
	}
}

// upstreamOutputsInRange returns the outputs that contain a batch's records. It also returns the position of the first
// record of the first output.
func (b *batch) upstreamOutputsInRange() (list []*workpb.Output, from int64) {
	if b.stage.readsPipelineQueue() {
		return outputsOverlappingBatch(b, &b.stage.durable.InputQueue, func(o *workpb.Output) *workpb.Output { return o })
	}
	return outputsOverlappingBatch(b, &b.stage.inputsByPosition, func(x *state.OutputSpan) *workpb.Output { return x.Value })
}

// outputsOverlappingBatch implements upstreamOutputsInRange for both kinds of list in which a stage keeps its inputs.
func outputsOverlappingBatch[T any](
	batch *batch, all *batching.Spans[T], outputOf func(T) *workpb.Output,
) (list []*workpb.Output, from int64) {
	for _, span := range all.List[all.FirstEndingAfter(batch.from):] {
		if span.From >= batch.to {
			break
		}
		list = append(list, outputOf(span.Value))
		if len(list) == 1 {
			from = int64(span.From)
		}
	}
	return list, from
}

// upstreamOutputs returns the outputs that a batch receives from one of its stage's reads.
func (b *batch) upstreamOutputs(read *workpb.StageRead) (list []*workpb.Output) {
	job := b.stage.job
	if read.Mode != workpb.ReadMode_READ_MODE_FORWARD {
		for _, span := range job.outputsReadBy(read) {
			list = append(list, span.Value)
		}
		return list
	}

	// A forwarded output is not divided. It goes to the batch that contains its position, which follows from the
	// bytes that precede it.
	size := func(span *state.OutputSpan) int64 { return max(batching.OverflowSafeOutputBytes(span.Value), 1) }
	var before, total int64
	for _, span := range job.outputsReadBy(read) {
		total += size(span)
	}
	for _, span := range job.outputsReadBy(read) {
		if at := batching.PartitionForWholeOutput(before, size(span), total, b.stage.durable.PositionCount); b.from <= at && at < b.to {
			list = append(list, span.Value)
		}
		before += size(span)
	}
	return list
}

// dropUnneededOutputs is called after a batch has finished, and deletes the outputs that the job no longer needs.
// During a retry of dead letters, it deletes only the outputs of an iteration's rounds, because the other folders also
// hold the job's earlier result.
func (l *Ledger) dropUnneededOutputs(job *job) {
	l.dropOutputs(job.LastConsumedPipelineOutputs(), 0, endOfInput)

	for _, dropped := range job.LastDroppedOutputs() {
		switch {
		case job.ProgressBeforeRetry != nil && model.EnclosingIteration(job.Plan, dropped.Stage) == nil:
			// Keep the job's earlier result.
		case job.MayRewriteOutputs(dropped.Stage):
			// The stage will run again, so don't delete its whole folder. A delayed deletion would remove the next
			// run's outputs.
			l.dropOutputs(dropped.Outputs, 0, endOfInput)
		default:
			l.emitWhenDurable(DropStageOutputs{Job: job.ID, Stage: dropped.Stage})
			l.dropLocalOutputs(dropped.Outputs, 0, endOfInput)
		}
	}
}
