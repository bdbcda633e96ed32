package planner

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A `repeat` stage is a loop over a table, called its state. The plan contains the stages of one round only once, and a
// workpb.RepeatStep identifies them by number:
//
//	Before        writes the initial state
//	First..After  compute the next state from the previous one
//	..Last        evaluate `until`, and decide whether another round runs (see RepeatProcessor)

// addLoop adds an iteration. It stores the current output as the first state, and adds the stages of one round.
// The coordinator runs these stages again for each round.
func (b *stageBuilder) addLoop(ctx context.Context, n *jobNode) error {
	if err := b.materializeInitialLoopState(ctx, n); err != nil {
		return err
	}
	n.doubtfulColumns = b.doubtfulColumnsOf(b.inputNode)

	before := uint32(len(b.stages))
	result := lastOf(n.loopBody)
	if err := b.addNodes(ctx, n.loopBody, storedTableReader); err != nil {
		return err
	}
	if err := b.materializeNode(ctx, result); err != nil {
		return err
	}
	first, next := format.DeclareColumns(n.storedColumns), format.DeclareColumns(result.storedColumns)
	if !sqlname.Equal(first, next) {
		return processor.Fatal("stage %s: the state begins as (%s), but a round returns (%s): give both the same columns in the same order, "+
			"and CAST them to the same types", n.name, first, next)
	}
	if err := b.checkLoopKeepsDoubts(n, result); err != nil {
		return err
	}

	step := &workpb.RepeatStep{
		First: before + 1, Before: before, After: uint32(len(b.stages)),
		MaxRounds: n.stage.GetRepeat().GetMaxRounds(), Until: n.loopCondition != nil,
	}
	if err := b.addLoopCondition(ctx, n, step.GetAfter()); err != nil {
		return err
	}
	b.stageName = n.name
	stage := b.addStep(&workpb.Step{Processor: &workpb.Step_Repeat{Repeat: step}}, "", stepOutput{})
	stage.Replans = true
	stage.Output = workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED
	step.Last = uint32(len(b.stages))
	appendStageReason(stage, "the round ends here, and up to "+note.FormatCount(int64(step.GetMaxRounds()), "round")+" run")
	b.endStage()

	// Later stages read the loop's node, whose output is the last round's state.
	b.node = n
	n.nodeOutput = result.nodeOutput
	if result.coverage == coversAllInput || n.loopCondition != nil && n.loopCondition.coverage == coversAllInput {
		n.coverage = coversAllInput
	}
	b.storedTablesByName[sqlname.FoldCase(n.storedTableName())] = storedTable{[]uint32{step.GetAfter()}, n.estimatedBytes}
	return nil
}

// addLoopCondition begins the single-batch stage that decides whether the iteration runs another round.
func (b *stageBuilder) addLoopCondition(ctx context.Context, n *jobNode, after uint32) error {
	if n.loopCondition == nil {
		b.beginStage(newCollectStage(after), arrowOutput(n.storedColumns))
		return nil
	}
	if err := b.addNode(ctx, n.loopCondition, nil); err != nil {
		return err
	}
	if columns := b.lastOutput.columns; len(columns) != 1 || columns[0].GetType() != "BOOLEAN" {
		return processor.Fatal("stage %s: `until` must return one BOOLEAN, as in SELECT max(change) < 0.001 FROM input, but it returns (%s)", n.name, format.DeclareColumns(columns))
	}
	if b.currentStage.GetInput() != workpb.StageInput_STAGE_INPUT_COLLECT {
		b.endStage()
	}
	return nil
}

// materializeInitialLoopState stores the current output as the iteration's first state. Each round will replace the
// outputs of the stage that stores the state. That isn't possible for a stage whose positions identify input records,
// so materializeInitialLoopState adds a copying stage after such a stage.
func (b *stageBuilder) materializeInitialLoopState(ctx context.Context, n *jobNode) error {
	if err := b.materializeNode(ctx, n); err != nil {
		return err
	}
	if in := lastOf(b.stages).GetInput(); in == workpb.StageInput_STAGE_INPUT_COLLECT || in == workpb.StageInput_STAGE_INPUT_PARTITIONS {
		return nil
	}

	if err := b.beginBranch(ctx, n, storedTableReader); err != nil {
		return err
	}
	if err := b.addIdentityQuery(true); err != nil {
		return err
	}
	appendStageReason(b.currentStage, "the first state")
	b.endStage()
	b.storedTablesByName[sqlname.FoldCase(n.storedTableName())] = storedTable{[]uint32{uint32(len(b.stages))}, n.estimatedBytes}
	return nil
}

// repeatSteps returns the steps that end the plan's iterations.
func (b *stageBuilder) repeatSteps() (steps []*workpb.RepeatStep) {
	for _, stage := range b.stages {
		for _, step := range stage.GetSteps() {
			if step.GetRepeat() != nil {
				steps = append(steps, step.GetRepeat())
			}
		}
	}
	return steps
}

// hoistLoopInvariantStages finds the stages of a round that would give the same records in every round, and moves them
// in front of the iteration. A table that never changes then goes through its exchange only once.
func (b *stageBuilder) hoistLoopInvariantStages(step *workpb.RepeatStep) {
	changes := map[uint32]bool{step.GetBefore(): true}
	var once, round []*workpb.StagePlan
	for n := step.GetBefore() + 1; n <= step.GetLast(); n++ {
		stage := b.stages[n-1]
		readsChanges := slices.ContainsFunc(b.upstreamStages(n), func(from uint32) bool { return changes[from] })
		if readsChanges || n == step.GetAfter() || slices.ContainsFunc(stage.GetSteps(), b.mayBeNondeterministic) {
			changes[n] = true
			round = append(round, stage)
		} else {
			appendStageReason(stage, "it runs once, because no round changes its input")
			once = append(once, stage)
		}
	}
	b.reorderStages(slices.Concat(b.stages[:step.GetBefore()], once, round, b.stages[step.GetLast():]))
	step.First = step.GetBefore() + uint32(len(once)) + 1
}

// mayBeNondeterministic reports whether a step may produce different records from the same input, or have side effects.
func (b *stageBuilder) mayBeNondeterministic(step *workpb.Step) bool {
	return step.GetRead() == nil && (step.GetSql() == nil || slices.Contains(b.volatileQueries, step.GetSql()))
}

// verifyRepeatStep checks that the job has an iteration that matches a step. The coordinator checks the step's stage
// numbers.
func verifyRepeatStep(step *workpb.RepeatStep, spec *pb.JobSpec) error {
	for _, s := range spec.GetStages() {
		r := s.GetRepeat()
		if r != nil && r.GetMaxRounds() == step.GetMaxRounds() && (r.GetUntil() != "") == step.GetUntil() {
			return nil
		}
	}
	return processor.ForgedPlanError("it repeats stages in a way that the job does not")
}
