package state

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// Before is a done job's state before a retry of its dead letters.
type Before struct {
	Spec   []byte
	Plan   *plan.Plan
	Stages []*Stage
	Gone   cut.Set
	Width  plan.Position // of the dead letters
	Breaks [][]byte
	Ended  plan.Time
	Rested plan.Duration
}

// Retriable reports whether the job has dead letters that can be retried. Such a job keeps the
// outputs of all its stages.
func (j *Job) Retriable() bool {
	return j.Plan != nil && !j.Settings.Once && !j.PlanOnly && j.Stages[1].Aside.Size > 0
}

// CanReopen reports whether the job has ended and can be retried.
func (j *Job) CanReopen() bool { return j.Resumable || j.Phase == PhaseDone && j.Retriable() }

// SourceBatches is the number of finished batches of the first stage.
func (j *Job) SourceBatches() int64 {
	if j.Plan == nil {
		return 0
	}
	return j.Stages[1].Batches
}

// reopen makes an ended job live again. A job without a finished batch is planned again.
func (j *Job) reopen(f *JobReopened) error {
	if !j.CanReopen() {
		return fmt.Errorf("job %d is reopened, and has nothing to try again", j.ID)
	}
	if j.Phase == PhaseDone {
		j.Again++
		j.Before = &Before{
			Spec: j.Spec, Plan: j.Plan, Stages: slices.Clone(j.Stages), Gone: j.Gone, Width: j.Letters.Width,
			Breaks: j.Breaks, Ended: j.Ended, Rested: j.Rested,
		}
	}
	j.Rested += f.At.Sub(j.Ended)
	j.Phase, j.Reopened, j.Ended, j.Fault, j.Resumable = PhaseRunning, f.At, 0, nil, false
	j.EarlierRetries, j.EarlierBatches = j.Retries, j.SourceBatches()
	if j.EarlierBatches == 0 {
		j.Replanned++
		j.Phase, j.Plan, j.Fragments, j.Stages = PhasePlanning, nil, 0, []*Stage{{Width: 1, HandedOut: 1}}
		return nil
	}
	if j.Retriable() {
		j.undoSetAside(f.Spec)
	}
	j.layout = cut.New(j.Plan)
	return nil
}

// undoSetAside marks the set-aside ranges and all later stages as not done. With a new spec,
// the job is also planned again.
func (j *Job) undoSetAside(spec []byte) {
	stages := j.Stages
	for i := range stages[2:] {
		stages[2+i] = &Stage{Width: 1, HandedOut: 1}
	}
	stages[1] = stages[1].undo(len(spec) > 0)
	if len(spec) > 0 {
		j.Spec, stages[0] = spec, &Stage{Width: 1, HandedOut: 1}
	}
	j.Breaks, j.Gone.List = nil, slices.Clone(j.Gone.List)
	for _, x := range j.Broken.List {
		j.Gone.Add(x.From, x.To)
	}
}

// undo returns a copy of the stage in which the set-aside ranges are not done. If the other outputs
// were committed, the copy omits them.
func (g *Stage) undo(committed bool) *Stage {
	again := *g
	again.Done, again.Aside, again.AsideSum = cut.Spans[plan.Output]{}, cut.Set{}, plan.Counters{}
	again.Front, again.Records, again.Bytes = 0, 0, 0
	again.Sum.Subtract(&g.AsideSum)
	for _, x := range g.Done.List {
		switch {
		case g.Aside.Overlaps(x.From, x.To):
		case committed:
			again.insert(x.From, x.To, plan.Output{})
		default:
			again.insert(x.From, x.To, x.Value)
		}
	}
	return &again
}

// restore undoes a failed retry of dead letters. Only the retry's fault and end time remain.
func (j *Job) restore() {
	b := j.Before
	j.Phase, j.Spec, j.Plan, j.Gone, j.Breaks = PhaseDone, b.Spec, b.Plan, b.Gone, b.Breaks
	j.Rested = b.Rested + j.Ended.Sub(b.Ended)
	j.Stages = b.Stages
	j.Gone.List = slices.Clone(j.Gone.List)
	j.Gone.Add(b.Width, j.Letters.Width) // the retry set these aside again
}

// Began is when a job was submitted, or last reopened.
func (j *Job) Began() plan.Time { return max(j.Submitted, j.Reopened) }

// SamePlan reports whether a new plan has the job's source. It removes files from p that were added
// since. For a file list, the planner has done that.
func (j *Job) SamePlan(p *plan.Plan) bool {
	if list := j.Plan.List; list != nil {
		return p.List != nil && bytes.Equal(p.List.Sum, list.Sum) && len(p.Stages) == len(j.Plan.Stages)
	}
	had := j.Plan.Fragments
	p.Fragments = slices.DeleteFunc(p.Fragments, func(f plan.Fragment) bool {
		if len(had) == 0 || f.Extent != had[0].Extent || !bytes.Equal(f.Payload, had[0].Payload) {
			return true
		}
		had = had[1:]
		return false
	})
	return len(had) == 0 && len(p.Stages) == len(j.Plan.Stages)
}

// dropLetters forgets all dead letters. Their numbers are not reused, because a pile of them may
// still be being packed.
func (j *Job) dropLetters() error {
	n := j.Letters.Width
	j.Letters, j.Broken, j.Gone = Stage{Width: n, Front: n}, cut.Set{}, cut.Set{}
	if j.Phase.Over() && !j.Resumable && j.Plan != nil {
		for i, g := range j.Stages {
			g.Aside = cut.Set{}
			if i != j.ResultStage() || j.Phase != PhaseDone {
				g.dropOutputs()
			}
		}
	}
	return nil
}
