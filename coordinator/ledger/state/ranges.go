package state

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// stageForRange returns a range's stage, or an error if the range is out of bounds.
func (job *Job) stageForRange(r model.Range) (*Stage, error) {
	if r.Stage < 0 || r.Stage >= len(job.Stages) {
		return nil, fmt.Errorf("job %d has no stage %d", job.ID, r.Stage)
	}
	stage := job.Stages[r.Stage]
	if r.From < 0 || r.From >= r.To || r.To > stage.PositionCount {
		return nil, fmt.Errorf("stage %d of job %d has %d positions, and not %d to %d", r.Stage, job.ID, stage.PositionCount, r.From, r.To)
	}
	return stage, nil
}

// ObsoleteReason returns why the ledger can no longer accept a result for a range, or "" if it still can. The answer
// is the same for all leases of the given kind.
func (s *State) ObsoleteReason(kind model.LeaseKind, r model.Range) string {
	job := s.jobsByID[r.Job]
	if job == nil || job.Phase.HasEnded() {
		return "the job has ended"
	}
	stage, err := job.stageForRange(r)
	if err != nil {
		return "it is no longer needed"
	}

	switch {
	case !job.stageAcceptsLeaseKind(r.Stage, kind):
		return "it is none of that kind"
	case kind == model.KindMerge && !job.mayMergeOutputs(r.Stage):
		return "it is no longer needed"
	case kind == model.KindMerge && (!stage.alignsWithDoneRanges(r.From, r.To) || stage.isMerged(r.From, r.To)):
		return "its inputs were merged already"
	case kind != model.KindMerge && !stage.IsComplete() && !job.IsStageOpen(r.Stage):
		return "what it has read is not complete"
	case kind != model.KindMerge && stage.DoneRanges.Overlaps(r.From, r.To):
		return "the batch is done"
	}
	return ""
}

// stageAcceptsLeaseKind reports whether the log may have facts about leases of the given kind in a stage. The leases of
// a stream's executors never lead to facts.
func (job *Job) stageAcceptsLeaseKind(index int, kind model.LeaseKind) bool {
	switch {
	case index == 0 || kind == model.KindPlan:
		return index == 0 && kind == model.KindPlan
	case model.IsBadRecordSearch(kind):
		return model.HasRecordPositions(job.StagePlan(index))
	}
	return kind == model.KindProcess || kind == model.KindMerge
}

// IsFailureLogged reports whether an attempt's failure is already logged. The same failure can arrive twice, because a
// worker repeats an outcome until a leader acknowledges it.
func (s *State) IsFailureLogged(f model.Fence, r model.Range) bool {
	stage := s.findStage(r)
	if stage == nil {
		return false
	}
	x := stage.FailedRanges.FindExact(r.From, r.To)
	return x != nil && slices.Contains(x.Value.LoggedFences, f)
}

// findStage returns a range's stage, or nil.
func (s *State) findStage(r model.Range) *Stage {
	job := s.jobsByID[r.Job]
	if job == nil {
		return nil
	}
	stage, _ := job.stageForRange(r)
	return stage
}

// ReferencesOutput reports whether the job still refers to an object as the output of a done range. Outputs from before
// a running retry are included, because the job needs them again if the retry fails. So are the outputs of a failed
// retry that may be continued (Job.SuspendedRetry).
func (s *State) ReferencesOutput(r model.Range, object string) bool {
	if stage := s.findStage(r); stage != nil && stage.referencesOutput(r.From, object) {
		return true
	}

	job := s.Job(r.Job)
	if job == nil {
		return false
	}
	step := model.EnclosingIteration(job.Plan, r.Stage)
	if step != nil && job.Stages[step.Before].referencesOutput(r.From, object) {
		return true // the output has become the input of the iteration's next round
	}

	savedStages := cmp.Or(job.ProgressBeforeRetry, job.SuspendedRetry).stagesOrNil()
	if isObjectQueued(job.Stages, object) || isObjectQueued(savedStages, object) {
		return true
	}
	return r.Stage < len(savedStages) && savedStages[r.Stage].referencesOutput(r.From, object)
}

func (stage *Stage) referencesOutput(at model.Position, object string) bool {
	i := stage.DoneRanges.FirstEndingAfter(at)
	return object != "" && i < len(stage.DoneRanges.List) && stage.DoneRanges.List[i].Value.GetObject() == object
}

// ReferencesDeadLetterObject reports whether the job still keeps dead letters in the given object.
func (s *State) ReferencesDeadLetterObject(id model.JobID, object string) bool {
	job := s.jobsByID[id]
	if job == nil || object == "" {
		return false
	}
	return slices.ContainsFunc(job.DeadLetters.DoneRanges.List, func(x OutputSpan) bool { return x.Value.GetObject() == object })
}

// alignsWithDoneRanges reports whether [from, to) starts at the start of a done range, and ends at the end of a done
// range.
func (stage *Stage) alignsWithDoneRanges(from, to model.Position) bool {
	done := stage.DoneRanges.List
	first := stage.DoneRanges.FirstEndingAfter(from)
	last := stage.DoneRanges.FirstEndingAfter(to - 1)
	return last < len(done) && done[first].From == from && done[last].To == to
}

// isMerged reports whether [from, to) is already a single done range, so that there is nothing to merge. Keyed
// outputs that were only concatenated still need a merge, because each of them is sorted separately.
func (stage *Stage) isMerged(from, to model.Position) bool {
	x := stage.DoneRanges.FindExact(from, to)
	return x != nil && (x.Value.GetKind() != workpb.OutputKind_OUTPUT_KIND_KEYED || x.Value.GetBatchCount() <= 1)
}

// applyRangeDone applies a RangeDone fact. The argument requiredFacts is the number of facts up to and including this
// one.
func (job *Job) applyRangeDone(f *facts.RangeDone, requiredFacts uint64) error {
	r := model.RangeFromProto(f.Range)
	stage, err := job.stageForRange(r)
	if err != nil {
		return err
	}

	job.lastDroppedOutputs = nil
	job.lastConsumedOutputs = nil
	if f.Kind == model.KindMerge {
		return stage.replaceWithMergedOutput(r, f.Output)
	}
	if stage.DoneRanges.Overlaps(r.From, r.To) {
		return fmt.Errorf("positions %d to %d of stage %d of job %d are done twice", r.From, r.To, r.Stage, job.ID)
	}

	job.recordDoneRangeTotals(stage, r, f)
	if r.Stage > 0 && job.StagePlan(r.Stage).Cut.GetSerial() {
		stage.dropOutputsUpTo(r.From) // the new checkpoint replaces the earlier ones
		job.WorkerCrashCount = 0
	}

	oldPrefixEnd := stage.DonePrefixEnd
	stage.insertDoneRange(r.From, r.To, f.Output)
	if job.IsInPipeline(r.Stage) {
		job.advancePipelineQueues(r, oldPrefixEnd)
	}

	if r.Stage == 0 {
		if err := job.installPlan(f.Plan); err != nil {
			return err
		}
	} else {
		job.applyStageControlFlow(r.Stage, f, requiredFacts)
	}

	if !stage.IsComplete() {
		return nil
	}
	if f.JobEnd != nil {
		return job.applyJobEnded(f.JobEnd)
	}
	job.advancePastCompletedStage(model.Time(f.At))
	return nil
}

// applyStageControlFlow handles a finished range that changes which work remains: it may start another round of an
// iteration, replace the later stages, or end its own stage early. Most ranges do none of these.
func (job *Job) applyStageControlFlow(index int, f *facts.RangeDone, requiredFacts uint64) {
	plan := job.StagePlan(index)
	step := model.RepeatStep(plan)
	reachedLimit := plan.PrefixLimit != nil && job.Stages[index].DonePrefixRecords >= *plan.PrefixLimit

	switch {
	case step != nil:
		if !f.IsLast && job.CurrentRound(step) < step.MaxRounds {
			job.startNextRound(step, requiredFacts)
		}
	case f.Plan != nil && plan.Replans:
		job.replaceTailStages(index, f.Plan)
	case f.IsLast || reachedLimit:
		job.endStageEarly(index)
	}
}

// recordDoneRangeTotals adds a finished range's counters, times and bad records to its stage and job, and forgets its
// failures.
func (job *Job) recordDoneRangeTotals(stage *Stage, r model.Range, f *facts.RangeDone) {
	job.UserVisibleRetries += int64(f.CallRetries)
	if f.Kind == model.KindDeadLetter {
		job.uncountFinalFailure(r)
	}
	stage.FailedRanges.RemoveOverlapping(r.From, r.To)
	stage.AtMostOnceStarts.RemoveOverlapping(r.From, r.To)
	job.SlotTime.Add(model.SlotTimeFromProto(f.SlotTime))

	firstDeadLetter := job.DeadLetters.appendOutput(f.DeadLetters)
	stage.DeadLetterPositions.Add(firstDeadLetter, job.DeadLetters.PositionCount)
	switch f.Kind {
	case model.KindProcess:
		stage.LargestBatchPositions = max(stage.LargestBatchPositions, r.To-r.From)
	case model.KindDeadLetter:
		job.FailedRecordDeadLetters.Add(firstDeadLetter, job.DeadLetters.PositionCount)
		stage.DeadLetteredRanges.Add(r.From, r.To)
		stage.DeadLetterCounters = model.AddCounters(stage.DeadLetterCounters, f.Counters)
		if job.IsExemptFromBadRecordLimit(r, f.Counters) {
			stage.ExemptBadRecords += f.Counters.GetRecordsSkipped()
		}
	}

	stage.Counters = model.AddCounters(stage.Counters, f.Counters)
	job.PauseClock.delayPauseStart(model.Time(f.At))
	stage.BatchCount++
	stage.TotalBatchTime += f.Elapsed.AsDuration()

	reports := &job.SkippedRecordReports
	if f.Kind == model.KindDeadLetter {
		reports = &job.FailedRecordReports
	}
	if f.BadRecordReport != nil && len(*reports) < maxBadRecordReports {
		*reports = append(*reports, f.BadRecordReport)
	}
}

// maxBadRecordReports limits the length of Job.SkippedRecordReports and of Job.FailedRecordReports.
const maxBadRecordReports = 20

// appendOutput appends an output to the stage, and returns the first position of that output.
func (stage *Stage) appendOutput(out *workpb.Output) (from model.Position) {
	from = stage.PositionCount
	if out != nil {
		stage.PositionCount += model.Position(max(out.Records, 1))
		stage.insertDoneRange(from, stage.PositionCount, out)
	}
	return from
}

// advancePastCompletedStage is called when a stage has ended. It drops unneeded outputs, and updates the job's phase.
func (job *Job) advancePastCompletedStage(at model.Time) {
	job.sizeStageFromInputRecords()
	current, stage := job.FirstIncompleteStage()
	job.dropUnneededOutputs(current)

	switch {
	case stage == nil || current > 0 && job.PlanOnly:
		job.markEnded(PhaseDone, at, nil)
	case current > 0 && job.Plan.Stages[current-1].Commits:
		job.Phase = PhaseCommitting
	case current > 0:
		job.Phase = PhaseRunning
	}
}

// insertDoneRange adds a done range, and joins it with its neighbours if possible.
func (stage *Stage) insertDoneRange(from, to model.Position, out *workpb.Output) {
	i := stage.DoneRanges.Insert(from, to, out)
	stage.addOutputToTotals(out)

	// If the range has closed a gap, the done prefix extends over it and over the done ranges that follow.
	for n := i; n < len(stage.DoneRanges.List) && stage.DoneRanges.List[n].From == stage.DonePrefixEnd; n++ {
		stage.DonePrefixRecords += stage.DoneRanges.List[n].Value.GetRecords()
		stage.DonePrefixEnd = stage.DoneRanges.List[n].To
	}

	stage.tryCoalesceWithNext(i)
	stage.tryCoalesceWithNext(i - 1)
}

// addOutputToTotals adds a new output to the stage's totals.
func (stage *Stage) addOutputToTotals(out *workpb.Output) {
	stage.OutputBytes += out.GetBytes()
	stage.HasLocalOutputs = stage.HasLocalOutputs || out.GetShuffleServer() != nil
}

// MaxInlineGroupBytes is the maximum size of an inline group, in bytes. An inline group is a series of small outputs
// that are concatenated in the ledger's state. A full inline group is moved to an object in the store.
const MaxInlineGroupBytes = 1 << 20

// canAppendInline reports whether more data may be appended to an output: the output must be inline, and smaller than
// MaxInlineGroupBytes.
func canAppendInline(o *workpb.Output) bool {
	return o.Object == "" && len(o.InlineData) < MaxInlineGroupBytes
}

// tryCoalesceWithNext joins the done ranges i and i+1 into one, if possible. The ranges must be adjacent. In addition,
// one of them must have no output, or both outputs must be small.
func (stage *Stage) tryCoalesceWithNext(i int) {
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
	case !canAppendInline(a) || !canAppendInline(b):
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
	stage.absorbNextRange(i)
}

// absorbNextRange widens done range i to cover range i+1, and removes range i+1. Range i keeps its output.
func (stage *Stage) absorbNextRange(i int) {
	list := stage.DoneRanges.List
	to := list[i+1].To
	stage.DoneRanges.PositionCount += to - list[i].To // cancels out the subtraction in RemoveByIndex below
	list[i].To = to
	stage.DoneRanges.RemoveByIndex(i+1, i+2)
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

// takeRangeFailure removes and returns a range's failure record, so that the caller can replace it.
func (job *Job) takeRangeFailure(r model.Range) (*Stage, RangeFailure, error) {
	stage, err := job.stageForRange(r)
	if err != nil {
		return nil, RangeFailure{}, err
	}
	if stage.DoneRanges.Overlaps(r.From, r.To) {
		return nil, RangeFailure{}, fmt.Errorf("positions %d to %d of stage %d of job %d fail, and some are done",
			r.From, r.To, r.Stage, job.ID)
	}

	var failure RangeFailure
	if x := stage.FailedRanges.FindExact(r.From, r.To); x != nil {
		failure = x.Value
	}
	stage.FailedRanges.RemoveOverlapping(r.From, r.To)
	stage.AtMostOnceStarts.RemoveOverlapping(r.From, r.To)
	return stage, failure, nil
}

func (job *Job) applyRangeFailed(f *facts.RangeFailed) error {
	r := model.RangeFromProto(f.Range)
	stage, failure, err := job.takeRangeFailure(r)
	if err != nil {
		return err
	}

	job.UserVisibleRetries += int64(f.CallRetries)
	if f.UsesAttempt && !f.ItemRetriesExhausted {
		job.UserVisibleRetries++
	}
	if f.UsesAttempt && (!f.ItemRetriesExhausted || job.StagePlan(r.Stage).GetCalls().GetRetries() > 0) {
		job.RetriedAttempts++
	}

	failure.recordAttempt(f)
	stage.FailedRanges.Insert(r.From, r.To, failure)

	// After a batch has run out of memory, the stage's new batches are at most half as large.
	if f.Class == model.ClassKilledMemory {
		halfSize := max((r.To-r.From)/2, 1)
		if stage.MaxBatchPositions == 0 || halfSize < stage.MaxBatchPositions {
			stage.MaxBatchPositions = halfSize
		}
	}
	return nil
}

// recordAttempt adds a failed attempt to the range's history.
func (failure *RangeFailure) recordAttempt(f *facts.RangeFailed) {
	if f.UsesAttempt {
		failure.AttemptsUsed++
	}
	if f.ItemRetriesExhausted {
		failure.ExtraAttemptState = ExtraAttemptGranted
		if f.UsesAttempt {
			failure.ExtraAttemptState = NoAttemptLeft
		}
	}
	if f.HostToAvoid != "" {
		failure.HostToAvoid = f.HostToAvoid
	}

	// Remember the fence, so that a repeated report isn't counted twice. The parts of a split range share the list,
	// so it is clipped before each append.
	if (f.UsesAttempt || f.ItemRetriesExhausted) && f.Fence.GetLeaseNumber() > 0 {
		failure.LoggedFences = append(slices.Clip(failure.LoggedFences), model.FenceFromProto(f.Fence))
	}
	if f.PostponedRetry != nil {
		failure.PostponedRetry = f.PostponedRetry
		failure.LoggedFences = append(slices.Clip(failure.LoggedFences), model.FenceFromProto(f.Fence))
	}

	if failure.Detail == nil || f.ItemRetriesExhausted || model.ShouldReplaceFailure(failure.Class, f.UsesAttempt) {
		failure.Class = f.Class
		failure.Detail = f.Detail
	}
	// The range must still run alone only if its lease expired. Any other kind of failure shows that the worker
	// didn't crash.
	failure.NeedsIsolation = failure.NeedsIsolation && f.Class == model.ClassExpired
}

// applyRangeStarted records the start of a batch that must not run twice. A fact without a worker clears the record.
func (job *Job) applyRangeStarted(f *facts.RangeStarted) error {
	r := model.RangeFromProto(f.Range)
	stage, err := job.stageForRange(r)
	if err != nil {
		return err
	}
	stage.AtMostOnceStarts.RemoveOverlapping(r.From, r.To)
	if f.Worker != "" {
		stage.AtMostOnceStarts.Insert(r.From, r.To, f)
	}
	return nil
}

// uncountFinalFailure corrects Job.UserVisibleRetries when the ledger gives up on a batch. The batch's last failure was
// counted as a retry, but won't be retried. Failed calls need no correction, because they are counted only when they
// are retried.
func (job *Job) uncountFinalFailure(r model.Range) {
	stage, err := job.stageForRange(r)
	if err != nil {
		return
	}
	if x := stage.FailedRanges.FindExact(r.From, r.To); x != nil && x.Value.AttemptsUsed > 0 && x.Value.ExtraAttemptState == 0 {
		job.UserVisibleRetries = max(job.UserVisibleRetries-1, 0)
	}
}

// applyRangeCrashed marks a range as isolated after its worker crashed, so that its next attempt runs alone. It doesn't
// mark the range of a merge: that range is already done, and so can't have a failure record.
func (job *Job) applyRangeCrashed(f *facts.RangeCrashed) error {
	if r := model.RangeFromProto(f.Range); f.Kind != model.KindMerge {
		stage, failure, err := job.takeRangeFailure(r)
		if err != nil {
			return err
		}
		failure.NeedsIsolation = true
		stage.FailedRanges.Insert(r.From, r.To, failure)
	}
	if f.WasIsolated {
		job.WorkerCrashCount++
	}
	return nil
}

// applyRangeSplit splits a failed range. Each part inherits its failure record.
func (job *Job) applyRangeSplit(f *facts.RangeSplit) error {
	r := model.RangeFromProto(f.Range)
	stage, failure, err := job.takeRangeFailure(r)
	if err != nil {
		return err
	}

	from := f.Range.From
	to := f.Range.To
	for _, at := range append(slices.Clone(f.SplitPoints), to) {
		if at <= from || at > to {
			return fmt.Errorf("positions %d to %d of stage %d of job %d are split at %d",
				f.Range.From, to, f.Range.Stage, job.ID, f.SplitPoints)
		}
		stage.FailedRanges.Insert(model.Position(from), model.Position(at), failure)
		from = at
	}
	return nil
}

// DeadLetterStage is the stage number under which dead letters are stored.
const DeadLetterStage = output.LetterStage

// applyOutputsPacked replaces an inline group by the object to which it was moved. It does nothing if the job no longer
// has that group.
func (job *Job) applyOutputsPacked(f *facts.OutputsPacked) error {
	r := model.RangeFromProto(f.Range)
	stage, err := job.stageOrDeadLetters(r)
	if err != nil {
		return err
	}
	group := stage.findInlineGroup(r)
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

// InlineData returns a range's inline data, or nil.
func (job *Job) InlineData(r model.Range) []byte {
	stage, err := job.stageOrDeadLetters(r)
	if err != nil {
		return nil
	}
	if group := stage.findInlineGroup(r); group != nil {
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

// findInlineGroup returns the done span that holds a range's inline output, or nil. The span may be wider than the
// range, because neighbouring ranges without output may have been joined to it.
func (stage *Stage) findInlineGroup(r model.Range) *OutputSpan {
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

// applyResultRead forgets the outputs that the client has read, unless the fact says to retain them.
func (job *Job) applyResultRead(f *facts.ResultRead) error {
	stage, err := job.stageForRange(model.RangeFromProto(f.Range))
	if err != nil {
		return err
	}

	if f.RetainsOutputs {
		stage.coalesceReadOutputs(model.Position(f.Range.From), model.Position(f.Range.To))
		return nil
	}
	job.ResultReadPosition = max(job.ResultReadPosition, model.Position(f.Range.To))
	job.ResultOutputsRead += stage.dropOutputsUpTo(job.ResultReadPosition)
	return nil
}

// coalesceReadOutputs concatenates the small outputs in [from, to), which the client has already read. It also includes
// the output just before that range.
func (stage *Stage) coalesceReadOutputs(from, to model.Position) {
	stage.KeepsOutputsSeparate = false
	done := &stage.DoneRanges
	for i := done.FirstEndingAfter(from - 1); i+1 < len(done.List) && done.List[i+1].To <= to; {
		countBefore := len(done.List)
		stage.tryCoalesceWithNext(i)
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
		stage.absorbNextRange(0)
	}
	return outputs
}
