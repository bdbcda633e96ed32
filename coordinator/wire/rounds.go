package wire

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// roundPositions is how many positions each round contributes to a job's progress.
const roundPositions = 1000

// withRounds returns a job's statistics, with the progress measured over all rounds of its iteration instead of
// only the current round. The remaining time is unknown if an `until` condition can end the iteration early.
func withRounds(v placement.JobView) placement.JobStats {
	s := v.Stats
	step := nextRepeat(v)
	if s.WorkTotal == 0 || step == nil {
		return s
	}
	current := float64(s.WorkDone) / float64(s.WorkTotal)
	// Subtract 1, because the last step of the round has not run yet.
	s.WorkDone = max(positions(float64(v.CurrentRound(step)-1)+current)-1, 0)
	s.WorkTotal = positions(float64(step.GetMaxRounds()))
	s.TimeLeft = -1
	if s.WorkDone > 0 && !step.GetUntil() {
		s.TimeLeft = s.EstimateTimeForWork(float64(s.WorkTotal-s.WorkDone) / float64(s.WorkDone))
	}
	return s
}

func positions(rounds float64) model.Position { return model.Position(rounds * roundPositions) }

// nextRepeat returns the step that ends a job's current or next round, or nil.
func nextRepeat(v placement.JobView) *workpb.RepeatStep {
	for n := 1; n < len(v.Stages); n++ {
		if step := model.RepeatStep(v.StagePlan(n)); step != nil && !v.Stages[n].IsComplete() {
			return step
		}
	}
	return nil
}
