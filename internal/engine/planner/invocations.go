package planner

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/placeholder"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// addPerItemProgram adds a program that runs once for each record or file.
func (b *stageBuilder) addPerItemProgram(ctx context.Context, s *pb.Stage) error {
	if jobspec.StageInvocationMode(b.spec, s) == jobspec.InvokePerFile && !b.lastOutput.isUnreadSource {
		return processor.Fatal("stage %s gets no files: the previous stage must write them to {out}, must have no input column named out, and must not be read by another stage", b.stageName)
	}

	readsSource := b.lastOutput.isUnreadSource
	if err := b.preparePlaceholderColumns(ctx, s); err != nil {
		return err
	}
	namesOutputs := b.determinesOutputNames(s)
	if namesOutputs {
		if err := b.checkInvocationOutputNames(ctx, s, readsSource); err != nil {
			return err
		}
	}

	options := callOptions{hasCallTimeout: true, runsProgram: true}
	options.needsRecordNumbers = slices.Contains(placeholder.FindItemPlaceholders(b.placeholderTemplates(s)), "{#}")
	if err := b.prepareStageForCalls(options); err != nil {
		return err
	}
	// hasPositions means that the batch's positions map directly to this program's invocations.
	calls := b.currentStage.GetCalls()
	hasPositions := calls.GetMayStop() && int(calls.GetStep()) == len(b.currentStage.GetSteps())
	if options.needsRecordNumbers && !hasPositions && !b.isSingleBatchStage() {
		return processor.Fatal("stage %s: {#} can't number these records: leave out {#}, the stage's exchange or the job's sink.files.name", b.stageName)
	}

	if err := b.addCommandStep(ctx, s, commandOptionsWithDefaults(s.GetCommandOptions(), b.lastOutput.format)); err != nil {
		return err
	}
	if namesOutputs && b.deps.DryRunSpec == nil {
		b.hasOutputFilePerBatch = true
		b.namedOutputStageIndex = len(b.stages) - 1
	}

	if b.mustStayInSameBatch() {
		if err := b.setOneInvocationPerBatch(hasPositions); err != nil {
			return err
		}
	} else {
		// Hide the batch boundaries from later programs, because the boundaries depend on timing.
		b.hidesBatchBoundaries = jobspec.StageInvocationMode(b.spec, s) == jobspec.InvokePerRecord && b.spec.GetFollow() == nil
	}
	return b.addSideTables(ctx, false)
}

// preparePlaceholderColumns finds the columns whose values fill a program's placeholders. For a text source, the
// program's step reads the text itself, so that the values keep their spelling.
func (b *stageBuilder) preparePlaceholderColumns(ctx context.Context, s *pb.Stage) error {
	switch {
	case b.lastOutput.isUnreadSource && b.plan.GetFormat() == pb.Format_FORMAT_FILES:
		if b.graph.source.readerCount > 1 && b.spec.GetSource().GetFormat() != pb.Format_FORMAT_FILES {
			return processor.Fatal("stage %s gets the paths of the source's files, but another stage reads their records: give that stage a table", b.stageName)
		}
		return nil
	// Convert JSON documents to records first, because they get positions only once they are stored as records.
	case b.lastOutput.isUnreadSource && b.plan.GetDocuments():
		return b.convertToRecords(ctx, func(*workpb.Column) string { return "VARCHAR" })
	case b.lastOutput.isUnreadSource && b.lastOutput.isText():
		return b.resolveColumns(ctx)
	case b.lastOutput.programText.needsParsingForPlaceholders(b.placeholderTemplates(s)):
		return b.parseProgramOutput(ctx, true)
	}
	b.lastOutput.programText = nil
	b.lastOutput.isFormatUndeclared = false
	return b.convertToRecords(ctx, nil)
}
