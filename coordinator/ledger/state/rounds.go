package state

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// All rounds of an iteration run the same stages of the plan, so neither the plan nor the state grows. As a
// result, the same range stands for different work in each round. Each round therefore raises Job.Basis, which
// voids the leases of earlier rounds.

// Round returns the number of an iteration's current round, from 1. It counts the batches of the iteration's last
// stage, which runs exactly one batch per round.
func (j *Job) Round(step *workpb.RepeatStep) uint32 {
	return uint32(j.Stages[step.Last].PastRounds.Batches) + 1
}

// nextRound starts the next round of an iteration. The finished round's result becomes the new round's input, and
// the round's stages are reset.
func (j *Job) nextRound(step *workpb.RepeatStep, basis uint64) {
	old := j.Stages
	before, after := old[step.Before], old[step.After]
	j.released = append(j.released, Release{int(step.Before), before.Done.List})
	before.Width, before.HandedOut, before.Front = after.Width, after.Width, after.Front
	before.Done, before.Records, before.Bytes, before.Dropped = after.Done, after.Records, after.Bytes, false

	j.Stages, j.Basis = slices.Clone(old[:step.First]), basis
	j.addStages()
	for n := step.First; n <= step.Last; n++ {
		g := j.Stages[n]
		g.PastRounds, g.Letters, g.Most = old[n].Total(), old[n].Letters, old[n].Most
		if n != step.After {
			j.released = append(j.released, Release{int(n), old[n].Done.List})
		}
	}
}

// Counts holds a stage's statistics, summed over several rounds of an iteration. Each field corresponds to the
// Stage field of the same name.
type Counts struct {
	Sum, AsideSum   *pb.Counters
	Batches, Merges int64
	Elapsed         plan.Duration
}

// Total returns a stage's counts in all rounds so far. The caller must not change the counters.
func (g *Stage) Total() Counts {
	past := g.PastRounds
	return Counts{
		Sum: plus(past.Sum, g.Sum), AsideSum: plus(past.AsideSum, g.AsideSum),
		Batches: past.Batches + g.Batches, Merges: past.Merges + g.Merges, Elapsed: past.Elapsed + g.Elapsed,
	}
}

func plus(past, c *pb.Counters) *pb.Counters {
	if past == nil {
		return c
	}
	return plan.Add(plan.Add(nil, past), c)
}

// hasAside reports whether the stage has set ranges aside, in any round.
func (g *Stage) hasAside() bool {
	return g.Aside.Size > 0 || g.PastRounds.AsideSum != nil
}

// markNextRounds sets read[n] for each stage n whose outputs are needed if an iteration runs another round.
func (j *Job) markNextRounds(read []bool) {
	for _, s := range j.Plan.Stages {
		step := plan.RepeatOf(s)
		if step == nil || j.Stages[step.Last].Complete() {
			continue
		}
		read[step.After] = true
		for n := step.First; n <= step.Last; n++ {
			for _, r := range plan.Reads(j.Plan, int(n)) {
				for _, from := range r.Stages {
					read[from] = read[from] || from < step.First && from != step.Before
				}
			}
		}
	}
}

// firstVarying returns the number of the first stage that replans or is part of an iteration. A retry of dead
// letters can reuse only the stages before it.
func (j *Job) firstVarying() int {
	for i, s := range j.Plan.Stages {
		if step := plan.RepeatOf(s); step != nil {
			return int(step.Before)
		} else if s.Replans {
			return i + 1
		}
	}
	return len(j.Plan.Stages) + 1
}

// Rewrites reports whether a stage may run again, and write new objects to its folder in the store.
func (j *Job) Rewrites(stage int) bool {
	return j.MayRestart() || j.usesHolders() || j.HasHolders() || plan.IterationOf(j.Plan, stage) != nil
}
