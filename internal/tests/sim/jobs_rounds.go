package sim

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file generates and checks loops, in which a sequence of stages runs for several rounds. A RepeatStep names four
// stages: Before computes the initial state, First begins the body, After computes the next state, and Last ends the
// round. When another round begins, the output of After replaces that of Before, and the body starts again.

// drawRoundEndStage returns a random stage that ends each round of a loop. The parameter before is the number of the
// stage that computes the loop's initial state. The loop's body follows that stage, and the parameter length is
// the number of stages in the body.
func (w *world) drawRoundEndStage(before uint32, length int) *workpb.StagePlan {
	step := &workpb.RepeatStep{
		Before: before, First: before + 1, After: before + uint32(w.randInt(1, length)), Last: before + uint32(length) + 1,
		MaxRounds: uint32(w.randInt(1, 3)),
	}
	steps := []*workpb.Step{{Processor: &workpb.Step_Repeat{Repeat: step}}}
	return &workpb.StagePlan{Name: "repeat", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Replans: true, Steps: steps}
}

// tryStartNextRound updates the model at the end of a loop's round, and reports whether another round begins. If so, it
// drops the finished round's work from the model, so the checker reports a violation if an old output is used later.
func (ck *checker) tryStartNextRound(j *jobModel, f *facts.RangeDone) bool {
	step := model.RepeatStep(j.plan.Stages[f.Range.Stage-1])
	rounds := j.stages[step.Last-1].completedRounds + 1
	result := j.stages[step.After-1]
	if f.IsLast || rounds == step.MaxRounds {
		return false
	}
	ck.w.recordEvent("round")
	j.replaceStagesAfter(int(step.First-1), j.plan.Stages[step.First-1:])
	j.stages[step.Before-1] = result
	j.stages[step.Last-1].completedRounds = rounds
	return true
}

// isReadByNextRound reports whether another round of an iteration would need a stage's outputs.
func (j *jobModel) isReadByNextRound(stage int) bool {
	from := uint32(stage)
	reads := func(r *workpb.StageRead) bool { return slices.Contains(r.Stages, from) }
	for i, s := range j.plan.Stages {
		step := model.RepeatStep(s)
		if step == nil || j.stages[i].isComplete() {
			continue
		}

		// The next round needs the new state, and whatever its body reads from the stages before the loop.
		for n := step.First; n <= step.Last; n++ {
			if from == step.After || from < step.Before && slices.ContainsFunc(stageReads(j.plan, int(n)), reads) {
				return true
			}
		}
	}
	return false
}
