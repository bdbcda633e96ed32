package planner

import (
	"cmp"
	"context"
	"crypto/rand"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file ends the plan of a finite job. It converts the last stage's output to what the sink needs: records for a
// database or a lake table, messages for a topic or a webhook, and encoded bytes for a folder or the client. Batches
// write to a staging area, and commit stages publish that output once all batches have succeeded.

// addSink adds the steps that convert and commit the results, and finalizes how the source is cut.
func (b *stageBuilder) addSink(ctx context.Context) error {
	switch {
	case b.sinkTraits.CommitMode == connectorspec.CommitRows:
		if err := b.keepOrderForSink(ctx); err != nil {
			return err
		}
		return b.addDatabaseSink(ctx)
	case b.sinkTraits.CommitMode == connectorspec.SendMessages:
		return b.addMessageSink(ctx)
	case jobspec.HasFilePerRecord(b.spec):
		return b.addFilePerRecordSink(ctx)
	case b.lastOutput.localFiles != nil: // the program writes the files
		b.plan.ResultFormat = b.lastOutput.format
		if err := b.planResultFileLayout(b.lastOutput.format); err != nil {
			return err
		}
		b.addCommitStages()
		b.finalizeStages()
		return nil
	}

	want, err := b.prepareResultForSink(ctx)
	if err != nil {
		return err
	}
	b.adaptGoResultToSink(want)
	if err := b.sortResultByPartition(ctx); err != nil {
		return err
	}
	b.warnOfLossyOutput(want)
	if err := b.convertResultForEncoder(ctx, want); err != nil {
		return err
	}
	if err := b.planResultFileLayout(want); err != nil {
		return err
	}

	b.plan.ResultColumns = b.lastOutput.columns
	b.plan.ResultFormat = want
	if err := b.refuseMadeUpTypes(ctx); err != nil {
		return err
	}
	switch {
	// No encoding step is needed, because a table's sink converts and encodes the records itself.
	case b.plan.GetOutputTable() != nil:
		if err := b.ensureUniformRecords(ctx); err != nil {
			return err
		}
		b.addCommitStages()
	case b.spec.GetSink().GetFiles() != nil:
		b.addFolderOutput(want)
	default:
		if err := b.addClientOutput(want); err != nil {
			return err
		}
		if err := b.checkUnorderedSink(); err != nil {
			return err
		}
	}
	b.finalizeStages()
	return nil
}

// prepareResultForSink returns the result's format. If that format needs a single schema, it also unifies the schemas
// of a Python function's results.
func (b *stageBuilder) prepareResultForSink(ctx context.Context) (pb.Format, error) {
	files := b.spec.GetSink().GetFiles()
	if b.lastOutput.format == pb.Format_FORMAT_PARQUET {
		return 0, processor.Fatal(parquetOutputErrorFormat, b.stageName)
	}
	if err := b.adaptProgramOutputToSink(ctx); err != nil {
		return 0, err
	}

	// Give each batch the table's columns, so that a retry can add rows.
	if b.usesExistingTableSchema() && b.lastOutput.hasPerBatchSchema {
		b.unifySchemaPerBatch()
		b.lastOutput.hasPerBatchSchema = false
	}

	// A Python function returns records and not text, so convert its results to a table.
	if lastOf(b.spec.GetStages()).GetPython() != "" {
		if files != nil && !files.GetSingle() {
			b.unifySchemaInParallel()
		}
		if sinkSpec := b.spec.GetSink(); sinkSpec.GetUnordered() && sinkSpec.GetFormat() == pb.Format_FORMAT_JSON {
			b.unifySchemaPerBatch() // unify only within each batch: JSON lines need no common columns
		}
		if err := b.convertToRecords(ctx, nil); err != nil {
			return 0, err
		}
	}
	if files != nil && !files.GetSingle() && b.lastOutput.format == pb.Format_FORMAT_ARROW {
		b.splitOversubscribedStage()
	}

	want, err := b.planResultFormat(ctx)
	if b.lastOutput.hasPerBatchSchema && want != pb.Format_FORMAT_JSON && files.GetName() == "" {
		b.unifySchemaAcrossBatches()
	}
	return want, err
}

// convertResultForEncoder adds the steps that convert the result to the input that the wanted format's encoder needs.
func (b *stageBuilder) convertResultForEncoder(ctx context.Context, want pb.Format) error {
	if steps := b.currentStage.GetSteps(); len(steps) > 0 && lastOf(steps).GetSql() != nil && formats.Lookup(want).IsText {
		query := lastOf(steps).GetSql()
		query.Query, query.Result = sqlsplit.CastForTextOutput(query.GetQuery(), query.GetResult())
	}
	files := b.spec.GetSink().GetFiles()
	joinsBatches := (files == nil || files.GetSingle()) && !b.isSingleBatchStage()
	// A program may write a CSV header for each batch, but a result with declared columns must have only one.
	repeatsHeader := joinsBatches && b.lastOutput.format == pb.Format_FORMAT_CSV && len(b.lastOutput.columns) > 0
	if want != pb.Format_FORMAT_LINES && (want != b.lastOutput.format || repeatsHeader) {
		return b.convertToRecords(ctx, nil)
	}
	return nil
}

// planResultFileLayout collects the result into one batch, if it needs a single writer. It also checks that each input
// can get its own output file, if the job asks for that.
func (b *stageBuilder) planResultFileLayout(want pb.Format) error {
	files := b.spec.GetSink().GetFiles()
	// CSV with columns that are unknown until the job runs needs a single writer, because the coordinator can't
	// write its header.
	hasUnknownHeader := want == pb.Format_FORMAT_CSV && b.lastOutput.format == pb.Format_FORMAT_ARROW && len(b.lastOutput.columns) == 0
	encodesArrow := want == pb.Format_FORMAT_ARROW && b.lastOutput.format != want
	clientNeedsOneWriter := hasUnknownHeader || !formats.Lookup(want).IsPipeable || encodesArrow
	needsOneWriter := files.GetSingle() || files == nil && clientNeedsOneWriter
	if needsOneWriter && !b.isSingleBatchStage() {
		b.endStage()
		b.stageName = lastOf(b.stages).GetName()
		appendStageReason(b.ensureStage(), protocol.SingleBatchReasonPrefix+"the results become one file")
	}

	if files.GetName() != "" && (len(b.stages) > b.namedOutputStageIndex+1 || b.isSingleBatchStage()) {
		return processor.Fatal("there can't be a file for each input, because stage %s combines all inputs (%s): write FROM batch to query "+
			"each file separately, or leave out the job's sink.files.name", b.stageName, lastOf(b.stages).GetReason())
	}
	return nil
}

// addFolderOutput adds the step that encodes the output files, and the stages that commit them. It skips the
// encoding step if the last step already writes text in the wanted format.
func (b *stageBuilder) addFolderOutput(want pb.Format) {
	isEncoded := want == b.lastOutput.format && b.lastOutput.isText() && len(b.currentStage.GetSteps()) > 0
	if !isEncoded {
		// A file that is named after an item must exist even if it is empty.
		if b.spec.GetSink().GetFiles().GetName() == "" {
			b.plan.FileEncoding.OmitIfEmpty = b.mayHaveMadeUpSchema(want)
		}
		b.addStep(&workpb.Step{Processor: &workpb.Step_Encode{Encode: b.plan.GetFileEncoding()}}, "", stepOutput{format: want})
	}
	b.addCommitStages()
}

// addClientOutput encodes a result that a client reads.
func (b *stageBuilder) addClientOutput(want pb.Format) (err error) {
	if want != b.lastOutput.format {
		// Write a header only if the columns are unknown. Otherwise the coordinator writes it.
		b.addEncodeStep(stepOutput{format: want}, len(b.lastOutput.columns) == 0)
		lastOf(b.currentStage.GetSteps()).GetEncode().Parquet = b.spec.GetSink().GetParquet()
	}
	if last := lastOf(b.stages); want == pb.Format_FORMAT_ARROW {
		last.Output = workpb.OutputKind_OUTPUT_KIND_ARROW
		last.Exports = true
		last.Pieces = jobspec.WantsParquetRowGroups(b.spec.GetSink())
	}
	b.plan.EmptyResult, err = format.EncodeEmptyFile(want, b.plan.GetResultColumns())
	return err
}

// addFilePerRecordSink is like addSink, for the format "files", whose records need no common schema.
func (b *stageBuilder) addFilePerRecordSink(ctx context.Context) error {
	b.adaptGoResultToSink(pb.Format_FORMAT_FILES)
	b.unifySchemaPerBatch() // unify only within each batch, so that a retry can add files
	b.lastOutput.hasPerBatchSchema = false
	if err := b.convertToRecords(ctx, nil); err != nil {
		return err
	}
	b.plan.ResultFormat = pb.Format_FORMAT_FILES
	b.addEncodeStep(stepOutput{format: pb.Format_FORMAT_FILES}, false)
	b.addCommitStages()
	b.finalizeStages()
	return nil
}

// addDatabaseSink is like addSink, but for a database's table, which needs records with one schema.
func (b *stageBuilder) addDatabaseSink(ctx context.Context) error {
	if err := b.convertToRecords(ctx, nil); err != nil {
		return err
	}
	// Keep the number of concurrent batches low, because each batch opens a database connection.
	b.splitOversubscribedStage()
	if err := b.ensureUniformRecords(ctx); err != nil {
		return err
	}
	b.plan.ResultColumns = b.lastOutput.columns
	b.plan.ResultFormat = pb.Format_FORMAT_ARROW
	b.addCommitStages()
	b.finalizeStages()
	return b.checkResultColumns(ctx)
}

// ensureUniformRecords makes the last stage write records with one schema.
func (b *stageBuilder) ensureUniformRecords(ctx context.Context) error {
	if err := b.convertToRecords(ctx, nil); err != nil {
		return err
	}
	if b.lastOutput.hasPerBatchSchema {
		b.unifySchemaAcrossBatches()
	}
	if len(b.currentStage.GetSteps()) == 0 {
		if err := b.addConversionQuery(ctx, b.lastOutput.columns, noQueryTraits); err != nil {
			return err
		}
	}
	return nil
}

// addMessageSink is like addSink, for an output that takes messages. The result goes to the store, and one more stage
// sends it.
func (b *stageBuilder) addMessageSink(ctx context.Context) error {
	if b.lastOutput.format == pb.Format_FORMAT_PARQUET {
		return processor.Fatal(parquetOutputErrorFormat, b.stageName)
	}

	b.adaptGoResultToSink(pb.Format_FORMAT_JSON)
	if len(b.sinkTraits.KeyColumns) == 0 && !b.sinkTraits.NeedsColumns {
		b.unifySchemaPerBatch() // unify only within each batch: messages need no common columns, and a retry can add more
		b.lastOutput.hasPerBatchSchema = false
		wantsJSON := b.sendsRecordsAsJSON() || b.lastOutput.programText.isTagged() && b.spec.GetSink().GetFormat() != pb.Format_FORMAT_LINES
		if wantsJSON && b.canConvertProgramOutput(pb.Format_FORMAT_JSON) {
			b.convertProgramOutput(pb.Format_FORMAT_JSON)
		}
	}

	if b.sendsRecordsAsJSON() {
		if err := b.ensureUniformRecords(ctx); err != nil {
			return err
		}
	} else if len(b.currentStage.GetSteps()) == 0 {
		b.addEncodeStep(stepOutput{format: b.lastOutput.format}, false)
	}

	b.plan.ResultColumns = b.lastOutput.columns
	b.plan.ResultFormat = b.lastOutput.format
	b.plan.SinkMarker = rand.Text()
	b.stages = append(b.stages, newCommitStage(workpb.CommitPhase_COMMIT_PHASE_SEND, workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED,
		protocol.SingleBatchReasonPrefix+"the result is sent in order"))
	b.finalizeStages()
	return b.checkResultColumns(ctx)
}

const parquetOutputErrorFormat = "stage %s writes Parquet, which can't be passed on: let it write Arrow, CSV or JSON"

// sendsRecordsAsJSON reports whether each message is a record as JSON, and not a line of the last stage's text.
func (b *stageBuilder) sendsRecordsAsJSON() bool {
	want := cmp.Or(b.spec.GetSink().GetFormat(), b.lastOutput.format)
	switch {
	case !formats.Lookup(b.lastOutput.format).IsText, b.sinkTraits.NeedsColumns:
		return true
	case b.sinkTraits.NeedsJSON && b.lastOutput.format != pb.Format_FORMAT_JSON:
		return true
	}
	return want != pb.Format_FORMAT_LINES && (want != b.lastOutput.format || len(b.lastOutput.columns) > 0)
}

// checkResultColumns asks the sink whether it takes the result's columns, if those are known.
func (b *stageBuilder) checkResultColumns(ctx context.Context) error {
	if to, ok := b.outputSink.(sink.ColumnChecker); ok && len(b.lastOutput.columns) > 0 {
		return to.CheckColumns(ctx, format.ColumnNames(b.lastOutput.columns))
	}
	return nil
}

// addCommitStages makes the last stage write to the job's target, and adds the stages that commit its output.
func (b *stageBuilder) addCommitStages() {
	lastOf(b.stages).Output = workpb.OutputKind_OUTPUT_KIND_FILES
	b.stages = append(b.stages,
		newCommitStage(workpb.CommitPhase_COMMIT_PHASE_LIST, workpb.OutputKind_OUTPUT_KIND_BYTES, protocol.SingleBatchReasonPrefix+"the output files are checked and listed"),
		newCommitStage(workpb.CommitPhase_COMMIT_PHASE_PLACE, workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED, protocol.SingleBatchReasonPrefix+"the output files are put in place as listed"))
}

// finalizeStages finalizes how the source is cut into batches, and puts the stages into the plan.
func (b *stageBuilder) finalizeStages() {
	for i, stage := range b.stages {
		if scansJobSource(stage) {
			b.finalizeBatching(stage)
		}
		stage.Invocations = b.invocationTraits(i)
	}
	b.plan.Stages = b.stages
}

// newCommitStage returns a stage for one phase of the commit of files.
func newCommitStage(phase workpb.CommitPhase, output workpb.OutputKind, reason string) *workpb.StagePlan {
	return &workpb.StagePlan{
		Name: "commit", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE},
		Steps:  []*workpb.Step{{Processor: &workpb.Step_Commit{Commit: &workpb.CommitStep{Phase: phase}}}},
		Output: output, Reason: reason, Commits: true,
	}
}

// addEncodeStep adds the step that writes records in a format.
func (b *stageBuilder) addEncodeStep(out stepOutput, header bool) {
	step := &workpb.EncodeStep{Format: out.format, Header: header && out.format == pb.Format_FORMAT_CSV}
	b.addStep(&workpb.Step{Processor: &workpb.Step_Encode{Encode: step}}, "", out)
}
