package planner

import (
	"context"
	"fmt"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/command"
	"github.com/millrace/millrace/worker/processor/function"
	"github.com/millrace/millrace/worker/processor/python"
	"github.com/millrace/millrace/worker/processor/sql"
	"github.com/millrace/millrace/worker/processor/sql/derive"
)

// addCommand adds a program to the current stage.
func (b *builder) addCommand(ctx context.Context, s *pb.Stage) (err error) {
	options := commandOptions(s.GetCommandOptions(), b.flow.format)
	want := options.GetInputFormat()
	asItIs := want == pb.Format_FORMAT_LINES || want == b.flow.format && want != pb.Format_FORMAT_ARROW
	switch {
	case !asItIs:
		err = b.table(ctx, nil)
	case b.flow.source && (len(b.plan.GetHeaders()) > 0 || b.spec.GetSource().GetCsv().GetSkip() > 0):
		err = b.rewritten(ctx)
	}
	if err != nil {
		return err
	}
	columns, err := b.declared(ctx, s)
	if err != nil {
		return err
	}
	argv, err := argvOf(s)
	if err != nil {
		return processor.Fatal("stage %s: %v", b.name, err)
	}
	b.open()
	b.visible = b.visible || !b.lone // else the source is cut for others
	b.flow = flow{format: options.GetOutputFormat(), columns: columns}
	step := &pb.CommandStep{Argv: argv, Options: options}
	program := command.Program(step)
	if b.deps.Uploads.HasPrograms() {
		program = command.Any // which may be one of them, or run them
	}
	b.add(&pb.Step{Processor: &pb.Step_Command{Command: step}}, "command:"+program)
	return nil
}

// argvOf returns the program and arguments of a stage's command.
func argvOf(s *pb.Stage) ([]string, error) {
	if s.GetCommandOptions().GetShell() {
		return []string{"/bin/sh", "-c", s.GetCommand()}, nil
	}
	return api.SplitCommand(s.GetCommand())
}

// rewritten makes CSV of CSV whose files differ, or have lines that are to be skipped:
// the values as they are written, and a header where there was one.
func (b *builder) rewritten(ctx context.Context) error {
	err := b.table(ctx, func(*pb.Column) string { return "VARCHAR" })
	if err == nil {
		b.flow = flow{format: pb.Format_FORMAT_CSV}
		b.add(encode(b.flow.format, b.plan.GetCsv().GetHeader()), "")
	}
	return err
}

// commandOptions are the options with every format set. A warm program speaks
// Arrow both ways.
func commandOptions(given *pb.CommandOptions, format pb.Format) *pb.CommandOptions {
	o := &pb.CommandOptions{
		InputFormat: given.GetInputFormat(), OutputFormat: given.GetOutputFormat(),
		OkExit: given.GetOkExit(), Shell: given.GetShell(), Warm: given.GetWarm(), Env: given.GetEnv(),
	}
	if o.GetWarm() {
		o.InputFormat, o.OutputFormat = pb.Format_FORMAT_ARROW, pb.Format_FORMAT_ARROW
	}
	if o.GetInputFormat() == pb.Format_FORMAT_UNSPECIFIED {
		o.InputFormat = format
		if format == pb.Format_FORMAT_PARQUET || format == pb.Format_FORMAT_ARROW {
			o.InputFormat = pb.Format_FORMAT_CSV
		}
	}
	if o.GetOutputFormat() == pb.Format_FORMAT_UNSPECIFIED {
		o.OutputFormat = pb.Format_FORMAT_LINES
	}
	return o
}

// addPython adds a Python function to the current stage.
func (b *builder) addPython(ctx context.Context, s *pb.Stage) error {
	step := &pb.PythonStep{Function: s.GetPython(), Options: s.GetPythonOptions()}
	if err := python.Check(step); err != nil {
		return processor.Fatal("stage %s: %v", b.name, err)
	}
	if err := b.table(ctx, nil); err != nil {
		return err
	}
	columns, err := b.declared(ctx, s)
	if err != nil {
		return err
	}
	b.open()
	b.flow = flow{format: pb.Format_FORMAT_ARROW, columns: columns, python: !s.GetPythonOptions().GetBatches()}
	step.Columns, b.whole = columns, b.whole || !b.flow.python && !b.lone
	if b.flow.ununited() && b.nextReadsJSON() {
		step.Json, b.flow.format = true, pb.Format_FORMAT_JSON
	}
	b.add(&pb.Step{Processor: &pb.Step_Python{Python: step}}, "command:"+command.Program(python.Command(step)))
	if !python.Converts(step.GetColumns()) {
		b.addSQL(&pb.SqlStep{Query: sql.Table, Columns: columns, Result: columns})
	}
	if b.flow.python && len(columns) > 0 && b.next != nil && b.nextReadsJSON() {
		b.flow.format = pb.Format_FORMAT_JSON
		b.add(encode(b.flow.format, false), "")
	}
	return nil
}

// nextReadsJSON reports whether the results of a Python function go on as JSON lines: to a
// program, to a Go function, or to the sink of a stream, which can't wait for all batches.
func (b *builder) nextReadsJSON() bool {
	if b.next.GetCommand() != "" {
		want := commandOptions(b.next.GetCommandOptions(), pb.Format_FORMAT_JSON).GetInputFormat()
		return want == pb.Format_FORMAT_JSON || want == pb.Format_FORMAT_LINES
	}
	return b.next.GetFunction() != "" || b.next == nil && b.spec.GetFollow() != nil && !b.lone
}

// ununited reports whether the flow is the undeclared results of a Python function.
func (f flow) ununited() bool {
	return f.python && f.format == pb.Format_FORMAT_ARROW && len(f.columns) == 0
}

// unite gives undeclared results of a Python function one schema in each batch of the current stage.
func (b *builder) unite() {
	if b.flow.ununited() {
		b.flow.python = false
		b.add(&pb.Step{Processor: &pb.Step_Unite{Unite: &pb.UniteStep{}}}, "")
	}
}

// declared are the columns that a stage declares, as in CREATE TABLE; none when it
// declares none.
func (b *builder) declared(ctx context.Context, s *pb.Stage) ([]*pb.Column, error) {
	return b.declaring(ctx, "stage "+b.name+": its columns", s.GetColumns())
}

// declaring are the columns of a text as in CREATE TABLE; none when it is empty.
func (p *planner) declaring(ctx context.Context, what, text string) ([]*pb.Column, error) {
	if text == "" {
		return nil, nil
	}
	engine, err := p.engine(ctx)
	if err != nil {
		return nil, err
	}
	found, err := derive.Derive(ctx, engine, "SELECT unnest(CAST(NULL AS STRUCT("+text+"))) FROM input", derive.Table{Columns: format.LineColumns()})
	if err != nil {
		return nil, processor.Fatal("%s should be like \"id BIGINT, seen TIMESTAMP\", with SQL keywords in double quotes: %v", what, err)
	}
	return found.ResultColumns, nil
}

// function finds a function of the worker's binary.
func (p *planner) function(name string) (function.Info, error) {
	var known []string
	if p.deps.Functions != nil {
		if info, ok := p.deps.Functions.Lookup(name); ok {
			return info, nil
		}
		known = p.deps.Functions.Names()
	}
	if len(known) == 0 {
		return function.Info{}, processor.Fatal("there is no function %q: this binary has no functions of its own, run the job with the one that has it", name)
	}
	return function.Info{}, processor.Fatal("there is no function %q: this binary has %s", name, strings.Join(known, ", "))
}

// addFunction adds a function, and where it emits values under keys a stage
// that merges them.
func (b *builder) addFunction(ctx context.Context, s *pb.Stage) error {
	info, err := b.function(s.GetFunction())
	if err != nil {
		return err
	}
	if info.Record != nil && b.flow.format != pb.Format_FORMAT_JSON || b.flow.source && !b.plainText() {
		if err := b.table(ctx, info.Wants); err != nil {
			return err
		}
	}
	result := flow{format: pb.Format_FORMAT_LINES}
	if len(info.Columns) > 0 {
		result = flow{format: pb.Format_FORMAT_ARROW, columns: info.Columns}
	}
	b.open()
	b.whole = b.whole || info.Batches && !b.lone
	if !info.Keyed {
		b.flow = result
		b.addPhase(s, pb.FunctionPhase_FUNCTION_PHASE_MAP)
		return nil
	}
	b.flow = flow{format: pb.Format_FORMAT_ARROW, sorted: true}
	mapping := b.addPhase(s, pb.FunctionPhase_FUNCTION_PHASE_MAP)
	reason := ""
	if !b.lone {
		explain(mapping, fmt.Sprintf("the values that %s emits are sorted and combined in each batch, and merged once", s.GetFunction()))
		mapping.Combine = phase(s, pb.FunctionPhase_FUNCTION_PHASE_COMBINE)
		b.end()
		reason = "one batch: the sorted outputs are merged"
		b.open()
	}
	b.flow = result
	explain(b.addPhase(s, pb.FunctionPhase_FUNCTION_PHASE_REDUCE), reason)
	return nil
}

// plainText says that the source's text is records that may be read as they are
// written, one after the other.
func (b *builder) plainText() bool {
	return !b.plan.GetDocuments() && len(b.plan.GetHeaders()) == 0
}

func phase(s *pb.Stage, p pb.FunctionPhase) *pb.Step {
	return &pb.Step{Processor: &pb.Step_Function{Function: &pb.FunctionStep{Name: s.GetFunction(), Phase: p}}}
}

func (b *builder) addPhase(s *pb.Stage, p pb.FunctionPhase) *pb.StagePlan {
	return b.add(phase(s, p), "function:"+s.GetFunction())
}
