package state

import (
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// Stage.DoneRanges maps each finished range to its output. A stage can have millions of batches, so the list is kept
// short by coalescing neighbours: a range without output joins the range beside it, and small outputs, whose data is
// inline in the state, are concatenated. The done prefix is the part of a stage from position 0 up to the first gap.

// insertDoneRange adds a done range, and joins it with its neighbours if possible.
func (stage *Stage) insertDoneRange(from, to model.Position, out *workpb.Output) {
	i := stage.DoneRanges.Insert(from, to, out)
	stage.addOutputToTotals(out)

	// If the range has closed a gap, the done prefix extends over it and over the done ranges that follow.
	for n := i; n < len(stage.DoneRanges.List) && stage.DoneRanges.List[n].From == stage.DonePrefixEnd; n++ {
		stage.DonePrefixRecords += stage.DoneRanges.List[n].Value.GetRecords()
		stage.DonePrefixEnd = stage.DoneRanges.List[n].To
	}

	stage.tryCoalesceAdjacentRanges(i)
	stage.tryCoalesceAdjacentRanges(i - 1)
}

func (stage *Stage) addOutputToTotals(out *workpb.Output) {
	stage.OutputBytes += out.GetBytes()
	stage.HasLocalOutputs = stage.HasLocalOutputs || out.GetShuffleServer() != nil
}

// appendOutput appends an output to the stage, and returns the first position of that output.
func (stage *Stage) appendOutput(out *workpb.Output) (from model.Position) {
	from = stage.PositionCount
	if out != nil {
		stage.PositionCount += model.Position(max(out.Records, 1))
		stage.insertDoneRange(from, stage.PositionCount, out)
	}
	return from
}

// tryCoalesceAdjacentRanges joins the done ranges i and i+1 into one, if possible. The ranges must be adjacent. In
// addition, one of them must have no output, or both outputs must be small.
func (stage *Stage) tryCoalesceAdjacentRanges(i int) {
	list := stage.DoneRanges.List
	if i < 0 || i+1 >= len(list) || list[i].To != list[i+1].From {
		return
	}

	// Choose the output of the joined range, or return if the ranges must stay apart.
	a := list[i].Value
	b := list[i+1].Value
	switch {
	case stage.DeadLetteredRanges.Overlaps(list[i].From, list[i+1].To): // a retry must be able to undo just that range
		return
	case a == nil && b == nil: // the joined range has no output either
	case stage.KeepsOutputsSeparate:
		return
	case b == nil: // the joined range keeps a
	case a == nil:
		list[i].Value = b
	case !canAppendToInlineOutput(a) || !canAppendToInlineOutput(b):
		return
	default:
		list[i].Value = &workpb.Output{
			Kind:       a.Kind,
			Bytes:      a.Bytes + b.Bytes,
			Records:    a.Records + b.Records,
			BatchCount: a.BatchCount + b.BatchCount,
			InlineData: append(a.InlineData, b.InlineData...),
		}
	}
	stage.mergeWithNextDoneRange(i)
}

// mergeWithNextDoneRange widens done range i to cover range i+1, and removes range i+1. Range i keeps its output.
func (stage *Stage) mergeWithNextDoneRange(i int) {
	list := stage.DoneRanges.List
	to := list[i+1].To
	stage.DoneRanges.PositionCount += to - list[i].To // cancels out the subtraction in RemoveByIndex below
	list[i].To = to
	stage.DoneRanges.RemoveByIndex(i+1, i+2)
}

// replaceWithMergedOutput replaces the outputs of the neighbouring ranges in r with a single output.
func (stage *Stage) replaceWithMergedOutput(r model.Range, out *workpb.Output) error {
	if !stage.alignsWithDoneRanges(r.From, r.To) {
		return fmt.Errorf("outputs of stage %d of job %d are merged that are not there", r.Stage, r.Job)
	}

	first := stage.DoneRanges.FirstEndingAfter(r.From)
	end := stage.DoneRanges.FirstEndingAfter(r.To-1) + 1
	for _, x := range stage.DoneRanges.List[first:end] {
		stage.OutputBytes -= x.Value.GetBytes()
	}
	stage.DoneRanges.RemoveByIndex(first, end)

	stage.DoneRanges.Insert(r.From, r.To, out)
	stage.addOutputToTotals(out)
	stage.MergeCount++
	return nil
}

// truncateToDonePrefix ends a stage early, at the end of its finished prefix. It discards all work after that position.
func (stage *Stage) truncateToDonePrefix() {
	i := stage.DoneRanges.FirstEndingAfter(stage.DonePrefixEnd)
	for _, x := range stage.DoneRanges.List[i:] {
		stage.OutputBytes -= x.Value.GetBytes()
	}

	stage.DoneRanges.RemoveByIndex(i, len(stage.DoneRanges.List))
	stage.FailedRanges.RemoveOverlapping(stage.DonePrefixEnd, stage.PositionCount)
	stage.DeadLetteredRanges.Subtract(stage.DonePrefixEnd, stage.PositionCount)
	stage.PositionCount = stage.DonePrefixEnd
	stage.InputStillGrowing = false
}

// dropOutputs forgets a stage's outputs and its queue. Its ranges stay done.
func (stage *Stage) dropOutputs() {
	stage.InputQueue = batching.Spans[*workpb.Output]{}
	stage.HasLocalOutputs = false
	if stage.OutputBytes == 0 && len(stage.DoneRanges.List) <= 1 {
		return
	}

	// Without outputs, all adjacent ranges can be joined.
	done := batching.Spans[*workpb.Output]{}
	for _, x := range stage.DoneRanges.List {
		if n := len(done.List); n > 0 && done.List[n-1].To == x.From {
			done.List[n-1].To = x.To
			done.PositionCount += x.To - x.From
			continue
		}
		done.Insert(x.From, x.To, nil)
	}
	stage.DoneRanges = done
	stage.OutputBytes = 0
}

// applyResultRead forgets the outputs that the client has read, unless the fact says to retain them.
func (job *Job) applyResultRead(f *facts.ResultRead) error {
	stage, err := job.stageForRange(model.RangeFromProto(f.Range))
	if err != nil {
		return err
	}

	if f.RetainsOutputs {
		stage.coalesceDeliveredOutputs(model.Position(f.Range.From), model.Position(f.Range.To))
		return nil
	}
	job.ResultReadPosition = max(job.ResultReadPosition, model.Position(f.Range.To))
	job.ResultOutputsRead += stage.dropOutputsUpTo(job.ResultReadPosition)
	return nil
}

// coalesceDeliveredOutputs concatenates the small outputs in [from, to), which the client has already read. It also
// includes the output just before that range.
func (stage *Stage) coalesceDeliveredOutputs(from, to model.Position) {
	stage.KeepsOutputsSeparate = false
	done := &stage.DoneRanges
	for i := done.FirstEndingAfter(from - 1); i+1 < len(done.List) && done.List[i+1].To <= to; {
		countBefore := len(done.List)
		stage.tryCoalesceAdjacentRanges(i)
		if len(done.List) == countBefore {
			i++
		}
	}
	stage.KeepsOutputsSeparate = true
}

// dropOutputsUpTo forgets the outputs up to a position, and returns how many it has dropped.
func (stage *Stage) dropOutputsUpTo(to model.Position) (outputs int64) {
	done := &stage.DoneRanges
	for i := range done.List {
		x := &done.List[i]
		if x.To > to {
			break
		}
		stage.OutputBytes -= x.Value.GetBytes()
		outputs += x.Value.GetBatchCount()
		x.Value = nil
	}

	for len(done.List) > 1 && done.List[1].To <= to && done.List[1].From == done.List[0].To {
		stage.mergeWithNextDoneRange(0)
	}
	return outputs
}

// MaxInlineGroupBytes is the maximum size of an inline group, in bytes. An inline group is a series of small outputs
// that are concatenated in the ledger's state. A full inline group is moved to an object in the store.
const MaxInlineGroupBytes = 1 << 20

// canAppendToInlineOutput reports whether more data may be appended to an output: the output must be inline, and
// smaller than MaxInlineGroupBytes.
func canAppendToInlineOutput(o *workpb.Output) bool {
	return o.Object == "" && len(o.InlineData) < MaxInlineGroupBytes
}

// DeadLetterStage is the stage number under which dead letters are stored.
const DeadLetterStage = jobdata.DeadLetterStage

// applyInlineOutputsStored replaces an inline group by the object to which it was moved. It does nothing if the job no
// longer has that group.
func (job *Job) applyInlineOutputsStored(f *facts.OutputsPacked) error {
	r := model.RangeFromProto(f.Range)
	if queue := job.StreamQueue(r.Stage); queue != nil {
		return queue.applySpill(f)
	}
	stage, err := job.stageOrDeadLetters(r)
	if err != nil {
		return err
	}
	group := stage.findSpanWithInlineOutput(r)
	if group == nil {
		return nil
	}

	packed := model.ShallowCopy(group.Value)
	packed.Object = f.Object
	packed.ObjectBytes = int64(len(packed.InlineData))
	packed.InlineData = nil
	group.Value = packed
	return nil
}

// InlineOutputData returns a range's inline data, or nil.
func (job *Job) InlineOutputData(r model.Range) []byte {
	stage, err := job.stageOrDeadLetters(r)
	if err != nil {
		return nil
	}
	if group := stage.findSpanWithInlineOutput(r); group != nil {
		return group.Value.InlineData
	}
	return nil
}

// stageOrDeadLetters is like stageForRange, but also accepts a range of DeadLetterStage.
func (job *Job) stageOrDeadLetters(r model.Range) (*Stage, error) {
	if r.Stage == DeadLetterStage {
		return &job.DeadLetters, nil
	}
	return job.stageForRange(r)
}

// findSpanWithInlineOutput returns the done span that holds a range's inline output, or nil. The span may be wider than
// the range, because neighbouring ranges without output may have been joined to it.
func (stage *Stage) findSpanWithInlineOutput(r model.Range) *OutputSpan {
	i := stage.DoneRanges.FirstEndingAfter(r.From)
	if i == len(stage.DoneRanges.List) {
		return nil
	}

	span := &stage.DoneRanges.List[i]
	containsRange := span.From <= r.From && r.To <= span.To
	if !containsRange || len(span.Value.GetInlineData()) == 0 {
		return nil
	}
	return span
}
