package planner

import (
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// markPipelinedStages lets each stage of Python functions run at the same time as the stage that produces its input. A
// pipeline has at most one stage with GPUs and one that declares its memory, because two such stages would keep
// unloading each other's models.
func (b *stageBuilder) markPipelinedStages() {
	// These describe the pipeline that ends with the producer.
	hasGPUs := false
	hasMemory := false
	for i := 1; i < len(b.stages); i++ {
		producer := b.stages[i-1]
		consumer := b.stages[i]
		producerNeeds, consumerNeeds := b.plannedTotals(producer), b.plannedTotals(consumer)
		hasGPUs = hasGPUs || producerNeeds.GPUs > 0
		hasMemory = hasMemory || producerNeeds.MemoryBytes > 0
		competes := hasGPUs && consumerNeeds.GPUs > 0 || hasMemory && consumerNeeds.MemoryBytes > 0
		producer.Feeds = !competes && canPipelineStages(producer, consumer) && b.feedsOnlyNextStage(uint32(i))
		hasGPUs = hasGPUs && producer.Feeds
		hasMemory = hasMemory && producer.Feeds
	}
}

// canPipelineStages reports whether two stages can form a pipeline.
func canPipelineStages(producer, consumer *workpb.StagePlan) bool {
	if consumer.GetInput() != workpb.StageInput_STAGE_INPUT_RECORDS || producer.PrefixLimit != nil {
		return false
	}
	canOverlap := func(s *workpb.StagePlan) bool { return isAdaptivePythonStage(s) || startsWithRowWiseQuery(s) }
	return canOverlap(producer) && canOverlap(consumer)
}

// isAdaptivePythonStage reports whether a stage calls Python and no program, and its batch sizes follow the measured
// speed instead of being set by the user.
func isAdaptivePythonStage(s *workpb.StagePlan) bool {
	if s.GetCalls() == nil || s.GetInvocations() != nil || !canStopEarly(s) {
		return false
	}
	return s.GetCut().GetRule().IsLate() &&
		slices.ContainsFunc(s.GetSteps(), func(step *workpb.Step) bool { return step.GetPython() != nil })
}

// feedsOnlyNextStage reports whether the next stage is the only reader of the given stage's outputs, and reads nothing
// else. Stages are numbered from 1.
func (b *stageBuilder) feedsOnlyNextStage(stage uint32) bool {
	input := b.stages[stage].GetReads()[0]
	readsToo := func(s *workpb.StagePlan) bool {
		return slices.ContainsFunc(s.GetReads(), func(r *workpb.StageRead) bool {
			return r != input && slices.Contains(r.GetStages(), stage)
		})
	}
	return slices.Equal(input.GetStages(), []uint32{stage}) && !slices.ContainsFunc(b.stages, readsToo) && len(b.repeatSteps()) == 0
}
