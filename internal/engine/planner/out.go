package planner

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A file that a program writes to {out} never goes into the store. Either it becomes the output file for the
// program's input item, or the next step reads it on the same worker, in a batch with just that item. Only the
// file's text or records can reach another stage.

// keepsItems reports whether the next step must run in the batches of the current stage. That is the case if each
// batch has a named output file, or leaves files on its worker's disk.
func (b *builder) keepsItems() bool { return b.hasOutputNames || b.flow.made != nil }

// itemsOf describes the items (records or files) for which a program runs if it is the next step. It returns false
// if the items won't be known until the program runs.
func (b *builder) itemsOf(s *pb.Stage) (_ placeholder.Items, known bool) {
	switch {
	case b.flow.made != nil:
		return b.flow.made.Items, b.flow.made.known
	case jobspec.InvocationsOf(b.spec, s) != jobspec.InvocationsPerRecord, b.flow.source && b.plan.GetFormat() == pb.Format_FORMAT_FILES:
		return placeholder.Items{Files: true}, true
	case b.flow.source && b.plan.GetFormat() == pb.Format_FORMAT_LINES && !b.knowsByValue():
		return placeholder.Items{Names: placeholder.Names{"line"}}, true
	case b.flow.source:
		return placeholder.Items{Names: format.NamesOf(b.plan.GetColumns())}, len(b.plan.GetColumns()) > 0
	}
	return placeholder.Items{Names: format.NamesOf(b.flow.columns)}, len(b.flow.columns) > 0
}

// madeFiles describes files that stay on the worker's disk for the next step.
type madeFiles struct {
	placeholder.Items
	known bool // whether the items are known before the program runs; see itemsOf
}

// useOf returns what happens to the file that a stage's program writes to {out}. The argument out may be nil.
func (b *builder) useOf(out *placeholder.Out) workpb.OutUse {
	switch next := b.next; {
	case out == nil:
		return workpb.OutUse_OUT_USE_UNSPECIFIED
	case next == nil && b.outputName() != "":
		return workpb.OutUse_OUT_USE_RESULT
	case jobspec.MayGetFiles(next):
		return workpb.OutUse_OUT_USE_NEXT_PROGRAM
	case !source.HasNoRecords(out.FileExtension):
		return workpb.OutUse_OUT_USE_CONTENT
	case next.GetPython() != "" && b.spec.GetFollow() == nil && jobspec.Forwards(next.GetExchange()):
		return workpb.OutUse_OUT_USE_PATHS
	}
	return workpb.OutUse_OUT_USE_WHOLE_FILES
}

// planPlaceholders checks a program's placeholders, and completes the program's step. It returns a description of
// the step's output. The argument columns holds the declared columns of that output, if any.
func (b *builder) planPlaceholders(s *pb.Stage, step *workpb.CommandStep, columns []*workpb.Column) (_ flow, err error) {
	items, known := b.itemsOf(s)
	if !known {
		step.Unchecked = s.GetCommand()
	} else if err := items.CheckCommand(s.GetCommand()); err != nil {
		return flow{}, processor.Fatal("the command of stage %s %v", b.name, err)
	}
	declared := s.GetCommandOptions().GetOutputFormat()
	if step.Prints {
		return flow{format: pb.Format_FORMAT_LINES}, nil
	} else if !items.Names.HasOut(s.GetCommand()) {
		return b.programFlow(step, declared, columns), nil
	}
	parsed, err := placeholder.Parse(step.GetArgv(), jobspec.HasShell(step.GetOptions()), items.Names)
	if err == nil {
		step.Out = b.useOf(parsed.Out)
		err = b.checkOut(s, step.Out, parsed.Out)
	}
	if err != nil {
		return flow{}, processor.Fatal("the command of stage %s %v", b.name, err)
	}
	out := flow{format: pb.Format_FORMAT_LINES}
	made := &madeFiles{placeholder.Items{Names: items.Names, Files: true}, known}
	switch step.Out {
	case workpb.OutUse_OUT_USE_RESULT, workpb.OutUse_OUT_USE_NEXT_PROGRAM:
		out.made = made
	case workpb.OutUse_OUT_USE_PATHS:
		out = records(source.FileColumns(true))
		out.made = made
	case workpb.OutUse_OUT_USE_WHOLE_FILES:
		out = records(source.FileColumns(true))
	default:
		declared = cmp.Or(declared, formatOf(parsed.Out))
		step.Options.OutputFormat = cmp.Or(declared, pb.Format_FORMAT_LINES)
		return b.programFlow(step, declared, columns), nil
	}
	step.Options.OutputFormat = out.format
	return out, nil
}

// formatOf returns the format in which the next step gets the files at an {out}. It is unspecified if the format
// must be detected from the files' text.
func formatOf(out *placeholder.Out) pb.Format {
	called := source.FormatCalled("out" + out.FileExtension)
	if formats.Of(called).Binary() || source.HasNoRecords(out.FileExtension) {
		return pb.Format_FORMAT_ARROW
	}
	return called
}

// checkOut refuses an {out} that has no destination, or whose options would have no effect. The error's text is
// meant to continue a sentence about the command.
func (b *builder) checkOut(s *pb.Stage, use workpb.OutUse, out *placeholder.Out) error {
	to := b.spec.GetSink()
	options := s.GetCommandOptions()
	isResult := use == workpb.OutUse_OUT_USE_RESULT
	if out == nil {
		return errors.New("has an {out} that its quotes divide")
	}
	mayJoin := source.FormatCalled("out"+out.FileExtension) != pb.Format_FORMAT_UNSPECIFIED && (to.GetFiles() == nil || b.spec.GetFollow() != nil)
	describesText := s.GetColumns() != "" || options.GetOutputFormat() != pb.Format_FORMAT_UNSPECIFIED
	isTagLost := isResult || use != workpb.OutUse_OUT_USE_NEXT_PROGRAM && formatOf(out) == pb.Format_FORMAT_ARROW
	switch {
	case b.spec.GetFollow() != nil && use == workpb.OutUse_OUT_USE_NEXT_PROGRAM:
		return errors.New("has {out}, but a stream passes no paths between its steps: do both steps in one script")
	case b.next == nil && !isResult && !mayJoin:
		return fmt.Errorf("has {out}, so its files need names: add -o FOLDER --output-name '{dir}/{stem}%s'", cmp.Or(out.Extension, ".EXT"))
	case isResult && out.IsFolder && location.IsURL(to.GetFiles().GetFolder()):
		return errors.New("can't run: " + sink.FolderInBucket)
	case isResult && (to.GetFormat() != pb.Format_FORMAT_UNSPECIFIED || to.GetParquet() != nil):
		return errors.New("writes the output files itself: leave out --output-format and --compression, or add a step such as --sql 'FROM input'")
	case describesText && use != workpb.OutUse_OUT_USE_CONTENT, options.GetTag() && isTagLost:
		return errors.New("passes its {out} on unchanged: leave out --tag, --columns and --command-output")
	}
	return nil
}

// addFileInvocations adds a program that runs once for each file that the previous program has written.
func (b *builder) addFileInvocations(ctx context.Context, s *pb.Stage) error {
	if err := b.prepareCalls(caller{timed: b.current.GetCalls() != nil, program: true, wholeBatch: true}); err != nil {
		return err
	}
	if err := b.addProgram(ctx, s, commandOptions(s.GetCommandOptions(), b.flow.format)); err != nil {
		return err
	}
	// As in addInvocations, hide the batch boundaries from later programs.
	b.spreadAnswer = hasOneRecord(b.current) && !b.keepsItems()
	return b.addSideTables(ctx, false)
}

// cutByItem cuts the current stage so that each batch is exactly one invocation of the program that was just added.
func (b *builder) cutByItem(hasPositions bool) error {
	stage := b.current
	stage.ByItem = true
	switch {
	case !hasPositions, b.cut().GetRule() != workpb.CutRule_CUT_RULE_LATE:
		return processor.Fatal("stage %s needs a batch for each of its invocations: leave out its exchange and the job's batch size", b.name)
	case scansInput(stage) && b.plan.GetFormat() == pb.Format_FORMAT_FILES:
		stage.Cut.WholeFiles = true
		stage.Cut.MaxFiles = 1
		return nil
	case scansInput(stage):
		b.numbered = b.numbered || slices.ContainsFunc(b.plan.GetFragments(), (*workpb.Fragment).GetWhole)
	}
	stage.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1}
	return nil
}
