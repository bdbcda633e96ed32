package planner

import (
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The steps of one stage can each have their own rate and timeout. But the coordinator counts and retries whole
// batches, so a step with a different concurrency or different retries gets its own stage.

// stepLimits returns the steps' limits to plan with. If the job records the limits of an earlier plan, these take
// precedence over the spec's.
func (p *planner) stepLimits() jobspec.LimitsByStep {
	if planned := p.job.GetPlannedStepLimits(); len(planned) > 0 {
		return planned
	}
	return jobspec.NewLimitsByStep(p.spec)
}

// hasCompatibleLimits reports whether the steps of the current stage have the same concurrency and retries as the
// user's stage that is being added.
func (b *stageBuilder) hasCompatibleLimits() bool {
	all := b.stepLimits()
	own := all.ForStep(&workpb.Step{JobStage: b.jobStageNumber(b.node.stage)})
	return !slices.ContainsFunc(jobspec.UserCodeSteps(b.currentStage.GetSteps()), func(step *workpb.Step) bool {
		other := all.ForStep(step)
		return other.GetConcurrency() != own.GetConcurrency() || !jobspec.HaveSameRetryLimit(other, own)
	})
}

// splitStageOnLimitConflict begins a new stage if the next step's concurrency or retries differ from those of the
// current stage. But a new stage has different batch boundaries. So if the result depends on the boundaries, the steps
// stay together, and checkLimitsEnforceable deals with the conflict.
func (b *stageBuilder) splitStageOnLimitConflict() {
	switch {
	case b.hasCompatibleLimits(): // no conflict
	case b.spec.GetFollow() != nil, b.mustStayInSameBatch(): // the stage can't be split
	case b.isSingleBatchStage():
		b.currentStage.Name = b.inputNode.name
		b.endStage()
	case b.readsBatchesOnStdin(b.node.stage), b.readsBatchesOnStdin(b.nextUserStage): // a program sees the boundaries
	default:
		b.currentStage.Name = b.inputNode.name
		b.beginStage(b.newPartitionedStage(b.readOfLastStage()), b.lastOutput)
		b.hidesBatchBoundaries = true
	}
}

// readsBatchesOnStdin reports whether s is a program that reads the batches of the previous stage. The stage s may be
// nil.
func (b *stageBuilder) readsBatchesOnStdin(s *pb.Stage) bool {
	return s.GetCommand() != "" && jobspec.StageInvocationMode(b.spec, s) == jobspec.InvokePerBatch && jobspec.IsForwardExchange(s.GetExchange())
}

// checkLimitsEnforceable refuses a plan in which a step's limits can't be enforced.
func (p *planner) checkLimitsEnforceable(stages []*workpb.StagePlan) error {
	if conflict := p.stepLimits().FindConflict(stages); conflict != "" {
		return processor.Fatal("%s: set it for both, or before the first step. Steps work together "+
			"if a program reads their output on standard input, with --output-name or {out}, and in a stream", conflict)
	}
	if i := slices.IndexFunc(stages, p.stepLimits().HasMixedConcurrency); i >= 0 && p.deps.ClusterSlots > 0 {
		concurrency := p.stepLimits().CombinedForBatch(stages[i]).GetConcurrency()
		p.addNote(note.SharedConcurrency.New("stage", stages[i].GetName(), "most", fmt.Sprint(concurrency)))
	}
	return nil
}
