package ledger

import (
	"iter"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stage reads either the outputs of complete stages, or its queue in a pipeline. Spilling moves small outputs
// into objects, but doesn't change their order or sizes. So a range gets the same inputs under every leader.

// scans reports whether the stage's batches read fragments of the job's source.
func (s *stage) scans() bool { return s.runsSteps() && model.IsScanStage(s.plan) }

// overRecords reports whether the stage's positions are the records of earlier stages.
func (s *stage) overRecords() bool { return s.runsSteps() && model.ReadsUpstreamRecords(s.plan) }

// hasRecords reports whether the stage's positions refer to records, either in the source or in the outputs of
// earlier stages.
func (s *stage) hasRecords() bool { return s.scans() || s.overRecords() }

// partitioned reports whether the stage's batches are ranges of partitions.
func (s *stage) partitioned() bool { return s.runsSteps() && model.IsPartitioned(s.plan) }

// repeats reports whether the stage is part of a round of an iteration.
func (s *stage) repeats() bool {
	step := model.EnclosingIteration(s.job.Plan, s.opens)
	return step != nil && s.opens >= int(step.First)
}

// outputs yields the inputs of the read r. Each input is a range with an output, along with the number of the
// stage that produced it.
func (j *job) outputs(r *workpb.Read) iter.Seq2[int, *state.OutputSpan] {
	return func(yield func(int, *state.OutputSpan) bool) {
		for _, stage := range r.Stages {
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

// inputOf returns the total sizes and the number of the outputs that a stage reads.
func (j *job) inputOf(index int) (input batching.ExchangeInput, count int) {
	input = batching.ExchangeInput{Cut: j.StagePlan(index).Cut, PartitionCount: j.Stages[index].PositionCount}
	for _, r := range model.StageReads(j.Plan, index) {
		sum := &input.BroadcastBytes
		if model.DividesRecords(r) {
			sum = &input.PartitionedBytes
		}
		input.IsKeyed = input.IsKeyed || model.DividesRecordsByKey(r)
		for _, x := range j.outputs(r) {
			count++
			if count > mostCounted {
				return input, count
			}
			*sum += batching.CappedOutputBytes(x.Value)
		}
	}
	return input, count
}

// mostCounted limits how many outputs inputOf adds up, which bounds its running time and its sums. The limit is
// above MaxOutputs, because merges may still reduce the number of outputs.
const mostCounted = 1 << 22

// measureInputs records the size of a stage's inputs. If the stage reads too many outputs, jobDue later fails the
// job.
func (l *Ledger) measureInputs(stage *stage) {
	input, count := stage.job.inputOf(stage.index)
	stage.reads = model.StageReads(stage.job.Plan, stage.index)
	stage.input = input
	if count > l.cfg.MaxOutputs {
		stage.reads = nil
		stage.tooManyInputs = true
		l.scheduleJob(stage.job, l.now, l.jobDue)
	}
}

// sharedInlineDivisor divides MaxInline for a stage with many batches, because every lease carries its own copy of
// the inline inputs. It also applies to the stages of an iteration. There, large leases would be stored as
// objects, which would accumulate because the rounds never delete them.
const sharedInlineDivisor = 32

// spillInputs moves a stage's inline inputs into objects if they are too large to be sent in a lease.
func (l *Ledger) spillInputs(stage *stage) {
	inline := 0
	limit := l.cfg.MaxInline
	if stage.hasRecords() || stage.partitioned() || stage.repeats() {
		limit /= sharedInlineDivisor
	}
	for _, r := range stage.reads {
		for _, x := range stage.job.outputs(r) {
			inline += len(x.Value.GetData())
		}
	}
	stage.awaitsSpill = inline > limit
	if !stage.awaitsSpill {
		return
	}
	for _, r := range stage.reads {
		for index, x := range stage.job.outputs(r) {
			l.spillOne(stage, index, x, 1)
		}
	}
}

// numberInputs assigns a position to each input record, for a stage that reads the records of earlier stages. If
// there are no records, the stage gets one position with an empty output, from which it learns the columns.
func (s *stage) numberInputs() {
	s.layout = batching.NewRecordLayout(s.plan.Cut, s.durable.PositionCount, s.input.PartitionedBytes)
	var last *state.OutputSpan
	for _, last = range s.job.outputs(s.plan.Reads[0]) {
		if at, n := s.numbered.PositionCount, state.CappedOutputRecords(last.Value); n > 0 {
			s.numbered.Insert(at, at+n, last)
		}
	}
	if s.numbered.PositionCount == 0 && last != nil {
		s.numbered.Insert(0, 1, last)
	}
}

// numberedInputs returns the outputs that contain a batch's records. It also returns the position of the first
// record of the first output.
func (b *batch) numberedInputs() (list []*workpb.Output, from int64) {
	if b.stage.isFed() {
		return inputsAt(b, &b.stage.durable.InputQueue, func(o *workpb.Output) *workpb.Output { return o })
	}
	return inputsAt(b, &b.stage.numbered, func(x *state.OutputSpan) *workpb.Output { return x.Value })
}

func inputsAt[T any](batch *batch, all *batching.Spans[T], outputOf func(T) *workpb.Output) (list []*workpb.Output, from int64) {
	for _, x := range all.List[all.FirstEndingAfter(batch.from):] {
		if x.From >= batch.to {
			break
		}
		list = append(list, outputOf(x.Value))
		if len(list) == 1 {
			from = int64(x.From)
		}
	}
	return list, from
}

// inputs returns the outputs that a batch receives from the read r.
func (b *batch) inputs(r *workpb.Read) (list []*workpb.Output) {
	job := b.stage.job
	if r.Mode != workpb.ReadMode_READ_MODE_FORWARD {
		for _, x := range job.outputs(r) {
			list = append(list, x.Value)
		}
		return list
	}
	size := func(x *state.OutputSpan) int64 { return max(batching.CappedOutputBytes(x.Value), 1) }
	var before, total int64
	for _, x := range job.outputs(r) {
		total += size(x)
	}
	for _, x := range job.outputs(r) {
		if at := batching.ForwardedOutputPosition(before, size(x), total, b.stage.durable.PositionCount); b.from <= at && at < b.to {
			list = append(list, x.Value)
		}
		before += size(x)
	}
	return list
}

// deleteDropped is called after a batch has finished, and deletes the outputs that the job no longer needs. During
// a retry of dead letters, it deletes only the outputs of an iteration's rounds, because the other folders also
// hold the job's earlier result.
func (l *Ledger) deleteDropped(job *job) {
	l.dropOutputs(job.LastConsumedOutputs(), 0, endOfInput)
	for _, r := range job.LastDroppedOutputs() {
		switch {
		case job.ProgressBeforeRetry != nil && model.EnclosingIteration(job.Plan, r.Stage) == nil:
		// The stage will run again, so don't delete its whole folder. A delayed deletion would remove the next
		// run's outputs.
		case job.MayRewriteOutputs(r.Stage):
			l.dropOutputs(r.Outputs, 0, endOfInput)
		default:
			l.deferOrder(DropStage{job.ID, r.Stage})
			l.dropHeld(r.Outputs, 0, endOfInput)
		}
	}
}
