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

// stage returns a range's stage, or an error if the range is out of bounds.
func (job *Job) stage(r model.Range) (*Stage, error) {
	if r.Stage < 0 || r.Stage >= len(job.Stages) {
		return nil, fmt.Errorf("job %d has no stage %d", job.ID, r.Stage)
	}
	stage := job.Stages[r.Stage]
	if r.From < 0 || r.From >= r.To || r.To > stage.Width {
		return nil, fmt.Errorf("stage %d of job %d has %d positions, and not %d to %d", r.Stage, job.ID, stage.Width, r.From, r.To)
	}
	return stage, nil
}

// WhyObsolete returns why the ledger can no longer accept a result for a range, or "" if it still can. The answer
// is the same for all leases of the given kind.
func (s *State) WhyObsolete(kind model.Kind, r model.Range) string {
	job := s.jobs[r.Job]
	if job == nil || job.Phase.Over() {
		return "the job has ended"
	}
	stage, err := job.stage(r)
	if err != nil {
		return "it is no longer needed"
	}
	switch {
	case !job.hasKind(r.Stage, kind):
		return "it is none of that kind"
	case kind == model.KindMerge && !job.mayMerge(r.Stage):
		return "it is no longer needed"
	case kind == model.KindMerge && (!stage.tiles(r.From, r.To) || stage.isMerged(r.From, r.To)):
		return "its inputs were merged already"
	case kind != model.KindMerge && !stage.Complete() && !job.IsOpen(r.Stage):
		return "what it has read is not complete"
	case kind != model.KindMerge && stage.Done.Overlaps(r.From, r.To):
		return "the batch is done"
	}
	return ""
}

// hasKind reports whether the log may have facts about leases of the given kind in a stage. The leases of a
// stream's executors never lead to facts.
func (job *Job) hasKind(index int, kind model.Kind) bool {
	switch {
	case index == 0 || kind == model.KindPlan:
		return index == 0 && kind == model.KindPlan
	case model.SearchesBadRecord(kind):
		return model.HasRecords(job.StagePlan(index))
	}
	return kind == model.KindProcess || kind == model.KindMerge
}

// HasFailed reports whether an attempt's failure is already logged. The same failure can arrive twice, because a
// worker repeats an outcome until a leader acknowledges it.
func (s *State) HasFailed(f model.Fence, r model.Range) bool {
	stage := s.stageOf(r)
	if stage == nil {
		return false
	}
	x := stage.Failed.Get(r.From, r.To)
	return x != nil && slices.Contains(x.Value.Reported, f)
}

// stageOf returns a range's stage, or nil.
func (s *State) stageOf(r model.Range) *Stage {
	job := s.jobs[r.Job]
	if job == nil {
		return nil
	}
	stage, _ := job.stage(r)
	return stage
}

// Holds reports whether the job still refers to an object as the output of a done range. Outputs from before a
// running retry are included, because the job needs them again if the retry fails. So are the outputs of a failed
// retry that may be continued (Job.Suspended).
func (s *State) Holds(r model.Range, object string) bool {
	if stage := s.stageOf(r); stage != nil && stage.holds(r.From, object) {
		return true
	}
	job := s.Job(r.Job)
	if job == nil {
		return false
	}
	if step := model.IterationOf(job.Plan, r.Stage); step != nil && job.Stages[step.Before].holds(r.From, object) {
		return true // the output has become the input of the iteration's next round
	}
	others := cmp.Or(job.Before, job.Suspended).stages()
	if queues(job.Stages, object) || queues(others, object) {
		return true
	}
	return r.Stage < len(others) && others[r.Stage].holds(r.From, object)
}

func (stage *Stage) holds(at model.Position, object string) bool {
	i := stage.Done.After(at)
	return object != "" && i < len(stage.Done.List) && stage.Done.List[i].Value.GetObject() == object
}

// HoldsLetters reports whether the job still keeps dead letters in the given object.
func (s *State) HoldsLetters(id model.JobID, object string) bool {
	if job := s.jobs[id]; job != nil && object != "" {
		for _, x := range job.Letters.Done.List {
			if x.Value.GetObject() == object {
				return true
			}
		}
	}
	return false
}

// tiles reports whether [from, to) starts at the start of a done range, and ends at the end of a done range.
func (stage *Stage) tiles(from, to model.Position) bool {
	i := stage.Done.After(from)
	j := stage.Done.After(to - 1)
	return j < len(stage.Done.List) && stage.Done.List[i].From == from && stage.Done.List[j].To == to
}

// isMerged reports whether [from, to) is already a single done range, so that there is nothing to merge. Keyed
// outputs that were only concatenated still need a merge, because each of them is sorted separately.
func (stage *Stage) isMerged(from, to model.Position) bool {
	x := stage.Done.Get(from, to)
	return x != nil && (x.Value.GetKind() != workpb.OutputKind_OUTPUT_KIND_KEYED || x.Value.GetCount() <= 1)
}

// rangeDone applies a RangeDone fact. The argument requiredFacts is the number of facts up to and including this one.
func (job *Job) rangeDone(f *facts.RangeDone, requiredFacts uint64) error {
	r := model.RangeOf(f.Range)
	stage, err := job.stage(r)
	if err != nil {
		return err
	}
	job.dropped = nil
	job.spent = nil
	if f.Kind == model.KindMerge {
		return stage.merged(r, f.Output)
	}
	if stage.Done.Overlaps(r.From, r.To) {
		return fmt.Errorf("positions %d to %d of stage %d of job %d are done twice", r.From, r.To, r.Stage, job.ID)
	}
	job.countDone(stage, r, f)
	if r.Stage > 0 && job.StagePlan(r.Stage).Cut.GetSerial() {
		stage.dropOutputsTo(r.From) // the new checkpoint replaces the earlier ones
		job.Crashes = 0
	}
	front := stage.Front
	stage.insert(r.From, r.To, f.Output)
	if job.InPipeline(r.Stage) {
		job.flow(r, front)
	}
	if r.Stage == 0 {
		if err := job.planned(f.Plan); err != nil {
			return err
		}
	} else if step := model.RepeatOf(job.StagePlan(r.Stage)); step != nil {
		if !f.Last && job.Round(step) < step.MaxRounds {
			job.nextRound(step, requiredFacts)
		}
	} else if f.Plan != nil && job.StagePlan(r.Stage).Replans {
		job.replan(r.Stage, f.Plan)
	} else if limit := job.StagePlan(r.Stage).PrefixLimit; f.Last || limit != nil && stage.Records >= *limit {
		job.cutOff(r.Stage)
	}
	if stage.Complete() && f.EndsJob != nil {
		return job.ended(f.EndsJob)
	}
	if stage.Complete() {
		job.advance(model.Time(f.At))
	}
	return nil
}

// countDone adds a finished range's counters, times and bad records to its stage and job, and forgets its failures.
func (job *Job) countDone(stage *Stage, r model.Range, f *facts.RangeDone) {
	job.Repeats += int64(f.CallRetries)
	if f.Kind == model.KindDeadLetter {
		job.notRepeated(r)
	}
	stage.Failed.RemoveOverlapping(r.From, r.To)
	stage.Started.RemoveOverlapping(r.From, r.To)
	job.Time.Add(model.SlotTimeOf(f.Time))
	letters := job.Letters.add(f.Letters)
	stage.Letters.Add(letters, job.Letters.Width)
	switch f.Kind {
	case model.KindProcess:
		stage.Largest = max(stage.Largest, r.To-r.From)
	case model.KindDeadLetter:
		job.Broken.Add(letters, job.Letters.Width)
		stage.DeadLettered.Add(r.From, r.To)
		stage.DeadLetterSum = model.Add(stage.DeadLetterSum, f.Counters)
		if job.Excuses(r, f.Counters) {
			stage.Excused += f.Counters.GetRecordsSkipped()
		}
	}
	stage.Sum = model.Add(stage.Sum, f.Counters)
	job.Pauses.worked(model.Time(f.At))
	stage.Batches++
	stage.Elapsed += f.Elapsed.AsDuration()
	reports := &job.Skips
	if f.Kind == model.KindDeadLetter {
		reports = &job.Breaks
	}
	if f.Skips != nil && len(*reports) < maxSkips {
		*reports = append(*reports, f.Skips)
	}
}

// maxSkips limits the length of Job.Skips and of Job.Breaks.
const maxSkips = 20

// add appends an output to the stage, and returns the first position of that output.
func (stage *Stage) add(out *workpb.Output) (from model.Position) {
	from = stage.Width
	if out != nil {
		stage.Width += model.Position(max(out.Records, 1))
		stage.insert(from, stage.Width, out)
	}
	return from
}

// advance is called when a stage has ended. It drops unneeded outputs, and updates the job's phase.
func (job *Job) advance(at model.Time) {
	job.countRecords()
	current, stage := job.Current()
	job.dropOutputs(current)
	switch {
	case stage == nil || current > 0 && job.PlanOnly:
		job.end(PhaseDone, at, nil)
	case current > 0 && job.Plan.Stages[current-1].Commits:
		job.Phase = PhaseCommitting
	case current > 0:
		job.Phase = PhaseRunning
	}
}

// insert adds a done range, and joins it with its neighbours if possible.
func (stage *Stage) insert(from, to model.Position, out *workpb.Output) {
	i := stage.Done.Put(from, to, out)
	stage.count(out)
	for n := i; n < len(stage.Done.List) && stage.Done.List[n].From == stage.Front; n++ {
		stage.Records += stage.Done.List[n].Value.GetRecords()
		stage.Front = stage.Done.List[n].To
	}
	stage.join(i)
	stage.join(i - 1)
}

// count adds a new output to the stage's totals.
func (stage *Stage) count(out *workpb.Output) {
	stage.Bytes += out.GetBytes()
	stage.Held = stage.Held || out.GetShuffleServer() != nil
}

// FullInlineGroup is the maximum size of an inline group, in bytes. An inline group is a series of small outputs that are concatenated in
// the ledger's state. A full inline group is moved to an object in the store.
const FullInlineGroup = 1 << 20

// mayGrow reports whether more data may be appended to an output: the output must be inline, and smaller than
// FullInlineGroup.
func mayGrow(o *workpb.Output) bool { return o.Object == "" && len(o.Data) < FullInlineGroup }

// join joins the done ranges i and i+1 into one, if possible. The ranges must be adjacent. In addition, one of
// them must have no output, or both outputs must be small.
func (stage *Stage) join(i int) {
	list := stage.Done.List
	if i < 0 || i+1 >= len(list) || list[i].To != list[i+1].From {
		return
	}
	a := list[i].Value
	b := list[i+1].Value
	switch {
	case stage.DeadLettered.Overlaps(list[i].From, list[i+1].To): // keep dead-lettered ranges separate, because a retry may undo them
		return
	case a == nil && b == nil:
	case stage.Apart:
		return
	case b == nil:
	case a == nil:
		list[i].Value = b
	case !mayGrow(a) || !mayGrow(b):
		return
	default:
		list[i].Value = &workpb.Output{
			Kind:    a.Kind,
			Bytes:   a.Bytes + b.Bytes,
			Records: a.Records + b.Records,
			Count:   a.Count + b.Count,
			Data:    append(a.Data, b.Data...),
		}
	}
	stage.extend(i)
}

// extend widens done range i to cover range i+1, and removes range i+1. Range i keeps its output.
func (stage *Stage) extend(i int) {
	list := stage.Done.List
	to := list[i+1].To
	stage.Done.Size += to - list[i].To // cancels out the subtraction in Remove below
	list[i].To = to
	stage.Done.Remove(i+1, i+2)
}

// cutOff ends a stage early, at the end of its finished prefix (Front). It discards all work after that position.
func (stage *Stage) cutOff() {
	i := stage.Done.After(stage.Front)
	for _, x := range stage.Done.List[i:] {
		stage.Bytes -= x.Value.GetBytes()
	}
	stage.Done.Remove(i, len(stage.Done.List))
	stage.Failed.RemoveOverlapping(stage.Front, stage.Width)
	stage.DeadLettered.Cut(stage.Front, stage.Width)
	stage.Width = stage.Front
	stage.Growing = false
}

// dropOutputs forgets a stage's outputs and its queue. Its ranges stay done.
func (stage *Stage) dropOutputs() {
	stage.Queue = batching.Spans[*workpb.Output]{}
	stage.Held = false
	if stage.Bytes == 0 && len(stage.Done.List) <= 1 {
		return
	}
	done := batching.Spans[*workpb.Output]{}
	for _, x := range stage.Done.List {
		if n := len(done.List); n > 0 && done.List[n-1].To == x.From {
			done.List[n-1].To = x.To
			done.Size += x.To - x.From
			continue
		}
		done.Put(x.From, x.To, nil)
	}
	stage.Done = done
	stage.Bytes = 0
}

// merged replaces the outputs of the neighbouring ranges in r with a single output.
func (stage *Stage) merged(r model.Range, out *workpb.Output) error {
	if !stage.tiles(r.From, r.To) {
		return fmt.Errorf("outputs of stage %d of job %d are merged that are not there", r.Stage, r.Job)
	}
	i := stage.Done.After(r.From)
	j := stage.Done.After(r.To - 1)
	for _, x := range stage.Done.List[i : j+1] {
		stage.Bytes -= x.Value.GetBytes()
	}
	stage.Done.Remove(i, j+1)
	stage.Done.Put(r.From, r.To, out)
	stage.count(out)
	stage.Merges++
	return nil
}

// takeFailure removes and returns a range's failure record, so that the caller can replace it.
func (job *Job) takeFailure(r model.Range) (stage *Stage, known Failure, err error) {
	if stage, err = job.stage(r); err != nil {
		return nil, known, err
	}
	if stage.Done.Overlaps(r.From, r.To) {
		return nil, known, fmt.Errorf("positions %d to %d of stage %d of job %d fail, and some are done", r.From, r.To, r.Stage, job.ID)
	}
	if x := stage.Failed.Get(r.From, r.To); x != nil {
		known = x.Value
	}
	stage.Failed.RemoveOverlapping(r.From, r.To)
	stage.Started.RemoveOverlapping(r.From, r.To)
	return stage, known, nil
}

func (job *Job) rangeFailed(f *facts.RangeFailed) error {
	r := model.RangeOf(f.Range)
	stage, known, err := job.takeFailure(r)
	if err != nil {
		return err
	}
	from := r.From
	to := r.To
	if f.UsesAttempt {
		known.Spent++
		if !f.Call || job.StagePlan(r.Stage).GetCalls().GetRetries() > 0 {
			job.Retries++
		}
	}
	if (f.UsesAttempt || f.Call) && f.Fence.GetLease() > 0 {
		known.Reported = append(slices.Clip(known.Reported), model.FenceOf(f.Fence))
	}
	if f.Postponed != nil {
		known.Postponed = f.Postponed
		known.Reported = append(slices.Clip(known.Reported), model.FenceOf(f.Fence))
	}
	if f.Host != "" {
		known.Host = f.Host
	}
	job.Repeats += int64(f.CallRetries)
	switch {
	case f.Call && f.UsesAttempt:
		known.Calls = NoCallLeft
	case f.Call:
		known.Calls = ExtraCallLeft
	case f.UsesAttempt:
		job.Repeats++
	}
	if known.Detail == nil || f.Call || model.Replaces(known.Class, f.UsesAttempt) {
		known.Class = f.Class
		known.Detail = f.Detail
	}
	// The range must still run alone only if its lease expired. Any other kind of failure shows that the worker
	// didn't crash.
	known.Isolated = known.Isolated && f.Class == model.ClassExpired
	stage.Failed.Put(from, to, known)
	if f.Class == model.ClassKilledMemory {
		if most := max((to-from)/2, 1); stage.Most == 0 || most < stage.Most {
			stage.Most = most
		}
	}
	return nil
}

func (job *Job) rangeStarted(f *facts.RangeStarted) error {
	r := model.RangeOf(f.Range)
	stage, err := job.stage(r)
	if err != nil {
		return err
	}
	stage.Started.RemoveOverlapping(r.From, r.To)
	if f.Worker != "" {
		stage.Started.Put(r.From, r.To, f)
	}
	return nil
}

// notRepeated corrects Job.Repeats when the ledger gives up on a batch. The batch's last failure was counted as a
// retry, but won't be retried. Failed calls need no correction, because they are counted only when they are
// retried.
func (job *Job) notRepeated(r model.Range) {
	stage, err := job.stage(r)
	if err != nil {
		return
	}
	if x := stage.Failed.Get(r.From, r.To); x != nil && x.Value.Spent > 0 && x.Value.Calls == 0 {
		job.Repeats = max(job.Repeats-1, 0)
	}
}

// rangeCrashed marks a range as isolated after its worker crashed, so that its next attempt runs alone. It doesn't
// mark the range of a merge: that range is already done, and so can't have a failure record.
func (job *Job) rangeCrashed(f *facts.RangeCrashed) error {
	if r := model.RangeOf(f.Range); f.Kind != model.KindMerge {
		stage, known, err := job.takeFailure(r)
		if err != nil {
			return err
		}
		known.Isolated = true
		stage.Failed.Put(r.From, r.To, known)
	}
	if f.Alone {
		job.Crashes++
	}
	return nil
}

// split splits a failed range. Each part inherits its failure record.
func (job *Job) split(f *facts.RangeSplit) error {
	r := model.RangeOf(f.Range)
	stage, known, err := job.takeFailure(r)
	if err != nil {
		return err
	}
	from := f.Range.From
	to := f.Range.To
	for _, at := range append(slices.Clone(f.Cuts), to) {
		if at <= from || at > to {
			return fmt.Errorf("positions %d to %d of stage %d of job %d are split at %d", f.Range.From, to, f.Range.Stage, job.ID, f.Cuts)
		}
		stage.Failed.Put(model.Position(from), model.Position(at), known)
		from = at
	}
	return nil
}

// LetterStage is the stage number under which dead letters are stored.
const LetterStage = output.LetterStage

func (job *Job) spilled(f *facts.RangePacked) error {
	x, err := job.inlineGroup(model.RangeOf(f.Range))
	if x != nil {
		o := model.Copy(x.Value)
		o.Object = f.Object
		o.ObjectBytes = int64(len(o.Data))
		o.Data = nil
		x.Value = o
	}
	return err
}

// Inline returns a range's inline data, or nil.
func (job *Job) Inline(r model.Range) []byte {
	if x, _ := job.inlineGroup(r); x != nil {
		return x.Value.Data
	}
	return nil
}

// inlineGroup returns the done span that holds a range's inline output, or nil. The span may be wider than the range,
// because neighbouring ranges without output may have been joined to it.
func (job *Job) inlineGroup(r model.Range) (*Span, error) {
	stage := &job.Letters
	err := error(nil)
	if r.Stage != LetterStage {
		stage, err = job.stage(r)
	}
	if err != nil {
		return nil, err
	}
	i := stage.Done.After(r.From)
	if i == len(stage.Done.List) {
		return nil, nil
	}
	if x := &stage.Done.List[i]; x.From <= r.From && r.To <= x.To && len(x.Value.GetData()) > 0 {
		return x, nil
	}
	return nil, nil
}

// resultRead forgets the outputs that the client has read, unless the fact says to retain them.
func (job *Job) resultRead(f *facts.ResultRead) error {
	stage, err := job.stage(model.RangeOf(f.Range))
	if err != nil {
		return err
	}
	if f.Retained {
		stage.joinInline(model.Position(f.Range.From), model.Position(f.Range.To))
		return nil
	}
	job.Read = max(job.Read, model.Position(f.Range.To))
	job.ReadOutputs += stage.dropOutputsTo(job.Read)
	return nil
}

// joinInline concatenates the small outputs in [from, to), which the client has already read. It also includes the
// output just before that range.
func (stage *Stage) joinInline(from, to model.Position) {
	stage.Apart = false
	for i := stage.Done.After(from - 1); i+1 < len(stage.Done.List) && stage.Done.List[i+1].To <= to; {
		before := len(stage.Done.List)
		stage.join(i)
		if len(stage.Done.List) == before {
			i++
		}
	}
	stage.Apart = true
}

// dropOutputsTo forgets the outputs up to a position, and returns how many it has dropped.
func (stage *Stage) dropOutputsTo(to model.Position) (outputs int64) {
	for i := range stage.Done.List {
		x := &stage.Done.List[i]
		if x.To > to {
			break
		}
		stage.Bytes -= x.Value.GetBytes()
		outputs += x.Value.GetCount()
		x.Value = nil
	}
	for len(stage.Done.List) > 1 && stage.Done.List[1].To <= to && stage.Done.List[1].From == stage.Done.List[0].To {
		stage.extend(0)
	}
	return outputs
}
