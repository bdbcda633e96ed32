package planner

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The size of a subquery's result is unknown until the subquery has run. A plan assumes that the result is small,
// and has a stage that measures it. If the result is large, that stage plans the whole job again with the measured
// size. Planning is deterministic, so the stages that have already run stay the same.

// addReplanStage adds a stage that measures the size of the given outputs, and plans the job again if they are large.
func (b *stageBuilder) addReplanStage(read *workpb.StageRead) {
	measured := make([]int64, b.replanStageCount())
	copy(measured, b.measuredResultBytes)
	b.beginStage(&workpb.StagePlan{
		Input:   workpb.StageInput_STAGE_INPUT_COLLECT,
		Cut:     &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE},
		Reads:   []*workpb.StageRead{read},
		Replans: true,
		Reason:  protocol.SingleBatchReasonPrefix + "if this result is large, the later stages are planned again",
	}, b.lastOutput)
	step := &workpb.ReplanStep{
		Stage:      uint32(len(b.stages)),
		Measured:   measured,
		FleetSlots: uint32(b.deps.ClusterSlots),
		SlotBytes:  b.deps.SlotMemoryBytes,
	}
	stage := b.addStep(&workpb.Step{Processor: &workpb.Step_Replan{Replan: step}}, "sql", b.lastOutput)
	stage.Output = workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED
}

// replanStageCount counts the stages that addReplanStage has added so far.
func (b *stageBuilder) replanStageCount() (n int) {
	for _, stage := range b.stages {
		if steps := stage.GetSteps(); len(steps) > 0 && steps[0].GetReplan() != nil {
			n++
		}
	}
	return n
}

// fingerprintReplanSteps stores the job's time and a hash of its input files in each ReplanStep of a finished plan. If
// the files change, a later plan then has different ReplanSteps, and so is rejected.
func (p *planner) fingerprintReplanSteps() {
	var sum []byte
	for _, stage := range p.plan.GetStages() {
		step := stage.GetSteps()[0].GetReplan()
		if step == nil {
			continue
		}
		if sum == nil {
			hash := sha256.New()
			for _, f := range p.plan.GetFragments() {
				fmt.Fprintln(hash, f.GetSizeBytes(), f.GetModifiedUnixNanos(), f.GetPath()+f.GetVersion())
			}
			sum = hash.Sum(nil)
		}
		step.Files = sum
		step.NowUnixMicros = p.queryTimeMicros
	}
}

// ReplanProcessor is the processor of a ReplanStep.
type ReplanProcessor struct {
	Step *workpb.ReplanStep
	// Job has the plan with all of its stages.
	Job *workpb.JobContext
	// NewDeps returns the planner's dependencies. Run closes their Uploads.
	NewDeps func(context.Context) Deps
}

// Run plans the job again if the measured outputs are large. It keeps the old plan, which is still correct, if
// planning fails or if the new plan changes a stage that has already run.
func (r ReplanProcessor) Run(ctx context.Context, a *processor.Attempt, _ processor.Input, _ processor.Output) error {
	if len(a.UpstreamInputs) != 1 {
		return processor.ForgedPlanError("it measures %d tables", len(a.UpstreamInputs))
	}

	deps := r.NewDeps(ctx)
	defer deps.Uploads.Close()
	deps.ClusterSlots = int(r.Step.GetFleetSlots())
	deps.SlotMemoryBytes = r.Step.GetSlotBytes()
	p := newPlanner(r.Job, deps)
	finishedStageCount := int(r.Step.GetStage())
	old := r.Job.GetPlan()
	p.queryTimeMicros = r.Step.GetNowUnixMicros()
	p.isPlanOnly = true
	p.measuredResultBytes = append(slices.Clone(r.Step.GetMeasured()), a.UpstreamInputs[0].TotalBytes)
	if a.UpstreamInputs[0].TotalBytes <= p.shuffleThresholdBytes() {
		return nil
	}

	plan, err := p.planWithRetries(ctx)
	hasLaterStages := finishedStageCount < min(len(plan.GetStages()), len(old.GetStages()))
	if err != nil || !hasLaterStages || !sameColumns(plan.GetColumns(), old.GetColumns()) {
		return context.Cause(ctx) // nil unless the attempt was canceled
	}
	// The files in the output folder have changed since the first plan, so keep that plan.
	if !proto.Equal(plan.GetFileEncoding(), old.GetFileEncoding()) {
		return nil
	}
	sameChanges := slices.Equal(plan.GetBookmark().GetChangeStages(), old.GetBookmark().GetChangeStages())
	// Keep the old plan, because the coordinator knows the stages that change the bookmark by their old numbers.
	if !sameChanges {
		return nil
	}
	// The version is compared too, so a job from before an upgrade keeps its plan instead of mixing two versions.
	for _, stage := range plan.GetStages() {
		stage.Requires = append(stage.Requires, protocol.PlanVersionRequirement())
	}
	sameStage := func(a, b *workpb.StagePlan) bool { return proto.Equal(a, b) }
	if !slices.EqualFunc(plan.Stages[:finishedStageCount], old.Stages[:finishedStageCount], sameStage) {
		return nil
	}

	a.ReplaceLaterStages(plan.Stages[finishedStageCount:])
	for _, n := range plan.GetNotes() {
		if a.EmitNote != nil && note.LargeBroadcast.Is(n) {
			a.EmitNote(n)
		}
	}
	return nil
}

// Close does nothing.
func (ReplanProcessor) Close() error { return nil }

func sameColumns(a, b []*workpb.Column) bool {
	return slices.EqualFunc(a, b, func(a, b *workpb.Column) bool { return a.GetName() == b.GetName() && a.GetType() == b.GetType() })
}
