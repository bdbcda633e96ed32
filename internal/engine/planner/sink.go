package planner

import (
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/formats"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// sink adds the steps that convert and commit the results, and settles the source's cut.
func (b *builder) sink(ctx context.Context) (err error) {
	if b.spec.GetSink().GetPostgres() != nil {
		return b.tableSink(ctx)
	}
	files := b.spec.GetSink().GetFiles()
	if lastOf(b.spec.GetStages()).GetPython() != "" { // it returns records, not text
		if err := b.table(ctx, nil); err != nil {
			return err
		}
	}
	if files != nil && !files.GetSingle() && b.flow.format == pb.Format_FORMAT_ARROW {
		b.leaveCrowdedStage()
	}
	want := b.resultFormat(files != nil)
	if b.flow.varies && want != pb.Format_FORMAT_JSON && files.GetName() == "" {
		b.uniteAll()
	}
	if b.flow.format == pb.Format_FORMAT_PARQUET {
		return processor.Fatal("stage %s writes Parquet, which can't be passed on: let it write Arrow, CSV or JSON", b.name)
	}
	if err := b.checkParquet(want); err != nil {
		return err
	}
	if ext := source.Unwritable(files.GetName()); ext != "" && b.flow.format == pb.Format_FORMAT_ARROW { // a program may write any format
		return processor.Fatal("sink.files.name: records can't be written as %s: use %s", ext, formats.Extensions(formats.WritesColumns).Or())
	}
	if err := b.partitionBy(ctx, files.GetPartitionBy()); err != nil {
		return err
	}
	b.noteLosses(want)
	if steps := b.current.GetSteps(); len(steps) > 0 && lastOf(steps).GetSql() != nil && formats.Of(want).Text {
		query := lastOf(steps).GetSql()
		query.Query, query.Result = derive.ForText(query.GetQuery(), query.GetResult())
	}
	// A program may write a CSV header for each batch, and a result with declared columns has it once.
	headers := (files == nil || files.GetSingle()) && !b.isOneBatch() && want == pb.Format_FORMAT_CSV && b.flow.format == want
	if want != b.flow.format && want != pb.Format_FORMAT_LINES || headers && len(b.flow.columns) > 0 {
		if err := b.table(ctx, nil); err != nil {
			return err
		}
	}
	// The coordinator can't write the header of columns that are unknown until the job runs.
	unnamed := want == pb.Format_FORMAT_CSV && b.flow.format == pb.Format_FORMAT_ARROW && len(b.flow.columns) == 0 && b.spec.GetFollow() == nil
	whole := unnamed || !formats.Of(want).Piped || want == pb.Format_FORMAT_ARROW && b.flow.format != want
	if (files.GetSingle() || files == nil && whole) && !b.isOneBatch() {
		b.end()
		b.name = lastOf(b.stages).GetName()
		explain(b.open(), protocol.OneBatchLabel+"the results become one file")
	}
	if files.GetName() != "" && (len(b.stages) > 1 || b.isOneBatch()) {
		return processor.Fatal("there can't be a file for each input, because stage %s combines all inputs (%s): write FROM batch to query "+
			"each file separately, or leave out the job's sink.files.name", b.name, lastOf(b.stages).GetReason())
	}
	b.plan.ResultColumns, b.plan.ResultFormat = b.flow.columns, want
	asItIs := want == b.flow.format && (files == nil || want != pb.Format_FORMAT_ARROW && b.current != nil && len(b.current.GetSteps()) > 0)
	if !asItIs {
		b.encode(flow{format: want}, files != nil || len(b.flow.columns) == 0) // the coordinator writes the header of known columns
		step := lastOf(b.current.GetSteps()).GetEncode()
		step.PartitionBy, step.Parquet = files.GetPartitionBy(), b.spec.GetSink().GetParquet()
	}
	if last := lastOf(b.stages); files != nil {
		b.addCommit()
	} else if want == pb.Format_FORMAT_ARROW {
		last.Output, last.Exports = workpb.OutputKind_OUTPUT_KIND_ARROW, true
	}
	b.settleStages()
	if files == nil && b.spec.GetFollow() == nil {
		b.plan.EmptyResult, err = format.EmptyResult(want, b.plan.GetResultColumns())
	}
	return err
}

// tableSink is sink for a table, which takes records with one schema.
func (b *builder) tableSink(ctx context.Context) error {
	if err := b.table(ctx, nil); err != nil {
		return err
	}
	b.leaveCrowdedStage() // each batch costs a connection
	if b.flow.varies {
		b.uniteAll()
	}
	if len(b.current.GetSteps()) == 0 {
		if err := b.selectAll(ctx, b.flow.columns); err != nil {
			return err
		}
	}
	b.plan.ResultColumns, b.plan.ResultFormat = b.flow.columns, pb.Format_FORMAT_ARROW
	b.addCommit()
	b.settleStages()
	return nil
}

// addCommit makes the last stage write to the job's target, and adds the stages that commit its output.
func (b *builder) addCommit() {
	lastOf(b.stages).Output = workpb.OutputKind_OUTPUT_KIND_FILES
	b.stages = append(b.stages,
		commit(workpb.CommitPhase_COMMIT_PHASE_LIST, workpb.OutputKind_OUTPUT_KIND_BYTES, protocol.OneBatchLabel+"the output files are checked and listed"),
		commit(workpb.CommitPhase_COMMIT_PHASE_PLACE, workpb.OutputKind_OUTPUT_KIND_UNSPECIFIED, protocol.OneBatchLabel+"the output files are put in place as listed"))
}

// settleStages settles the cuts of the source, and puts the stages into the plan.
func (b *builder) settleStages() {
	for _, stage := range b.stages {
		if scansInput(stage) {
			b.settleCut(stage)
		}
	}
	b.plan.Stages = b.stages
}

// commit returns a stage for one phase of the commit of files.
func commit(phase workpb.CommitPhase, output workpb.OutputKind, reason string) *workpb.StagePlan {
	return &workpb.StagePlan{
		Name: "commit", Input: workpb.StageInput_STAGE_INPUT_COLLECT, Cut: &workpb.Cut{Rule: workpb.CutRule_CUT_RULE_ONE},
		Steps:  []*workpb.Step{{Processor: &workpb.Step_Commit{Commit: &workpb.CommitStep{Phase: phase}}}},
		Output: output, Reason: reason, Commits: true,
	}
}

// encode adds the step that writes records in a format.
func (b *builder) encode(out flow, header bool) {
	step := &workpb.EncodeStep{Format: out.format, Header: header && out.format == pb.Format_FORMAT_CSV}
	b.add(&workpb.Step{Processor: &workpb.Step_Encode{Encode: step}}, "", out)
}

// checkParquet refuses options for Parquet if the result has another format.
func (b *builder) checkParquet(result pb.Format) error {
	if b.spec.GetSink().GetParquet() != nil && result != pb.Format_FORMAT_PARQUET {
		return processor.Fatal("%s", jobspec.NotParquet)
	}
	return nil
}

// resultFormat returns the format that the job asks for, or else the last stage's. Records that become
// files have the format of their name, or else one that suits the source.
func (b *builder) resultFormat(files bool) pb.Format {
	if want := b.spec.GetSink().GetFormat(); want != pb.Format_FORMAT_UNSPECIFIED {
		return want
	}
	if !files || b.flow.format != pb.Format_FORMAT_ARROW {
		return b.flow.format
	}
	if f := source.FormatCalled(b.spec.GetSink().GetFiles().GetName()); formats.Of(f).HasColumns() {
		return f
	}
	switch f := b.plan.GetFormat(); {
	case f == pb.Format_FORMAT_LINES:
		return pb.Format_FORMAT_CSV
	case formats.Of(f).InputOnly:
		return pb.Format_FORMAT_PARQUET
	}
	return b.plan.GetFormat()
}
