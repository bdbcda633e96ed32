package planner

import (
	"slices"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Stages refer to each other by number, starting at 1. This file follows those references, and rewrites them when an
// optimization removes or moves stages.

// stageReads returns the inputs of stage n. Stages are numbered from 1. If the stage names no input, it reads all
// outputs of the previous stage.
func (b *stageBuilder) stageReads(n uint32) []*workpb.StageRead {
	if stage := b.stages[n-1]; len(stage.GetReads()) > 0 || stage.GetInput() != workpb.StageInput_STAGE_INPUT_COLLECT {
		return stage.GetReads()
	}
	return []*workpb.StageRead{{Stages: []uint32{n - 1}, Mode: workpb.ReadMode_READ_MODE_ALL}}
}

// upstreamStages returns the stages that a stage reads.
func (b *stageBuilder) upstreamStages(n uint32) (producers []uint32) {
	for _, read := range b.stageReads(n) {
		producers = append(producers, read.GetStages()...)
	}
	return producers
}

// downstreamStages returns the numbers of the stages that read the given stage, in ascending order.
func (b *stageBuilder) downstreamStages(from uint32) (readers []uint32) {
	for n := from + 1; int(n) <= len(b.stages); n++ {
		if slices.Contains(b.upstreamStages(n), from) {
			readers = append(readers, n)
		}
	}
	return readers
}

// reorderStages puts the stages into a new order, which may omit stages without readers. It updates the stage numbers
// inside the stages, except for RepeatStep.First, which hoistLoopInvariantStages sets. It discards
// b.storedTablesByName, whose numbers would be stale, so stored tables can't be read afterwards.
func (b *stageBuilder) reorderStages(stages []*workpb.StagePlan) {
	moved := func(n uint32) uint32 { return uint32(slices.Index(stages, b.stages[n-1]) + 1) }
	for i, stage := range b.stages {
		n := uint32(i + 1)
		// A stage that no longer follows its predecessor must name that input explicitly.
		if n > 1 && moved(n-1)+1 != moved(n) {
			stage.Reads = b.stageReads(n)
		}
		for _, read := range stage.GetReads() {
			// Copy the list before changing it, because several reads may share it.
			read.Stages = slices.Clone(read.GetStages())
			for k, from := range read.GetStages() {
				read.Stages[k] = moved(from)
			}
		}
		for _, step := range stage.GetSteps() {
			if r := step.GetRepeat(); r != nil {
				r.Before = moved(r.GetBefore())
				r.After = moved(r.GetAfter())
				r.Last = moved(n)
			} else if r := step.GetReplan(); r != nil {
				r.Stage = moved(n)
			}
		}
	}

	b.stages = stages
	b.storedTablesByName = nil
}
