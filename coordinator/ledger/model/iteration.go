package model

import (
	"errors"
	"slices"

	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An iteration is a loop over the stages from First to Last of a workpb.RepeatStep, and each pass is a round. A round
// reads its input from the stage Before, and leaves its result in the stage After. Stages are numbered from 1.

// RepeatStep returns a stage's repeat step, which ends a round of an iteration. It returns nil if the stage has
// none.
func RepeatStep(s *workpb.StagePlan) *workpb.RepeatStep {
	if steps := s.GetSteps(); len(steps) > 0 {
		return steps[len(steps)-1].GetRepeat()
	}
	return nil
}

// EnclosingIteration returns the repeat step of the iteration that a stage belongs to, or nil. A stage belongs to an
// iteration if each round replaces the stage's outputs.
func EnclosingIteration(p *workpb.Plan, stage int) *workpb.RepeatStep {
	for _, s := range p.GetStages() {
		if r := RepeatStep(s); r != nil && (stage == int(r.Before) || inRange(int64(stage), int64(r.First), int64(r.Last))) {
			return r
		}
	}
	return nil
}

// validateIteration validates the iteration whose last stage is stage n. It returns nil if stage n ends no iteration.
func validateIteration(p *workpb.Plan, n int, s *workpb.StagePlan) error {
	r := RepeatStep(s)
	if r == nil {
		return nil
	}

	first := int64(r.First)
	last := int64(r.Last)
	inOrder := inRange(int64(r.Before), 1, first-1) && inRange(int64(r.After), first, last-1)
	switch {
	case !inOrder || last != int64(n):
		return errors.New("ends a round whose stages are out of order")
	case !s.Replans || slices.ContainsFunc(p.Stages[r.Before-1:n-1], (*workpb.StagePlan).GetReplans):
		return errors.New("ends a round: it must replan, and no other stage of the round may")
	case PositionsIdentifyRecords(p.Stages[r.Before-1]):
		return errors.New("ends a round: the first state must be made of outputs")
	case !inRange(int64(r.MaxRounds), 1, jobspec.MaxRepeatRounds):
		return errors.New("ends a round, and allows none or too many")
	}
	return nil
}
