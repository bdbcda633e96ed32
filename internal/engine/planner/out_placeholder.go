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

// mustStayInSameBatch reports whether the next step must run in the batches of the current stage. That is the case if
// each batch has a named output file, or leaves files on its worker's disk.
func (b *stageBuilder) mustStayInSameBatch() bool {
	return b.hasOutputFilePerBatch || b.lastOutput.localFiles != nil
}

// programInputItems describes the items (records or files) for which a program runs if it is the next step. It returns
// false if the items won't be known until the program runs.
func (b *stageBuilder) programInputItems(s *pb.Stage) (_ placeholder.ItemSchema, known bool) {
	switch {
	case b.lastOutput.localFiles != nil:
		return b.lastOutput.localFiles.ItemSchema, b.lastOutput.localFiles.areItemsKnown
	case jobspec.StageInvocationMode(b.spec, s) != jobspec.InvokePerRecord,
		b.lastOutput.isUnreadSource && b.plan.GetFormat() == pb.Format_FORMAT_FILES:
		return placeholder.ItemSchema{ItemsAreFiles: true}, true
	case b.lastOutput.isUnreadSource && b.plan.GetFormat() == pb.Format_FORMAT_LINES && !b.tracksInputByValue():
		return placeholder.ItemSchema{Columns: placeholder.ColumnNames{"line"}}, true
	case b.lastOutput.isUnreadSource:
		return placeholder.ItemSchema{Columns: format.ColumnNames(b.plan.GetColumns())}, len(b.plan.GetColumns()) > 0
	}
	return placeholder.ItemSchema{Columns: format.ColumnNames(b.lastOutput.columns)}, len(b.lastOutput.columns) > 0
}

// localOutFiles describes files that stay on the worker's disk for the next step.
type localOutFiles struct {
	placeholder.ItemSchema
	areItemsKnown bool // whether the items are known before the program runs; see programInputItems
}

// outPlaceholderUse returns what happens to the file that a stage's program writes to {out}. The argument out may be
// nil.
func (b *stageBuilder) outPlaceholderUse(out *placeholder.OutputTarget) workpb.OutUse {
	switch next := b.nextUserStage; {
	case out == nil:
		return workpb.OutUse_OUT_USE_UNSPECIFIED
	case next == nil && b.outputNamePattern() != "":
		return workpb.OutUse_OUT_USE_RESULT
	case jobspec.CanRunPerOutputFile(next):
		return workpb.OutUse_OUT_USE_NEXT_PROGRAM
	case !source.HasOpaqueBinaryExtension(out.FileExtension):
		return workpb.OutUse_OUT_USE_CONTENT
	case next.GetPython() != "" && b.spec.GetFollow() == nil && jobspec.IsForwardExchange(next.GetExchange()):
		return workpb.OutUse_OUT_USE_PATHS
	}
	return workpb.OutUse_OUT_USE_WHOLE_FILES
}

// planPlaceholders checks a program's placeholders, and completes the program's step. It returns a description of
// the step's output. The argument columns holds the declared columns of that output, if any.
func (b *stageBuilder) planPlaceholders(s *pb.Stage, step *workpb.CommandStep, columns []*workpb.Column) (_ stepOutput, err error) {
	items, known := b.programInputItems(s)
	if !known {
		step.Unchecked = s.GetCommand()
	} else if err := items.CheckCommand(s.GetCommand()); err != nil {
		return stepOutput{}, processor.Fatal("the command of stage %s %v", b.stageName, err)
	}

	declared := s.GetCommandOptions().GetOutputFormat()
	if step.Prints {
		return stepOutput{format: pb.Format_FORMAT_LINES}, nil
	}
	if !items.Columns.HasOutPlaceholder(s.GetCommand()) {
		return b.programStepOutput(step, declared, columns), nil
	}

	parsed, err := placeholder.Parse(step.GetArgv(), jobspec.RunsInShell(step.GetOptions()), items.Columns)
	if err != nil {
		return stepOutput{}, processor.Fatal("the command of stage %s %v", b.stageName, err)
	}
	step.Out = b.outPlaceholderUse(parsed.OutputTarget)
	if err := b.checkOutPlaceholder(s, step.Out, parsed.OutputTarget); err != nil {
		return stepOutput{}, processor.Fatal("the command of stage %s %v", b.stageName, err)
	}

	out := stepOutput{format: pb.Format_FORMAT_LINES}
	made := &localOutFiles{placeholder.ItemSchema{Columns: items.Columns, ItemsAreFiles: true}, known}
	switch step.Out {
	case workpb.OutUse_OUT_USE_RESULT, workpb.OutUse_OUT_USE_NEXT_PROGRAM:
		out.localFiles = made
	case workpb.OutUse_OUT_USE_PATHS:
		out = arrowOutput(source.FilesFormatColumns(true))
		out.localFiles = made
	case workpb.OutUse_OUT_USE_WHOLE_FILES:
		out = arrowOutput(source.FilesFormatColumns(true))
	default:
		declared = cmp.Or(declared, outFileFormat(parsed.OutputTarget))
		step.Options.OutputFormat = cmp.Or(declared, pb.Format_FORMAT_LINES)
		return b.programStepOutput(step, declared, columns), nil
	}
	step.Options.OutputFormat = out.format
	return out, nil
}

// outFileFormat returns the format in which the next step gets the files at an {out}. It is unspecified if the format
// must be detected from the files' text.
func outFileFormat(out *placeholder.OutputTarget) pb.Format {
	byName := source.FormatByExtension("out" + out.FileExtension)
	if formats.Lookup(byName).IsBinary() || source.HasOpaqueBinaryExtension(out.FileExtension) {
		return pb.Format_FORMAT_ARROW
	}
	return byName
}

// checkOutPlaceholder refuses an {out} that has no destination, or whose options would have no effect. The error's text
// is meant to continue a sentence about the command.
func (b *stageBuilder) checkOutPlaceholder(s *pb.Stage, use workpb.OutUse, out *placeholder.OutputTarget) error {
	sinkSpec := b.spec.GetSink()
	options := s.GetCommandOptions()
	isResult := use == workpb.OutUse_OUT_USE_RESULT
	if out == nil {
		return errors.New("has an {out} that is split by quotes: keep the whole placeholder inside or outside the quotes")
	}

	// Files of a known format can be concatenated into one result, so they need no names of their own.
	hasKnownFormat := source.FormatByExtension("out"+out.FileExtension) != pb.Format_FORMAT_UNSPECIFIED
	mayJoin := hasKnownFormat && (sinkSpec.GetFiles() == nil || b.spec.GetFollow() != nil)
	describesText := s.GetColumns() != "" || options.GetOutputFormat() != pb.Format_FORMAT_UNSPECIFIED
	isTagLost := isResult || use != workpb.OutUse_OUT_USE_NEXT_PROGRAM && outFileFormat(out) == pb.Format_FORMAT_ARROW

	switch {
	case b.spec.GetFollow() != nil && use == workpb.OutUse_OUT_USE_NEXT_PROGRAM:
		return errors.New("has {out}, but a stream passes no paths between its steps: do both steps in one script")
	case b.nextUserStage == nil && !isResult && !mayJoin:
		return fmt.Errorf("has {out}, so its files need names: add -o FOLDER --output-name '{dir}/{stem}%s'", cmp.Or(out.Extension, ".EXT"))
	case isResult && out.IsFolder && location.IsURL(sinkSpec.GetFiles().GetFolder()):
		return errors.New("can't run: " + sink.FolderInBucketMessage)
	case isResult && (sinkSpec.GetFormat() != pb.Format_FORMAT_UNSPECIFIED || sinkSpec.GetParquet() != nil):
		return errors.New("writes the output files itself: leave out --output-format and --compression, or add a step such as --sql 'FROM input'")
	case describesText && use != workpb.OutUse_OUT_USE_CONTENT, options.GetTag() && isTagLost:
		return errors.New("writes to {out}, whose content is passed on unchanged: leave out --tag, --columns and --command-output")
	}
	return nil
}

// addProgramOverOutFiles adds a program that runs once for each file that the previous program has written.
func (b *stageBuilder) addProgramOverOutFiles(ctx context.Context, s *pb.Stage) error {
	options := callOptions{hasCallTimeout: b.currentStage.GetCalls() != nil, runsProgram: true, needsWholeBatch: true}
	if err := b.prepareStageForCalls(options); err != nil {
		return err
	}
	if err := b.addCommandStep(ctx, s, commandOptionsWithDefaults(s.GetCommandOptions(), b.lastOutput.format)); err != nil {
		return err
	}
	// As in addPerItemProgram, hide the batch boundaries from later programs.
	b.hidesBatchBoundaries = hasSingleRecordBatches(b.currentStage) && !b.mustStayInSameBatch()
	return b.addSideTables(ctx, false)
}

// setOneInvocationPerBatch cuts the current stage so that each batch is exactly one invocation of the program that was
// just added.
func (b *stageBuilder) setOneInvocationPerBatch(hasPositions bool) error {
	stage := b.currentStage
	stage.ByItem = true
	switch {
	case !hasPositions, b.batchingPolicy().GetRule() != workpb.CutRule_CUT_RULE_LATE:
		return processor.Fatal("stage %s needs a batch for each of its invocations: leave out its exchange and the job's batch size", b.stageName)
	case scansJobSource(stage) && b.plan.GetFormat() == pb.Format_FORMAT_FILES:
		stage.Cut.WholeFiles = true
		stage.Cut.MaxFiles = 1
		return nil
	case scansJobSource(stage):
		b.needsRecordNumbers = b.needsRecordNumbers || slices.ContainsFunc(b.plan.GetFragments(), (*workpb.Fragment).GetWhole)
	}
	stage.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1}
	return nil
}
