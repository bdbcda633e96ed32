package planner

import (
	"context"
	"slices"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/sqlname"
)

// addRepeat keeps the flow as the first state, and adds the first round. Its RepeatStep adds the others
// while the job runs.
func (b *builder) addRepeat(ctx context.Context, n *node) error {
	if err := b.keep(ctx, n); err != nil {
		return err
	}
	before, result := uint32(len(b.stages)), lastOf(n.round)
	if err := b.addNodes(ctx, n.round, asTable); err != nil {
		return err
	}
	if err := b.keep(ctx, result); err != nil {
		return err
	}
	if first, next := declaration(n.columns), declaration(result.columns); !sqlname.Equal(first, next) {
		return processor.Fatal("stage %s: the state begins as (%s), but a round returns (%s): give both the same columns in the same order, "+
			"and CAST them to the same types", n.name, first, next)
	}
	step := &pb.RepeatStep{
		First: before + 1, Before: before, After: uint32(len(b.stages)),
		Round: 1, MaxRounds: n.stage.GetRepeat().GetMaxRounds(), Until: n.until != nil,
	}
	if err := b.addUntil(ctx, n, step.GetAfter()); err != nil {
		return err
	}
	b.name = n.name
	stage := b.add(&pb.Step{Processor: &pb.Step_Repeat{Repeat: step}}, "", flow{})
	stage.Replans, stage.Output, step.Last = true, pb.OutputKind_OUTPUT_KIND_UNSPECIFIED, uint32(len(b.stages))
	explain(stage, "the round ends here, and up to "+plural(int64(step.GetMaxRounds()), "round")+" run")
	b.holdForNextRound(step)
	b.end()
	b.last, n.output = n, result.output
	b.stored[sqlname.Fold(n.storedName())] = stored{[]uint32{step.GetAfter()}, n.bytes}
	return nil
}

// addUntil opens the stage of one batch that decides whether the rounds go on.
func (b *builder) addUntil(ctx context.Context, n *node, after uint32) error {
	if n.until == nil {
		b.begin(&pb.StagePlan{
			Input: pb.StageInput_STAGE_INPUT_COLLECT, Cut: &pb.Cut{Rule: pb.CutRule_CUT_RULE_ONE},
			Reads: []*pb.Read{{Stages: []uint32{after}, Mode: pb.ReadMode_READ_MODE_ALL}},
		}, records(n.columns))
		return nil
	}
	if err := b.addNode(ctx, n.until, nil); err != nil {
		return err
	}
	if columns := b.flow.columns; len(columns) != 1 || columns[0].GetType() != "BOOLEAN" {
		return processor.Fatal("stage %s: `until` must return one BOOLEAN, as in SELECT max(change) < 0.001 FROM input, but it returns (%s)", n.name, declaration(columns))
	}
	if b.current.GetInput() != pb.StageInput_STAGE_INPUT_COLLECT {
		b.end()
	}
	return nil
}

// holdForNextRound lets the current stage read all outputs that the next round needs. The coordinator
// deletes outputs that no remaining stage reads, such as the previous state.
func (b *builder) holdForNextRound(step *pb.RepeatStep) {
	if first := b.stages[step.GetFirst()-1]; first.GetInput() == pb.StageInput_STAGE_INPUT_COLLECT && len(first.GetReads()) == 0 {
		// In later rounds, the state is not the previous stage.
		first.Reads = []*pb.Read{{Stages: []uint32{step.GetBefore()}, Mode: pb.ReadMode_READ_MODE_ALL}}
	}
	needed := []uint32{step.GetAfter()}
	for _, stage := range b.stages[step.GetFirst()-1:] {
		for _, read := range stage.GetReads() {
			for _, from := range read.GetStages() {
				if from < step.GetBefore() && !slices.Contains(needed, from) {
					needed = append(needed, from)
				}
			}
		}
	}
	const name = "__next round"
	b.stored[name] = stored{stages: needed}
	b.broadcast(name)
}

// declaration returns columns as a user would declare them.
func declaration(columns []*pb.Column) string {
	list := make([]string, len(columns))
	for i, c := range columns {
		list[i] = api.SQLName(c.GetName()) + " " + c.GetType()
	}
	return strings.Join(list, ", ")
}

// checkRounds checks that a plan has room for all rounds of its iterations.
func checkRounds(stages []*pb.StagePlan) error {
	room := api.MaxPlanStages - len(stages)
	for _, stage := range stages {
		step := lastOf(stage.GetSteps()).GetRepeat()
		if step == nil {
			continue
		}
		length := int(step.GetLast() - step.GetFirst() + 1)
		if most := room/length + 1; int(step.GetMaxRounds()) > most {
			return processor.Fatal("stage %s: each round takes %d of the %d stages that a plan can have: set max_rounds to at most %d",
				stage.GetName(), length, api.MaxPlanStages, most)
		}
		room -= length * int(step.GetMaxRounds()-1)
	}
	return nil
}

// verifyRepeat checks that the job has an iteration like a step's. The step checks its stage numbers.
func verifyRepeat(step *pb.RepeatStep, spec *pb.JobSpec) error {
	for _, s := range spec.GetStages() {
		r := s.GetRepeat()
		if r != nil && r.GetMaxRounds() == step.GetMaxRounds() && (r.GetUntil() != "") == step.GetUntil() {
			return nil
		}
	}
	return Forged("it repeats stages in a way that the job does not")
}
