package planner

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ReplanForNewColumns plans a running stream again, after the columns of its input have grown. It has no side effects.
// The columns may come from another worker, so they are not trusted.
//
// It returns the new plan, and the types in which the keys of the stream's DISTINCT are encoded, if it has one.
func ReplanForNewColumns(
	ctx context.Context, job *workpb.JobContext, columns []*workpb.Column, deps Deps,
) (_ *workpb.Plan, distinctKeyTypes []string, _ error) {
	for _, c := range columns {
		if !sqlsplit.IsSafeTypeName(c.GetType()) || c.GetInitialType() != "" && !sqlsplit.IsSafeTypeName(c.GetInitialType()) {
			return nil, nil, processor.ForgedPlanError("the column %.200q has no valid type", c.GetName())
		}
	}
	if job.GetSpec().GetFollow() == nil || len(columns) == 0 {
		return nil, nil, processor.ForgedPlanError("it gains columns, but is not a stream")
	}

	p := newPlanner(job, deps)
	p.isPlanOnly = true
	p.newStreamColumns = proto.CloneOf(&workpb.Plan{Columns: columns}).Columns
	p.previousPlan = nil
	p.queryTimeMicros = pinnedQueryTime(runningStreamStep(job))
	plan, err := p.planOnce(ctx)
	return plan, p.distinctKeyTypes, err
}

// runningStreamStep returns the step that a stream's worker is running. A worker's copy of the plan has no stages.
func runningStreamStep(job *workpb.JobContext) *workpb.StreamStep {
	for _, step := range job.GetStage().GetSteps() {
		return step.GetStream()
	}
	return nil
}

// pinnedQueryTime returns the time that the steps before a stream's state see as the current time, or 0 if none reads it.
func pinnedQueryTime(stream *workpb.StreamStep) (micros int64) {
	for _, step := range slices.Concat(stream.GetRows(), stream.GetDistinct().GetRows(), stream.GetPartial(), stream.GetMerge()) {
		micros = max(micros, step.GetSql().GetNowUnixMicros())
	}
	return max(micros, stream.GetWindow().GetNowUnixMicros())
}

// replanStreamWithNewColumns is planStream for ReplanForNewColumns. The stream keeps the format of its results, and the
// partitions of its output files.
func (p *planner) replanStreamWithNewColumns(ctx context.Context) error {
	running := p.job.GetPlan()
	if running.GetOutputTable() != nil {
		if err := p.inspectOutputFolder(ctx); err != nil {
			return err
		}
	} else if p.spec.GetSink().GetFiles() != nil {
		p.makeSpecMutable()
		p.spec.Sink.Format = running.GetResultFormat()
		p.spec.Sink.Files.PartitionBy = running.GetFileEncoding().GetPartitionBy()
	}

	request := p.sourceInferenceRequest(p.listRequest(p.source))
	request.MayHaveSeveralHeaders = len(request.Source.GetFiles()) > 0 && request.Source.GetKafka() == nil
	inferred, err := infer.ForGrownStream(request, running, p.newStreamColumns, runningStreamStep(p.job).GetFolders())
	if err != nil {
		return err
	}
	if err := p.source.useInferred(ctx, inferred, &connector.Listing{}, p.plan); err != nil {
		return err
	}
	if err := p.buildStreamPlan(ctx, &StreamStart{}); err != nil {
		return err
	}
	return p.checkStateIgnoresGrowth(ctx)
}

// checkStateIgnoresGrowth fails if a record would contribute other values to the stream's state than it did before its
// columns grew.
func (p *planner) checkStateIgnoresGrowth(ctx context.Context) error {
	queries := leadingQueries(p.spec)
	stream := p.plan.GetStages()[0].GetSteps()[0].GetStream()
	if len(queries) == 0 || len(stream.GetKept()) == 0 && len(stream.GetStateful()) == 0 {
		return nil
	}
	for i, query := range queries {
		queries[i] = cmp.Or(p.tracedQueries[query], query)
	}
	if rest := p.spec.GetStages()[len(queries):]; len(rest) > 0 && len(rest[0].GetPythonOptions().GetStateBy()) > 0 {
		var keys []string
		for _, name := range rest[0].GetPythonOptions().GetStateBy() {
			keys = append(keys, jobspec.QuoteIdentifierIfNeeded(name))
		}
		queries = append(queries, "SELECT DISTINCT "+strings.Join(keys, ", ")+" FROM input")
	}

	columns := format.WithColumns(p.newStreamColumns, stream.GetFolders())
	name, err := sqlsplit.FindTypeDependentGrowth(ctx, p.sqlEngine, queries, p.sourceTableWithPartitions(columns, stream.GetFolders()))
	if name == "" || err != nil {
		return err
	}
	return processor.Fatal("its groups or keys have a value that depends on the type of %.100q", name)
}
