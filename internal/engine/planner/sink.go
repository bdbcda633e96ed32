package planner

import (
	"cmp"
	"context"
	"crypto/rand"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// sink adds the steps that convert and commit the results, and finalizes how the source is cut.
func (b *builder) sink(ctx context.Context) (err error) {
	if b.writes.Commit == endpoint.Rows {
		return cmp.Or(b.checkDeletes(), b.tableSink(ctx))
	}
	if b.writes.Commit == endpoint.Messages {
		return b.messageSink(ctx)
	}
	if jobspec.HasFilePerRecord(b.spec) {
		return b.filesSink(ctx)
	}
	if b.flow.made != nil { // the program writes the files
		b.plan.ResultFormat, err = b.flow.format, b.divideIntoFiles(b.flow.format)
		b.addCommit()
		b.settleStages()
		return err
	}
	want, err := b.prepareResult(ctx)
	if err != nil {
		return err
	}
	if err := b.partitionBy(ctx, b.spec.GetSink().GetFiles().GetPartitionBy()); err != nil {
		return err
	}
	b.noteLosses(want)
	if err := b.convertResult(ctx, want); err != nil {
		return err
	}
	if err := b.divideIntoFiles(want); err != nil {
		return err
	}
	b.plan.ResultColumns = b.flow.columns
	b.plan.ResultFormat = want
	switch {
	// No encoding step is needed, because a table's sink converts and encodes the records itself.
	case b.plan.GetOutputTable() != nil:
		err = b.endWithRecords(ctx)
		b.addCommit()
	case b.spec.GetSink().GetFiles() != nil:
		b.writeToFolder(want)
	default:
		err = cmp.Or(b.writeToClient(want), b.checkUnordered())
	}
	b.settleStages()
	return err
}

// prepareResult returns the result's format. If that format needs a single schema, it also unites the records of a
// Python function.
func (b *builder) prepareResult(ctx context.Context) (pb.Format, error) {
	files := b.spec.GetSink().GetFiles()
	if b.flow.format == pb.Format_FORMAT_PARQUET {
		return 0, processor.Fatal(writesParquet, b.name)
	}
	if err := b.fitPrinted(ctx); err != nil {
		return 0, err
	}
	if b.tableGivesColumns() && b.flow.varies { // give each batch the table's columns, so that a retry can add rows
		b.unite()
		b.flow.varies = false
	}
	// A Python function returns records and not text, so convert its results to a table.
	if lastOf(b.spec.GetStages()).GetPython() != "" {
		if files != nil && !files.GetSingle() {
			b.uniteInBatches()
		}
		if to := b.spec.GetSink(); to.GetUnordered() && to.GetFormat() == pb.Format_FORMAT_JSON {
			b.unite() // unite only within each batch: JSON lines need no common columns
		}
		if err := b.table(ctx, nil); err != nil {
			return 0, err
		}
	}
	if files != nil && !files.GetSingle() && b.flow.format == pb.Format_FORMAT_ARROW {
		b.leaveCrowdedStage()
	}
	want, err := b.resultFormat(ctx)
	if b.flow.varies && want != pb.Format_FORMAT_JSON && files.GetName() == "" {
		b.uniteAll()
	}
	return want, err
}

// convertResult adds the steps that convert the result to the input that the wanted format's encoder needs.
func (b *builder) convertResult(ctx context.Context, want pb.Format) error {
	if steps := b.current.GetSteps(); len(steps) > 0 && lastOf(steps).GetSql() != nil && formats.Of(want).Text {
		query := lastOf(steps).GetSql()
		query.Query, query.Result = derive.ForText(query.GetQuery(), query.GetResult())
	}
	files := b.spec.GetSink().GetFiles()
	joinsBatches := (files == nil || files.GetSingle()) && !b.isOneBatch()
	// A program may write a CSV header for each batch, but a result with declared columns must have only one.
	repeatsHeader := joinsBatches && b.flow.format == pb.Format_FORMAT_CSV && len(b.flow.columns) > 0
	if want != pb.Format_FORMAT_LINES && (want != b.flow.format || repeatsHeader) {
		return b.table(ctx, nil)
	}
	return nil
}

// divideIntoFiles collects the result into one batch, if it needs a single writer. It also checks that each input
// can get its own output file, if the job asks for that.
func (b *builder) divideIntoFiles(want pb.Format) error {
	files := b.spec.GetSink().GetFiles()
	// CSV with columns that are unknown until the job runs needs a single writer, because the coordinator can't
	// write its header.
	unnamed := want == pb.Format_FORMAT_CSV && b.flow.format == pb.Format_FORMAT_ARROW && len(b.flow.columns) == 0
	whole := unnamed || !formats.Of(want).Piped || want == pb.Format_FORMAT_ARROW && b.flow.format != want
	if (files.GetSingle() || files == nil && whole) && !b.isOneBatch() {
		b.end()
		b.name = lastOf(b.stages).GetName()
		explain(b.open(), protocol.OneBatchLabel+"the results become one file")
	}
	if files.GetName() != "" && (len(b.stages) > b.namedStage+1 || b.isOneBatch()) {
		return processor.Fatal("there can't be a file for each input, because stage %s combines all inputs (%s): write FROM batch to query "+
			"each file separately, or leave out the job's sink.files.name", b.name, lastOf(b.stages).GetReason())
	}
	return nil
}

// writeToFolder adds the step that encodes the output files, and the stages that commit them. It skips the
// encoding step if the last step already writes text in the wanted format.
func (b *builder) writeToFolder(want pb.Format) {
	if isWritten := want == b.flow.format && b.flow.isText() && len(b.current.GetSteps()) > 0; !isWritten {
		b.add(&workpb.Step{Processor: &workpb.Step_Encode{Encode: b.plan.GetFileEncoding()}}, "", flow{format: want})
	}
	b.addCommit()
}

// writeToClient encodes a result that a client reads.
func (b *builder) writeToClient(want pb.Format) (err error) {
	if want != b.flow.format {
		// Write a header only if the columns are unknown. Otherwise the coordinator writes it.
		b.encode(flow{format: want}, len(b.flow.columns) == 0)
		lastOf(b.current.GetSteps()).GetEncode().Parquet = b.spec.GetSink().GetParquet()
	}
	if last := lastOf(b.stages); want == pb.Format_FORMAT_ARROW {
		last.Output = workpb.OutputKind_OUTPUT_KIND_ARROW
		last.Exports = true
		last.Pieces = jobspec.WantsPieces(b.spec.GetSink())
	}
	b.plan.EmptyResult, err = format.EmptyResult(want, b.plan.GetResultColumns())
	return err
}

// filesSink is like sink, for the format "files", whose records need no common schema.
func (b *builder) filesSink(ctx context.Context) error {
	b.unite() // unite only within each batch, so that a retry can add files
	b.flow.varies = false
	if err := b.table(ctx, nil); err != nil {
		return err
	}
	b.plan.ResultFormat = pb.Format_FORMAT_FILES
	b.encode(flow{format: pb.Format_FORMAT_FILES}, false)
	b.addCommit()
	b.settleStages()
	return nil
}

// tableSink is like sink, but for a database's table, which needs records with one schema.
func (b *builder) tableSink(ctx context.Context) error {
	if err := b.table(ctx, nil); err != nil {
		return err
	}
	// Keep the number of concurrent batches low, because each batch opens a database connection.
	b.leaveCrowdedStage()
	if err := b.endWithRecords(ctx); err != nil {
		return err
	}
	b.plan.ResultColumns = b.flow.columns
	b.plan.ResultFormat = pb.Format_FORMAT_ARROW
	b.addCommit()
	b.settleStages()
	return b.checkResultColumns(ctx)
}

// endWithRecords makes the last stage write records with one schema.
func (b *builder) endWithRecords(ctx context.Context) error {
	if err := b.table(ctx, nil); err != nil {
		return err
	}
	if b.flow.varies {
		b.uniteAll()
	}
	if len(b.current.GetSteps()) == 0 {
		if err := b.selectAll(ctx, b.flow.columns); err != nil {
			return err
		}
	}
	return nil
}

// messageSink is like sink, for an output that takes messages. The result goes to the store, and one more stage sends
// it.
func (b *builder) messageSink(ctx context.Context) error {
	if b.flow.format == pb.Format_FORMAT_PARQUET {
		return processor.Fatal(writesParquet, b.name)
	}
	if len(b.writes.Key) == 0 && !b.writes.NeedsColumns {
		b.unite() // unite only within each batch: messages need no common columns, and a retry can add more
		b.flow.varies = false
		wantsJSON := b.sendsRecords() || b.flow.printed.isTagged() && b.spec.GetSink().GetFormat() != pb.Format_FORMAT_LINES
		if wantsJSON && b.mayPrintAs(pb.Format_FORMAT_JSON) {
			b.printAs(pb.Format_FORMAT_JSON)
		}
	}
	if b.sendsRecords() {
		if err := b.endWithRecords(ctx); err != nil {
			return err
		}
	} else if len(b.current.GetSteps()) == 0 {
		b.encode(flow{format: b.flow.format}, false)
	}
	b.plan.ResultColumns = b.flow.columns
	b.plan.ResultFormat = b.flow.format
	b.plan.SinkMarker = rand.Text()
	b.stages = append(b.stages,
		commit(workpb.CommitPhase_COMMIT_PHASE_SEND, workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED, protocol.OneBatchLabel+"the result is sent in order"))
	b.settleStages()
	return b.checkResultColumns(ctx)
}

const writesParquet = "stage %s writes Parquet, which can't be passed on: let it write Arrow, CSV or JSON"

// sendsRecords reports whether each message is a record as JSON, and not a line of the last stage's text.
func (b *builder) sendsRecords() bool {
	want := cmp.Or(b.spec.GetSink().GetFormat(), b.flow.format)
	switch {
	case !formats.Of(b.flow.format).Text, b.writes.NeedsColumns:
		return true
	case b.writes.NeedsJSON && b.flow.format != pb.Format_FORMAT_JSON:
		return true
	}
	return want != pb.Format_FORMAT_LINES && (want != b.flow.format || len(b.flow.columns) > 0)
}

// checkResultColumns asks the sink whether it takes the result's columns, if those are known.
func (b *builder) checkResultColumns(ctx context.Context) error {
	if to, is := b.output.(sink.ColumnChecker); is && len(b.flow.columns) > 0 {
		return to.CheckColumns(ctx, format.NamesOf(b.flow.columns))
	}
	return nil
}

// addCommit makes the last stage write to the job's target, and adds the stages that commit its output.
func (b *builder) addCommit() {
	lastOf(b.stages).Output = workpb.OutputKind_OUTPUT_KIND_FILES
	b.stages = append(b.stages,
		commit(workpb.CommitPhase_COMMIT_PHASE_LIST, workpb.OutputKind_OUTPUT_KIND_BYTES, protocol.OneBatchLabel+"the output files are checked and listed"),
		commit(workpb.CommitPhase_COMMIT_PHASE_PLACE, workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED, protocol.OneBatchLabel+"the output files are put in place as listed"))
}

// settleStages finalizes how the source is cut into batches, and puts the stages into the plan.
func (b *builder) settleStages() {
	for i, stage := range b.stages {
		if scansInput(stage) {
			b.settleCut(stage)
		}
		stage.Invocations = b.invocationsOf(i)
	}
	b.plan.Stages = b.stages
}

// commit returns a stage for one phase of the commit of files.
func commit(phase workpb.CommitPhase, output workpb.OutputKind, reason string) *workpb.StagePlan {
	return &workpb.StagePlan{
		Name: "commit", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE},
		Steps:  []*workpb.Step{{Processor: &workpb.Step_Commit{Commit: &workpb.CommitStep{Phase: phase}}}},
		Output: output, Reason: reason, Commits: true,
	}
}

// encode adds the step that writes records in a format.
func (b *builder) encode(out flow, header bool) {
	step := &workpb.EncodeStep{Format: out.format, Header: header && out.format == pb.Format_FORMAT_CSV}
	b.add(&workpb.Step{Processor: &workpb.Step_Encode{Encode: step}}, "", out)
}
