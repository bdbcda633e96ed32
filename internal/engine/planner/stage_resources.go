package planner

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// plannedNeeds returns the resources by which one of the user's stages is assigned to a stage of the plan. If a retry
// has changed them, these are the resources of the first plan, because the finished batches depend on its stages.
func (b *stageBuilder) plannedNeeds(s *pb.Stage) *workpb.Needs {
	step := &workpb.Step{JobStage: b.jobStageNumber(s), Needs: resources.FromStageSpec(s)}
	return jobspec.NeedsByStep(b.job.GetPlannedStepNeeds()).ForStep(step)
}

// plannedTotals is like plannedNeeds, for all steps in a stage of the plan.
func (b *stageBuilder) plannedTotals(stage *workpb.StagePlan) resources.Totals {
	return resources.TotalsForStage(jobspec.NeedsByStep(b.job.GetPlannedStepNeeds()).ApplyToStage(stage))
}

// hasCompatibleResources reports whether the user's stage that is being added can join the current stage, given the
// GPUs and labels that it needs.
func (b *stageBuilder) hasCompatibleResources() bool {
	own := b.plannedNeeds(b.node.stage)
	// A step with special needs can't join a stage whose leases share slots, because most of them have no slot of
	// their own.
	if own != nil && b.currentStage.GetCalls().GetShared() && !b.isSingleBatchStage() {
		return false
	}
	return resources.TotalsForStage(b.currentStage).CanColocateStep(own)
}

// splitStageIfIncompatible begins a new stage if the next step's limits, GPUs or labels don't fit the current stage.
func (b *stageBuilder) splitStageIfIncompatible() error {
	b.splitStageOnLimitConflict()
	switch {
	case b.hasCompatibleResources(): // the step can join the current stage
	case b.spec.GetFollow() != nil || b.mustStayInSameBatch():
		return processor.Fatal("stage %s: in a stream, and with --output-name or {out}, all stages run on one worker: "+
			"give them the same labels, and shares of one GPU that add up to at most 1", b.stageName)
	case b.isSingleBatchStage():
		b.currentStage.Name = b.inputNode.name
		b.endStage()
	default:
		b.currentStage.Name = b.inputNode.name
		b.beginStage(b.newPartitionedStage(b.readOfLastStage()), b.lastOutput)
	}
	return nil
}
