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
func withRounds(v placement.Job) placement.Stats {
	s := v.Stats
	step := nextRepeat(v)
	if s.Total == 0 || step == nil {
		return s
	}
	current := float64(s.Done) / float64(s.Total)
	// Subtract 1, because the last step of the round has not run yet.
	s.Done = max(positions(float64(v.Round(step)-1)+current)-1, 0)
	s.Total = positions(float64(step.GetMaxRounds()))
	s.Remaining = -1
	if s.Done > 0 && !step.GetUntil() {
		s.Remaining = s.TimeFor(float64(s.Total-s.Done) / float64(s.Done))
	}
	return s
}

func positions(rounds float64) model.Position { return model.Position(rounds * roundPositions) }

// nextRepeat returns the step that ends a job's current or next round, or nil.
func nextRepeat(v placement.Job) *workpb.RepeatStep {
	for n := 1; n < len(v.Stages); n++ {
		if step := model.RepeatOf(v.StagePlan(n)); step != nil && !v.Stages[n].Complete() {
			return step
		}
	}
	return nil
}
