package state

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An iteration is a loop over the stages from First to Last of a workpb.RepeatStep, and each pass is a round. A round
// reads its input from the stage Before, and leaves its result in the stage After.
//
// All rounds of an iteration run the same stages of the plan, so neither the plan nor the state grows. As a
// result, the same range stands for different work in each round. Each round therefore raises Job.FactCountAtLastReset,
// which voids the leases of earlier rounds.

// CurrentIterationRound returns the number of an iteration's current round, from 1. It counts the batches of the
// iteration's last stage, which runs exactly one batch per round.
func (job *Job) CurrentIterationRound(step *workpb.RepeatStep) uint32 {
	return uint32(job.Stages[step.Last].PastIterationRoundTotals.BatchCount) + 1
}

// startNextIterationRound starts the next round of an iteration. The finished round's result becomes the new round's
// input, and the round's stages are reset.
func (job *Job) startNextIterationRound(step *workpb.RepeatStep, requiredFacts uint64) {
	old := job.Stages
	input := old[step.Before]
	result := old[step.After]

	job.recordDroppedOutputs(int(step.Before), input)
	input.PositionCount = result.PositionCount
	input.LeaseHighWater = result.PositionCount
	input.DonePrefixEnd = result.DonePrefixEnd
	input.DoneRanges = result.DoneRanges
	input.DonePrefixRecords = result.DonePrefixRecords
	input.OutputBytes = result.OutputBytes
	input.OutputsDropped = false

	job.Stages = slices.Clone(old[:step.First])
	job.FactCountAtLastReset = requiredFacts
	job.addMissingStages()
	for n := step.First; n <= step.Last; n++ {
		stage := job.Stages[n]
		stage.PastIterationRoundTotals = old[n].CumulativeTotals()
		stage.DeadLetterPositions = old[n].DeadLetterPositions
		stage.MaxBatchPositions = old[n].MaxBatchPositions
		if n != step.After {
			job.recordDroppedOutputs(int(n), old[n])
		}
	}
}

// StageTotals holds a stage's statistics, summed over several rounds of an iteration. Each field corresponds to the
// Stage field of the same name.
type StageTotals struct {
	Counters, DeadLetterCounters *pb.Counters
	BatchCount, MergeCount       int64
	TotalBatchTime               model.Duration
}

// CumulativeTotals returns a stage's counts in all rounds so far. The caller must not change the counters.
func (stage *Stage) CumulativeTotals() StageTotals {
	past := stage.PastIterationRoundTotals
	return StageTotals{
		Counters:           sumCounters(past.Counters, stage.Counters),
		DeadLetterCounters: sumCounters(past.DeadLetterCounters, stage.DeadLetterCounters),
		BatchCount:         past.BatchCount + stage.BatchCount,
		MergeCount:         past.MergeCount + stage.MergeCount,
		TotalBatchTime:     past.TotalBatchTime + stage.TotalBatchTime,
	}
}

func sumCounters(past, c *pb.Counters) *pb.Counters {
	if past == nil {
		return c
	}
	return model.AddCounters(model.AddCounters(nil, past), c)
}

// hasDeadLetteredRanges reports whether the stage has dead-lettered ranges, in any round.
func (stage *Stage) hasDeadLetteredRanges() bool {
	return stage.DeadLetteredRanges.PositionCount > 0 || stage.PastIterationRoundTotals.DeadLetterCounters != nil
}

// markStagesReadByLaterRounds sets willBeRead[n] for each stage n whose outputs are needed if an iteration runs another
// round.
func (job *Job) markStagesReadByLaterRounds(willBeRead []bool) {
	for _, s := range job.Plan.Stages {
		step := model.RepeatStep(s)
		if step == nil || job.Stages[step.Last].IsComplete() {
			continue
		}

		willBeRead[step.After] = true
		for n := step.First; n <= step.Last; n++ {
			for _, r := range model.StageReads(job.Plan, int(n)) {
				for _, from := range r.Stages {
					if from < step.First && from != step.Before { // computed once, before the iteration
						willBeRead[from] = true
					}
				}
			}
		}
	}
}

// firstReplanOrLoopStage returns the number of the first stage that replans or is part of an iteration. A retry of dead
// letters can reuse only the stages before it.
func (job *Job) firstReplanOrLoopStage() int {
	for i, s := range job.Plan.Stages {
		if step := model.RepeatStep(s); step != nil {
			return int(step.Before)
		}
		if s.Replans {
			return i + 1
		}
	}
	return len(job.Plan.Stages) + 1
}

// MayRewriteOutputs reports whether a stage may run again, and write new objects to its folder in the store.
func (job *Job) MayRewriteOutputs(index int) bool {
	mayRestart := job.MayRestartWithWiderTypes() || job.mayUseShuffleServers() || job.HasLocalOutputs()
	return mayRestart || model.EnclosingIteration(job.Plan, index) != nil
}
