package wire

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An iterative job repeats some of its stages in rounds, up to a maximum. The ledger measures progress only within the
// current round, so this file rescales it to the whole iteration.

// positionsPerRound is how many positions each round contributes to a job's progress.
const positionsPerRound = 1000

// statsAcrossRounds returns a job's statistics, with the progress measured over all rounds of its iteration instead of
// only the current round. The remaining time is unknown if an `until` condition can end the iteration early.
func statsAcrossRounds(job placement.JobView) placement.JobStats {
	s := job.Stats
	step := pendingIterationStep(job)
	if s.WorkTotal == 0 || step == nil {
		return s
	}

	currentRoundShare := float64(s.WorkDone) / float64(s.WorkTotal)
	roundsDone := float64(job.CurrentIterationRound(step)-1) + currentRoundShare
	// Subtract 1, because the last step of the round has not run yet.
	s.WorkDone = max(roundsToPositions(roundsDone)-1, 0)
	s.WorkTotal = roundsToPositions(float64(step.GetMaxRounds()))

	s.TimeLeft = -1 // unknown
	if s.WorkDone > 0 && !step.GetUntil() {
		s.TimeLeft = s.ExtrapolateRunTime(float64(s.WorkTotal-s.WorkDone) / float64(s.WorkDone))
	}
	return s
}

func roundsToPositions(rounds float64) model.Position {
	return model.Position(rounds * positionsPerRound)
}

// pendingIterationStep returns the step that ends a job's current or next round, or nil.
func pendingIterationStep(job placement.JobView) *workpb.RepeatStep {
	for n := 1; n < len(job.Stages); n++ {
		if step := model.RepeatStep(job.StagePlan(n)); step != nil && !job.Stages[n].IsComplete() {
			return step
		}
	}
	return nil
}
