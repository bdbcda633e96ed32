package planner

import (
	"cmp"
	"context"
	"slices"
	"strconv"

	pb "github.com/millrace/millrace/api/millracev1"
)

// flow describes the output of the steps so far.
type flow struct {
	format pb.Format
	// columns of the records, where they are known.
	columns []*pb.Column
	// source means that no step has read the source yet.
	source bool
	// sorted means that the records are a function's keyed values.
	sorted bool
	// python means that a Python function returned them for records. Without columns,
	// they are bytes until a UniteStep converts them.
	python bool
}

// isText reports whether the flow is lines, CSV or JSON.
func (f flow) isText() bool {
	return f.format == pb.Format_FORMAT_LINES || f.format == pb.Format_FORMAT_CSV || f.format == pb.Format_FORMAT_JSON
}

// isProgramTable reports whether the flow is the CSV or JSON that a program wrote.
func (f flow) isProgramTable() bool {
	return !f.source && f.isText() && f.format != pb.Format_FORMAT_LINES
}

// builder makes stages of steps.
type builder struct {
	*planner
	stages []*pb.StagePlan
	// current is the stage that takes the next step; nil after one ended.
	current *pb.StagePlan
	// lone means that the current stage is one batch, and takes all further steps.
	lone bool
	// visible means that the user's code sees where batches begin and end.
	visible bool
	// whole means that the user's function gets each batch in one call.
	whole bool
	flow  flow
	// members are for the step that reads the source: see SqlStep.
	members []string
	// next is the user's stage after the one being added; nil at the end.
	next *pb.Stage
	name string
	followed
}

// build adds the steps of all the user's stages.
func (p *planner) build(ctx context.Context) (*builder, error) {
	b := &builder{planner: p, flow: flow{format: p.plan.GetFormat(), columns: p.plan.GetColumns(), source: true}}
	stages := b.spec.GetStages()
	for i, s := range stages {
		if b.name, b.next = cmp.Or(s.GetName(), strconv.Itoa(i+1)), nil; i+1 < len(stages) {
			b.next = stages[i+1]
		}
		if err := b.addStage(ctx, s); err != nil {
			return nil, err
		}
	}
	return b, nil
}

func (b *builder) addStage(ctx context.Context, s *pb.Stage) error {
	if s.GetExchange() == pb.Exchange_EXCHANGE_COLLECT {
		b.collect("one batch: all outputs of the previous stage are collected")
	}
	switch {
	case s.GetSql() != "":
		return b.addQuery(ctx, s)
	case s.GetCommand() != "":
		return b.addCommand(ctx, s)
	case s.GetPython() != "":
		return b.addPython(ctx, s)
	default:
		return b.addFunction(ctx, s)
	}
}

// open returns the stage that takes the next step.
func (b *builder) open() *pb.StagePlan {
	if b.current == nil {
		b.current = &pb.StagePlan{
			Input: pb.StageInput_STAGE_INPUT_SOURCE, Cut: b.cut(), InputFormat: b.flow.format,
		}
		if len(b.stages) > 0 {
			b.current.Input = pb.StageInput_STAGE_INPUT_COLLECT
			b.current.Cut = &pb.Cut{Rule: pb.CutRule_CUT_RULE_ONE}
			b.lone = true
		}
		b.stages = append(b.stages, b.current)
	}
	b.current.Name = b.name
	return b.current
}

// add appends a step to the current stage.
func (b *builder) add(step *pb.Step, requires string) *pb.StagePlan {
	stage := b.open()
	stage.Steps = append(stage.Steps, step)
	stage.Output = b.flow.kind()
	if requires != "" && !slices.Contains(stage.GetRequires(), requires) {
		stage.Requires = append(stage.Requires, requires)
	}
	return stage
}

// end ends the current stage: the next step reads all of its outputs at once.
func (b *builder) end() { b.current = nil }

// collect makes the further steps one batch. An unread source is then not cut; otherwise the outputs
// so far are collected.
func (b *builder) collect(reason string) {
	switch {
	case b.lone:
	case b.current == nil:
		b.open().Cut = &pb.Cut{Rule: pb.CutRule_CUT_RULE_ONE}
		b.current.Reason = reason
		b.lone = true
	default:
		b.end()
		b.open().Reason = reason
	}
}

// kind returns how the flow is stored between stages.
func (f flow) kind() pb.OutputKind {
	switch {
	case f.sorted:
		return pb.OutputKind_OUTPUT_KIND_SORTED
	case f.format == pb.Format_FORMAT_ARROW && !f.ununited():
		return pb.OutputKind_OUTPUT_KIND_ARROW
	default:
		return pb.OutputKind_OUTPUT_KIND_BYTES
	}
}

// explain adds a sentence to a stage's reason.
func explain(stage *pb.StagePlan, reason string) { stage.Reason = join(stage.GetReason(), reason) }

func join(a, b string) string {
	if a == "" || b == "" {
		return a + b
	}
	return a + "; " + b
}
