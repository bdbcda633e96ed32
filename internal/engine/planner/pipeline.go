package planner

import (
	"slices"

	"github.com/millrace/millrace/internal/contract/needs"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// linkPipelines lets each stage of Python functions run at the same time as the stage that produces its input. A
// pipeline has at most one stage with GPUs and one that declares its memory, because two such stages would keep
// unloading each other's models.
func (b *builder) linkPipelines() {
	hasGPUs := false
	hasMemory := false
	for i := 1; i < len(b.stages); i++ {
		producer := b.stages[i-1]
		consumer := b.stages[i]
		hasGPUs = hasGPUs || needs.Of(producer).GPUs > 0
		hasMemory = hasMemory || needs.Of(producer).MemoryBytes > 0
		competes := hasGPUs && needs.Of(consumer).GPUs > 0 || hasMemory && needs.Of(consumer).MemoryBytes > 0
		producer.Feeds = !competes && mayFeed(producer, consumer) && b.onlyNextReads(uint32(i))
		hasGPUs = hasGPUs && producer.Feeds
		hasMemory = hasMemory && producer.Feeds
	}
}

// mayFeed reports whether two stages can form a pipeline.
func mayFeed(producer, consumer *workpb.StagePlan) bool {
	if consumer.GetInput() != workpb.StageInput_STAGE_INPUT_RECORDS || producer.PrefixLimit != nil {
		return false
	}
	flows := func(s *workpb.StagePlan) bool { return callsPythonBySpeed(s) || runsRowByRow(s) }
	return flows(producer) && flows(consumer)
}

// callsPythonBySpeed reports whether a stage calls Python and no program, and its batch sizes follow the measured
// speed instead of being set by the user.
func callsPythonBySpeed(s *workpb.StagePlan) bool {
	if s.GetCalls() == nil || s.GetInvocations() != nil || !mayEndEarly(s) {
		return false
	}
	return s.GetCut().GetRule().IsLate() &&
		slices.ContainsFunc(s.GetSteps(), func(step *workpb.Step) bool { return step.GetPython() != nil })
}

// onlyNextReads reports whether the next stage is the only reader of the given stage's outputs, and reads nothing
// else. Stages are numbered from 1.
func (b *builder) onlyNextReads(stage uint32) bool {
	input := b.stages[stage].GetReads()[0]
	readsToo := func(s *workpb.StagePlan) bool {
		return slices.ContainsFunc(s.GetReads(), func(r *workpb.StageRead) bool {
			return r != input && slices.Contains(r.GetStages(), stage)
		})
	}
	return slices.Equal(input.GetStages(), []uint32{stage}) && !slices.ContainsFunc(b.stages, readsToo) && len(b.repeats()) == 0
}
