package planner

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file plans the output to a Delta or Iceberg table. An existing table determines the columns and partitioning of
// the new rows, while a new table gets those of the result. The plan's OutputTable has an empty ID if the table is new.

// detectOutputTable checks whether a job's output folder holds a lake table. If so, it sets the job's output format
// to the table's format.
func (p *planner) detectOutputTable(ctx context.Context) error {
	for _, spec := range []*pb.JobSpec{p.spec, p.deps.DryRunSpec} {
		if err := p.deps.connectorEnv().CheckSinkDriver(ctx, spec.GetSink()); err != nil {
			return err
		}
	}

	// Set the format in a copy of the real job too, because the marker of that job's bookmark is in the table.
	original := p.deps.DryRunSpec
	if found := p.deps.connectorEnv().DetectTableFormat(ctx, original.GetSink()); found != jobspec.OutputTableFormat(original.GetSink()) {
		p.deps.DryRunSpec = proto.CloneOf(original)
		p.deps.DryRunSpec.Sink.Format = found
	}

	found := p.deps.connectorEnv().DetectTableFormat(ctx, p.spec.GetSink())
	if found == jobspec.OutputTableFormat(p.spec.GetSink()) {
		return nil
	}
	if field, problem, remedy := jobspec.FindOutputTableConflict(p.spec, found); field != "" {
		return processor.Fatal("%s: the job's %s %s: %s", p.spec.GetSink().GetFiles().GetFolder(), field, problem, remedy)
	}

	p.makeSpecMutable()
	p.job = proto.CloneOf(p.job)
	p.spec.Sink.Format = found
	p.job.Spec.Sink.Format = found
	p.openSinks(p.job)
	return nil
}

// inspectOutputTable is like inspectOutputFolder, for a table. If the table exists, the job takes over its columns and
// partition columns.
func (p *planner) inspectOutputTable(ctx context.Context, to sink.LakehouseTable) (err error) {
	found := proto.CloneOf(p.job.GetPlan().GetOutputTable())
	existing := p.job.GetPlan().GetFileEncoding().GetPartitionBy()
	// Don't inspect the table again when a running job is replanned. That job keeps the description from its first
	// plan.
	if isRunning := p.measuredResultBytes != nil || p.newStreamColumns != nil; !isRunning {
		found, existing, err = to.Describe(ctx)
	}
	p.plan.OutputTable = found
	if err != nil || found.GetId() == "" {
		return p.wrapAsStreamOutage(err)
	}

	files := p.spec.GetSink().GetFiles()
	how := sink.FormatPartitioning(existing, found.GetComputed())
	if own := files.GetPartitionBy(); len(own) > 0 && !slices.EqualFunc(own, existing, sqlname.Equal) {
		return processor.Fatal("the table %s is %s: leave out --partition-by, or write a new table", files.GetFolder(), how)
	}
	if len(existing) == 0 && files.GetIfExists() == pb.IfExists_IF_EXISTS_OVERWRITE_PARTITIONS {
		return processor.Fatal("the table %s is not partitioned: use --overwrite to replace all of its rows, or write a new table with --partition-by", files.GetFolder())
	}

	p.makeSpecMutable()
	p.spec.Sink.Files.PartitionBy = existing
	return nil
}

// planOutputTable decides how a table's files are written, and which columns a new table gets.
func (b *stageBuilder) planOutputTable(ctx context.Context) (err error) {
	sinkSpec := b.spec.GetSink()
	planned := b.plan.GetOutputTable()
	b.plan.FileEncoding = &workpb.EncodeStep{
		Format:      pb.Format_FORMAT_PARQUET,
		PartitionBy: sinkSpec.GetFiles().GetPartitionBy(),
		Parquet:     sinkSpec.GetParquet(),
	}
	if err := b.applyParquetCodec(b.plan.FileEncoding); err != nil {
		return err
	}
	if err := b.convertToRecords(ctx, nil); err != nil {
		return err
	}

	if b.usesExistingTableSchema() {
		b.plan.FileEncoding.Existing = &workpb.ExistingFiles{}
		if err := b.findEmptyTextInTable(ctx, b.plan.FileEncoding.Existing); err != nil {
			return err
		}
	}
	b.guardSelfOverwrite()
	if err := b.warnIfTableHasBookmarks(ctx); err != nil {
		return err
	}

	name := sinkSpec.GetFiles().GetFolder()
	switch {
	case b.plan.GetBookmark().GetReplacesResult() && location.IsCatalogTable(name):
		return processor.Fatal("each run's totals replace the earlier ones, but Millrace only appends to Iceberg tables: write them to a Delta table")
	case len(b.lastOutput.columns) == 0 && planned.GetId() == "" && b.spec.GetFollow() != nil:
		return errStreamNeedsColumns("a stream creates the table " + name + " before it has results, so it needs the last stage's columns")
	// The result's columns aren't known yet, so the batches check them when they write.
	case len(b.lastOutput.columns) == 0, b.source.inferred.HasOnlyPlaceholderColumn() && planned.GetId() != "":
		return nil
	}

	if planned.GetId() != "" {
		planned.Columns, err = b.outputTableTarget().PlanColumns(b.resultColumnsWithNullTypes(), b.mayBeAllNullType, b.addNote)
		return err
	}
	if guessed := b.columnsWithGuessedTypes(); len(guessed) > 0 {
		b.addNote(sink.GuessedTypesNote(name, guessed))
	}
	planned.Columns, err = b.outputTableTarget().PlanColumns(b.lastOutput.columns, b.mayBeAllNullType, b.addNote)
	return err
}

// resultColumnsWithNullTypes returns the result's columns. Those whose type no value of the input has shown get the
// type NULL.
func (b *stageBuilder) resultColumnsWithNullTypes() []*workpb.Column {
	columns := slices.Clone(b.lastOutput.columns)
	for i, c := range columns {
		if slices.ContainsFunc(b.inferredInputs(), func(in *input) bool { return in.inferred.IsEmptyInSample(c) }) {
			columns[i] = &workpb.Column{Name: c.GetName(), Type: sql.NullType}
		}
	}
	return columns
}

// warnIfTableHasBookmarks says so if a job overwrites a table from itself, and incremental jobs write to that table.
// They won't notice any rows that the job leaves out.
func (b *stageBuilder) warnIfTableHasBookmarks(ctx context.Context) error {
	to := b.outputTableTarget()
	if !b.plan.GetOutputTable().GetIsRead() || !to.OverwritesSchema() || b.usesBookmark() {
		return nil
	}
	markers, err := to.ReadMarkers(ctx)
	if len(markers.All) > 0 {
		b.addNote(note.KeptMarker.New("name", b.spec.GetSink().GetFiles().GetFolder()))
	}
	return b.wrapAsStreamOutage(err)
}

// columnsWithGuessedTypes returns the result's columns that have the name and the guessed type of an input's column.
func (b *stageBuilder) columnsWithGuessedTypes() []*workpb.Column {
	return slices.DeleteFunc(slices.Clone(b.lastOutput.columns), func(c *workpb.Column) bool {
		return !slices.ContainsFunc(b.inferredInputs(), func(in *input) bool { return in.inferred.IsTypeGuessed(c) })
	})
}

// usesExistingTableSchema reports whether a finite job writes to a table that existed before the job, and keeps its
// columns.
func (b *stageBuilder) usesExistingTableSchema() bool {
	exists := b.plan.GetOutputTable().GetId() != "" && b.spec.GetFollow() == nil
	// A retry must match the batches that the earlier plan has written.
	if b.job.GetRepairMode() != workpb.RepairMode_REPAIR_MODE_UNSPECIFIED {
		return exists && b.previousPlan.GetFileEncoding().GetExisting() != nil
	}
	return exists && !b.outputTableTarget().OverwritesSchema()
}

// guardSelfOverwrite handles a job that overwrites a table which it also reads. It makes the commit fail if the
// table has changed since the job read it. That can happen to a restarted job, which keeps the snapshot of its
// input. A job that explicitly reads an old version is exempt, because it means to restore that version.
func (p *planner) guardSelfOverwrite() {
	planned := p.plan.GetOutputTable()
	for _, read := range p.plan.GetSnapshots() {
		_, versionParams := location.CutTableParams(read.GetTable())
		if read.GetId() == planned.GetId() && len(versionParams) == 0 {
			planned.Version = min(planned.GetVersion(), read.GetVersion())
			planned.IsRead = true
		}
	}
}

// jobWithCurrentPlan returns the job with its plan so far.
func (p *planner) jobWithCurrentPlan() *workpb.JobContext {
	job := proto.CloneOf(p.job)
	job.Plan = p.plan
	return job
}

// outputTableTarget returns the output table as the plan so far describes it.
func (p *planner) outputTableTarget() sink.LakehouseTable {
	return p.deps.connectorEnv().NewSink(p.jobWithCurrentPlan()).(sink.LakehouseTable)
}

// createStagingArea creates the job's staging area.
func (p *planner) createStagingArea(ctx context.Context) (string, error) {
	// Open the table from the plan so far, because p.stagingTarget doesn't know the folder of a new table.
	if p.plan.GetOutputTable() != nil {
		return p.outputTableTarget().CreateStaging(ctx)
	}
	return p.stagingTarget.CreateStaging(ctx)
}
