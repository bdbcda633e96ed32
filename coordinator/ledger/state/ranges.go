package state

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/store/output"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// stage returns a range's stage, or an error if the range is out of bounds.
func (j *Job) stage(r plan.Range) (*Stage, error) {
	if r.Stage < 0 || r.Stage >= len(j.Stages) {
		return nil, fmt.Errorf("job %d has no stage %d", j.ID, r.Stage)
	}
	g := j.Stages[r.Stage]
	if r.From < 0 || r.From >= r.To || r.To > g.Width {
		return nil, fmt.Errorf("stage %d of job %d has %d positions, and not %d to %d", r.Stage, j.ID, g.Width, r.From, r.To)
	}
	return g, nil
}

// WhyObsolete returns why the ledger can no longer accept a result for a range, or "" if it still can. The answer
// is the same for all leases of the given kind.
func (s *State) WhyObsolete(kind plan.Kind, r plan.Range) string {
	j := s.jobs[r.Job]
	if j == nil || j.Phase.Over() {
		return "the job has ended"
	}
	g, err := j.stage(r)
	if err != nil {
		return "it is no longer needed"
	}
	switch {
	case !j.hasKind(r.Stage, kind):
		return "it is none of that kind"
	case kind == plan.KindMerge && !j.mayMerge(r.Stage):
		return "it is no longer needed"
	case kind == plan.KindMerge && (!g.tiles(r.From, r.To) || g.isMerged(r.From, r.To)):
		return "its inputs were merged already"
	case kind != plan.KindMerge && !g.Complete() && !j.IsOpen(r.Stage):
		return "what it has read is not complete"
	case kind != plan.KindMerge && g.Done.Overlaps(r.From, r.To):
		return "the batch is done"
	}
	return ""
}

// hasKind reports whether the log may have facts about leases of the given kind in a stage. The leases of a
// stream's executors never lead to facts.
func (j *Job) hasKind(stage int, kind plan.Kind) bool {
	switch {
	case stage == 0 || kind == plan.KindPlan:
		return stage == 0 && kind == plan.KindPlan
	case plan.SearchesBadRecord(kind):
		return plan.HasRecords(j.StagePlan(stage))
	}
	return kind == plan.KindProcess || kind == plan.KindMerge
}

// HasFailed reports whether an attempt's failure is already logged. The same failure can arrive twice, because a
// worker repeats an outcome until a leader acknowledges it.
func (s *State) HasFailed(f plan.Fence, r plan.Range) bool {
	g := s.stageOf(r)
	if g == nil {
		return false
	}
	x := g.Failed.Get(r.From, r.To)
	return x != nil && slices.Contains(x.Value.Reported, f)
}

// stageOf returns a range's stage, or nil.
func (s *State) stageOf(r plan.Range) *Stage {
	j := s.jobs[r.Job]
	if j == nil {
		return nil
	}
	g, _ := j.stage(r)
	return g
}

// Holds reports whether the job still refers to an object as the output of a done range. Outputs from before a
// running retry are included, because the job needs them again if the retry fails. So are the outputs of a failed
// retry that may be continued (Job.Suspended).
func (s *State) Holds(r plan.Range, object string) bool {
	if g := s.stageOf(r); g != nil && g.holds(r.From, object) {
		return true
	}
	j := s.Job(r.Job)
	if j == nil {
		return false
	}
	if step := plan.IterationOf(j.Plan, r.Stage); step != nil && j.Stages[step.Before].holds(r.From, object) {
		return true // the output has become the input of the iteration's next round
	}
	others := cmp.Or(j.Before, j.Suspended).stages()
	if queues(j.Stages, object) || queues(others, object) {
		return true
	}
	return r.Stage < len(others) && others[r.Stage].holds(r.From, object)
}

func (g *Stage) holds(at plan.Position, object string) bool {
	i := g.Done.After(at)
	return object != "" && i < len(g.Done.List) && g.Done.List[i].Value.GetObject() == object
}

// HoldsLetters reports whether the job still keeps dead letters in the given object.
func (s *State) HoldsLetters(id plan.JobID, object string) bool {
	if j := s.jobs[id]; j != nil && object != "" {
		for _, x := range j.Letters.Done.List {
			if x.Value.GetObject() == object {
				return true
			}
		}
	}
	return false
}

// tiles reports whether [from, to) starts at the start of a done range, and ends at the end of a done range.
func (g *Stage) tiles(from, to plan.Position) bool {
	i, j := g.Done.After(from), g.Done.After(to-1)
	return j < len(g.Done.List) && g.Done.List[i].From == from && g.Done.List[j].To == to
}

// isMerged reports whether [from, to) is already a single done range, so that there is nothing to merge. Keyed
// outputs that were only concatenated still need a merge, because each of them is sorted separately.
func (g *Stage) isMerged(from, to plan.Position) bool {
	x := g.Done.Get(from, to)
	return x != nil && (x.Value.GetKind() != workpb.OutputKind_OUTPUT_KIND_KEYED || x.Value.GetCount() <= 1)
}

// rangeDone applies a RangeDone fact. The argument basis is the number of facts up to and including this one.
func (j *Job) rangeDone(f *facts.RangeDone, basis uint64) error {
	r := plan.RangeOf(f.Range)
	g, err := j.stage(r)
	if err != nil {
		return err
	}
	j.released, j.spent = nil, nil
	if f.Kind == plan.KindMerge {
		return g.merged(r, f.Output)
	}
	if g.Done.Overlaps(r.From, r.To) {
		return fmt.Errorf("positions %d to %d of stage %d of job %d are done twice", r.From, r.To, r.Stage, j.ID)
	}
	if j.Repeats += int64(f.CallRetries); f.Kind == plan.KindSetAside {
		j.notRepeated(r)
	}
	g.Failed.RemoveOverlapping(r.From, r.To)
	g.Started.RemoveOverlapping(r.From, r.To)
	j.Time.Add(plan.SlotTimeOf(f.Time))
	letters := j.Letters.add(f.Letters)
	g.Letters.Add(letters, j.Letters.Width)
	switch f.Kind {
	case plan.KindProcess:
		g.Largest = max(g.Largest, r.To-r.From)
	case plan.KindSetAside:
		j.Broken.Add(letters, j.Letters.Width)
		g.Aside.Add(r.From, r.To)
		g.AsideSum = plan.Add(g.AsideSum, f.Counters)
	}
	g.Sum = plan.Add(g.Sum, f.Counters)
	j.Pauses.worked(plan.Time(f.At))
	g.Batches++
	g.Elapsed += f.Elapsed.AsDuration()
	reports := &j.Skips
	if f.Kind == plan.KindSetAside {
		reports = &j.Breaks
	}
	if f.Skips != nil && len(*reports) < maxSkips {
		*reports = append(*reports, f.Skips)
	}
	if r.Stage > 0 && j.StagePlan(r.Stage).Cut.GetSerial() {
		g.dropOutputsTo(r.From) // the new checkpoint replaces the earlier ones
		j.Crashes = 0
	}
	front := g.Front
	if g.insert(r.From, r.To, f.Output); j.InPipeline(r.Stage) {
		j.flow(r, front)
	}
	if r.Stage == 0 {
		if err := j.planned(f.Plan); err != nil {
			return err
		}
	} else if step := plan.RepeatOf(j.StagePlan(r.Stage)); step != nil {
		if !f.Last && j.Round(step) < step.MaxRounds {
			j.nextRound(step, basis)
		}
	} else if f.Plan != nil && j.StagePlan(r.Stage).Replans {
		j.replan(r.Stage, f.Plan)
	} else if limit := j.StagePlan(r.Stage).PrefixLimit; f.Last || limit != nil && g.Records >= *limit {
		j.cutOff(r.Stage)
	}
	if g.Complete() && f.EndsJob != nil {
		return j.ended(f.EndsJob)
	}
	if g.Complete() {
		j.advance(plan.Time(f.At))
	}
	return nil
}

// maxSkips limits the length of Job.Skips and of Job.Breaks.
const maxSkips = 20

// add appends an output to the stage, and returns the first position of that output.
func (g *Stage) add(out *workpb.Output) (from plan.Position) {
	from = g.Width
	if out != nil {
		g.Width += plan.Position(max(out.Records, 1))
		g.insert(from, g.Width, out)
	}
	return from
}

// advance is called when a stage has ended. It drops unneeded outputs, and updates the job's phase.
func (j *Job) advance(at plan.Time) {
	j.countRecords()
	current, g := j.Current()
	j.release(current)
	switch {
	case g == nil || current > 0 && j.PlanOnly:
		j.end(PhaseDone, at, nil)
	case current > 0 && j.Plan.Stages[current-1].Commits:
		j.Phase = PhaseCommitting
	case current > 0:
		j.Phase = PhaseRunning
	}
}

// insert adds a done range, and joins it with its neighbours if possible.
func (g *Stage) insert(from, to plan.Position, out *workpb.Output) {
	i := g.Done.Put(from, to, out)
	g.count(out)
	for n := i; n < len(g.Done.List) && g.Done.List[n].From == g.Front; n++ {
		g.Records += g.Done.List[n].Value.GetRecords()
		g.Front = g.Done.List[n].To
	}
	g.join(i)
	g.join(i - 1)
}

// count adds a new output to the stage's totals.
func (g *Stage) count(out *workpb.Output) {
	g.Bytes += out.GetBytes()
	g.Held = g.Held || out.GetHolder() != nil
}

// FullPile is the maximum size of a pile, in bytes. A pile is a series of small outputs that are concatenated in
// the ledger's state. A full pile is moved to an object in the store.
const FullPile = 1 << 20

// mayGrow reports whether more data may be appended to an output: the output must be inline, and smaller than
// FullPile.
func mayGrow(o *workpb.Output) bool { return o.Object == "" && len(o.Data) < FullPile }

// join joins the done ranges i and i+1 into one, if possible. The ranges must be adjacent. In addition, one of
// them must have no output, or both outputs must be small.
func (g *Stage) join(i int) {
	list := g.Done.List
	if i < 0 || i+1 >= len(list) || list[i].To != list[i+1].From {
		return
	}
	a, b := list[i].Value, list[i+1].Value
	switch {
	case g.Aside.Overlaps(list[i].From, list[i+1].To): // keep set-aside ranges separate, because a retry may undo them
		return
	case a == nil && b == nil:
	case g.Apart:
		return
	case b == nil:
	case a == nil:
		list[i].Value = b
	case !mayGrow(a) || !mayGrow(b):
		return
	default:
		list[i].Value = &workpb.Output{Kind: a.Kind, Bytes: a.Bytes + b.Bytes, Records: a.Records + b.Records, Count: a.Count + b.Count, Data: append(a.Data, b.Data...)}
	}
	g.extend(i)
}

// extend widens done range i to cover range i+1, and removes range i+1. Range i keeps its output.
func (g *Stage) extend(i int) {
	list := g.Done.List
	to := list[i+1].To
	g.Done.Size += to - list[i].To // cancels out the subtraction in Remove below
	list[i].To = to
	g.Done.Remove(i+1, i+2)
}

// cutOff ends a stage early, at the end of its finished prefix (Front). It discards all work after that position.
func (g *Stage) cutOff() {
	i := g.Done.After(g.Front)
	for _, x := range g.Done.List[i:] {
		g.Bytes -= x.Value.GetBytes()
	}
	g.Done.Remove(i, len(g.Done.List))
	g.Failed.RemoveOverlapping(g.Front, g.Width)
	g.Aside.Cut(g.Front, g.Width)
	g.Width, g.Growing = g.Front, false
}

// dropOutputs forgets a stage's outputs and its queue. Its ranges stay done.
func (g *Stage) dropOutputs() {
	g.Queue, g.Held = cut.Spans[*workpb.Output]{}, false
	if g.Bytes == 0 && len(g.Done.List) <= 1 {
		return
	}
	done := cut.Spans[*workpb.Output]{}
	for _, x := range g.Done.List {
		if n := len(done.List); n > 0 && done.List[n-1].To == x.From {
			done.List[n-1].To = x.To
			done.Size += x.To - x.From
			continue
		}
		done.Put(x.From, x.To, nil)
	}
	g.Done, g.Bytes = done, 0
}

// merged replaces the outputs of the neighbouring ranges in r with a single output.
func (g *Stage) merged(r plan.Range, out *workpb.Output) error {
	if !g.tiles(r.From, r.To) {
		return fmt.Errorf("outputs of stage %d of job %d are merged that are not there", r.Stage, r.Job)
	}
	i, j := g.Done.After(r.From), g.Done.After(r.To-1)
	for _, x := range g.Done.List[i : j+1] {
		g.Bytes -= x.Value.GetBytes()
	}
	g.Done.Remove(i, j+1)
	g.Done.Put(r.From, r.To, out)
	g.count(out)
	g.Merges++
	return nil
}

// takeFailure removes and returns a range's failure record, so that the caller can replace it.
func (j *Job) takeFailure(r plan.Range) (g *Stage, known Failure, err error) {
	if g, err = j.stage(r); err != nil {
		return nil, known, err
	}
	if g.Done.Overlaps(r.From, r.To) {
		return nil, known, fmt.Errorf("positions %d to %d of stage %d of job %d fail, and some are done", r.From, r.To, r.Stage, j.ID)
	}
	if x := g.Failed.Get(r.From, r.To); x != nil {
		known = x.Value
	}
	g.Failed.RemoveOverlapping(r.From, r.To)
	g.Started.RemoveOverlapping(r.From, r.To)
	return g, known, nil
}

func (j *Job) rangeFailed(f *facts.RangeFailed) error {
	r := plan.RangeOf(f.Range)
	g, known, err := j.takeFailure(r)
	if err != nil {
		return err
	}
	from, to := r.From, r.To
	if f.Spends {
		known.Spent++
		if !f.Call || j.StagePlan(r.Stage).GetCalls().GetRetries() > 0 {
			j.Retries++
		}
		if f.Fence.GetLease() > 0 {
			known.Reported = append(slices.Clip(known.Reported), plan.FenceOf(f.Fence))
		}
	}
	if f.Postponed != nil {
		known.Postponed, known.Reported = f.Postponed, append(slices.Clip(known.Reported), plan.FenceOf(f.Fence))
	}
	if j.Repeats += int64(f.CallRetries); f.Call {
		known.Calls++
	} else if f.Spends {
		j.Repeats++
	}
	if known.Detail == nil || f.Call || plan.Replaces(known.Class, f.Spends) {
		known.Class, known.Detail = f.Class, f.Detail
	}
	// The range must still run alone only if its lease expired. Any other kind of failure shows that the worker
	// didn't crash.
	known.Isolated = known.Isolated && f.Class == plan.ClassExpired
	g.Failed.Put(from, to, known)
	if f.Class == plan.ClassKilledMemory {
		if most := max((to-from)/2, 1); g.Most == 0 || most < g.Most {
			g.Most = most
		}
	}
	return nil
}

func (j *Job) rangeStarted(f *facts.RangeStarted) error {
	r := plan.RangeOf(f.Range)
	g, err := j.stage(r)
	if err != nil {
		return err
	}
	if g.Started.RemoveOverlapping(r.From, r.To); f.Worker != "" {
		g.Started.Put(r.From, r.To, f)
	}
	return nil
}

// notRepeated corrects Job.Repeats when the ledger gives up on a batch. The batch's last failure was counted as a
// retry, but won't be retried. Failed calls need no correction, because they are counted only when they are
// retried.
func (j *Job) notRepeated(r plan.Range) {
	g, err := j.stage(r)
	if err != nil {
		return
	}
	if x := g.Failed.Get(r.From, r.To); x != nil && x.Value.Spent > 0 && x.Value.Calls == 0 {
		j.Repeats = max(j.Repeats-1, 0)
	}
}

// rangeCrashed marks a range as isolated after its worker crashed, so that its next attempt runs alone. It doesn't
// mark the range of a merge: that range is already done, and so can't have a failure record.
func (j *Job) rangeCrashed(f *facts.RangeCrashed) error {
	if r := plan.RangeOf(f.Range); f.Kind != plan.KindMerge {
		g, known, err := j.takeFailure(r)
		if err != nil {
			return err
		}
		known.Isolated = true
		g.Failed.Put(r.From, r.To, known)
	}
	if f.Alone {
		j.Crashes++
	}
	return nil
}

// split splits a failed range. Each part inherits its failure record.
func (j *Job) split(f *facts.RangeSplit) error {
	r := plan.RangeOf(f.Range)
	g, known, err := j.takeFailure(r)
	if err != nil {
		return err
	}
	from, to := f.Range.From, f.Range.To
	for _, at := range append(slices.Clone(f.Cuts), to) {
		if at <= from || at > to {
			return fmt.Errorf("positions %d to %d of stage %d of job %d are split at %d", f.Range.From, to, f.Range.Stage, j.ID, f.Cuts)
		}
		g.Failed.Put(plan.Position(from), plan.Position(at), known)
		from = at
	}
	return nil
}

// LetterStage is the stage number under which dead letters are stored.
const LetterStage = output.LetterStage

func (j *Job) packed(f *facts.RangePacked) error {
	x, err := j.pile(plan.RangeOf(f.Range))
	if x != nil {
		o := plan.Copy(x.Value)
		o.Object, o.ObjectBytes, o.Data = f.Object, int64(len(o.Data)), nil
		x.Value = o
	}
	return err
}

// Inline returns a range's inline data, or nil.
func (j *Job) Inline(r plan.Range) []byte {
	if x, _ := j.pile(r); x != nil {
		return x.Value.Data
	}
	return nil
}

// pile returns the done span that holds a range's inline output, or nil. The span may be wider than the range,
// because neighbouring ranges without output may have been joined to it.
func (j *Job) pile(r plan.Range) (*Span, error) {
	g, err := &j.Letters, error(nil)
	if r.Stage != LetterStage {
		g, err = j.stage(r)
	}
	if err != nil {
		return nil, err
	}
	i := g.Done.After(r.From)
	if i == len(g.Done.List) {
		return nil, nil
	}
	if x := &g.Done.List[i]; x.From <= r.From && r.To <= x.To && len(x.Value.GetData()) > 0 {
		return x, nil
	}
	return nil, nil
}

// resultRead forgets the outputs that the client has read, unless the fact says to retain them.
func (j *Job) resultRead(f *facts.ResultRead) error {
	g, err := j.stage(plan.RangeOf(f.Range))
	if err != nil {
		return err
	}
	if f.Retained {
		g.pileUp(plan.Position(f.Range.From), plan.Position(f.Range.To))
		return nil
	}
	j.Read = max(j.Read, plan.Position(f.Range.To))
	j.ReadOutputs += g.dropOutputsTo(j.Read)
	return nil
}

// pileUp concatenates the small outputs in [from, to), which the client has already read. It also includes the
// output just before that range.
func (g *Stage) pileUp(from, to plan.Position) {
	g.Apart = false
	for i := g.Done.After(from - 1); i+1 < len(g.Done.List) && g.Done.List[i+1].To <= to; {
		before := len(g.Done.List)
		if g.join(i); len(g.Done.List) == before {
			i++
		}
	}
	g.Apart = true
}

// dropOutputsTo forgets the outputs up to a position, and returns how many it has dropped.
func (g *Stage) dropOutputsTo(to plan.Position) (outputs int64) {
	for i := range g.Done.List {
		x := &g.Done.List[i]
		if x.To > to {
			break
		}
		g.Bytes -= x.Value.GetBytes()
		outputs += x.Value.GetCount()
		x.Value = nil
	}
	for len(g.Done.List) > 1 && g.Done.List[1].To <= to && g.Done.List[1].From == g.Done.List[0].To {
		g.extend(0)
	}
	return outputs
}
