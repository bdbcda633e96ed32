package state

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// All rounds of an iteration run the same stages of the plan, so neither the plan nor the state grows. As a
// result, the same range stands for different work in each round. Each round therefore raises Job.RequiredFacts, which
// voids the leases of earlier rounds.

// Round returns the number of an iteration's current round, from 1. It counts the batches of the iteration's last
// stage, which runs exactly one batch per round.
func (job *Job) Round(step *workpb.RepeatStep) uint32 {
	return uint32(job.Stages[step.Last].PastRounds.Batches) + 1
}

// nextRound starts the next round of an iteration. The finished round's result becomes the new round's input, and
// the round's stages are reset.
func (job *Job) nextRound(step *workpb.RepeatStep, requiredFacts uint64) {
	old := job.Stages
	before := old[step.Before]
	after := old[step.After]
	job.dropped = append(job.dropped, DroppedOutputs{int(step.Before), before.Done.List})
	before.Width = after.Width
	before.HandedOut = after.Width
	before.Front = after.Front
	before.Done = after.Done
	before.Records = after.Records
	before.Bytes = after.Bytes
	before.Dropped = false

	job.Stages = slices.Clone(old[:step.First])
	job.RequiredFacts = requiredFacts
	job.addStages()
	for n := step.First; n <= step.Last; n++ {
		stage := job.Stages[n]
		stage.PastRounds = old[n].Total()
		stage.Letters = old[n].Letters
		stage.Most = old[n].Most
		if n != step.After {
			job.dropped = append(job.dropped, DroppedOutputs{int(n), old[n].Done.List})
		}
	}
}

// Counts holds a stage's statistics, summed over several rounds of an iteration. Each field corresponds to the
// Stage field of the same name.
type Counts struct {
	Sum, DeadLetterSum *pb.Counters
	Batches, Merges    int64
	Elapsed            model.Duration
}

// Total returns a stage's counts in all rounds so far. The caller must not change the counters.
func (stage *Stage) Total() Counts {
	past := stage.PastRounds
	return Counts{
		Sum: plus(past.Sum, stage.Sum), DeadLetterSum: plus(past.DeadLetterSum, stage.DeadLetterSum),
		Batches: past.Batches + stage.Batches, Merges: past.Merges + stage.Merges, Elapsed: past.Elapsed + stage.Elapsed,
	}
}

func plus(past, c *pb.Counters) *pb.Counters {
	if past == nil {
		return c
	}
	return model.Add(model.Add(nil, past), c)
}

// hasDeadLettered reports whether the stage has dead-lettered ranges, in any round.
func (stage *Stage) hasDeadLettered() bool {
	return stage.DeadLettered.Size > 0 || stage.PastRounds.DeadLetterSum != nil
}

// markNextRounds sets read[n] for each stage n whose outputs are needed if an iteration runs another round.
func (job *Job) markNextRounds(read []bool) {
	for _, s := range job.Plan.Stages {
		step := model.RepeatOf(s)
		if step == nil || job.Stages[step.Last].Complete() {
			continue
		}
		read[step.After] = true
		for n := step.First; n <= step.Last; n++ {
			for _, r := range model.Reads(job.Plan, int(n)) {
				for _, from := range r.Stages {
					read[from] = read[from] || from < step.First && from != step.Before
				}
			}
		}
	}
}

// firstVarying returns the number of the first stage that replans or is part of an iteration. A retry of dead
// letters can reuse only the stages before it.
func (job *Job) firstVarying() int {
	for i, s := range job.Plan.Stages {
		if step := model.RepeatOf(s); step != nil {
			return int(step.Before)
		} else if s.Replans {
			return i + 1
		}
	}
	return len(job.Plan.Stages) + 1
}

// Rewrites reports whether a stage may run again, and write new objects to its folder in the store.
func (job *Job) Rewrites(index int) bool {
	return job.MayRestart() || job.usesShuffleServers() || job.HasShuffleServers() || model.IterationOf(job.Plan, index) != nil
}
