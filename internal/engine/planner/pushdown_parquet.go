package planner

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Once the stages are final, DuckDB's optimizer shows which columns and rows each query reads. This file uses that to
// download only those parts of remote Parquet files, and to warn about lossy conversions only for columns in use.

// isRemoteParquet reports whether workers must fetch Parquet files over the network.
func (b *stageBuilder) isRemoteParquet(files *workpb.Plan) bool {
	return files.GetFormat() == pb.Format_FORMAT_PARQUET &&
		(b.deps.RunsOnSSHHosts || slices.ContainsFunc(files.GetFragments(), source.IsRemoteObject))
}

// addRemoteParquetPushdown tells each query's step which parts of remote Parquet files it needs.
func (b *stageBuilder) addRemoteParquetPushdown(ctx context.Context) {
	b.forEachQueryReading(b.isRemoteParquet, func(step *workpb.SqlStep, tables []*workpb.Table) {
		step.Selections = b.pushdownSelections(ctx, step, tables)
	})
}

// warnOfLossyReads adds notes about information that the queries lose when they read columns, even if those columns
// are not in the result.
func (b *stageBuilder) warnOfLossyReads(ctx context.Context) {
	readers := map[*workpb.Plan]*infer.Input{}
	for _, in := range b.inferredInputs() {
		readers[in.scanPlan] = in.inferred
	}
	loses := func(files *workpb.Plan) bool { return readers[files] != nil && readers[files].HasLossyColumns() }
	b.forEachQueryReading(loses, func(step *workpb.SqlStep, tables []*workpb.Table) {
		selections := b.pushdownSelections(ctx, step, tables)
		for i, t := range tables {
			read := format.ColumnNames(t.GetColumns())
			if selections != nil && selections[i] != nil {
				read = selections[i].GetColumns()
			}
			readers[t.GetFiles()].WarnLossyColumns(read)
		}
	})
}

// warnOfLossyOutput adds a note if the result will lose information that a Parquet or Arrow input has. It checks the
// source and all side tables.
func (b *stageBuilder) warnOfLossyOutput(result pb.Format) {
	for _, in := range b.inferredInputs() {
		if in.columns == nil { // no query reads this input
			in.inferred.WarnRetypedColumns()
		}
		kept := slices.DeleteFunc(format.ColumnNames(in.columns), func(name string) bool {
			return len(b.lastOutput.columns) > 0 && format.FindColumn(b.lastOutput.columns, name) == nil
		})
		in.inferred.WarnLossyConversion(kept, result)
	}
}

// forEachQueryReading calls visit for each query that reads a table whose files pass the test matches. It gives visit
// the query's step, and the tables that passed.
func (b *stageBuilder) forEachQueryReading(matches func(files *workpb.Plan) bool, visit func(*workpb.SqlStep, []*workpb.Table)) {
	for _, stage := range b.stages {
		for i, step := range stage.GetSteps() {
			tables := slices.Clone(step.GetSql().GetTables())
			if i == 0 && step.GetSql() != nil {
				tables = append(tables, &workpb.Table{Name: "batch", Columns: step.GetSql().GetColumns(), Files: b.filesScannedBy(stage)})
			}
			tables = slices.DeleteFunc(tables, func(t *workpb.Table) bool { return !matches(t.GetFiles()) })
			if len(tables) > 0 {
				visit(step.GetSql(), tables)
			}
		}
	}
}

// filesScannedBy returns the files that a stage splits into batches; nil if there are none.
func (b *stageBuilder) filesScannedBy(stage *workpb.StagePlan) *workpb.Plan {
	if scansJobSource(stage) {
		return b.plan
	}
	for _, t := range b.tables {
		if t.GetName() == stage.GetScan().GetTable().GetName() {
			return t.GetFiles()
		}
	}
	return nil
}

// pushdownSelections returns the columns and conditions that a query needs from each of the tables. It returns nil if
// it can't tell.
func (p *planner) pushdownSelections(ctx context.Context, step *workpb.SqlStep, tables []*workpb.Table) (list []*workpb.Selection) {
	if len(step.GetBefore()) > 0 || step.GetQuery() == sql.IdentityQuery {
		return nil
	}
	plan, err := p.sqlEngine.OptimizedPlanJSON(ctx, step)
	scans, unreadable := logicalplan.ParseTableScans(plan)
	if err != nil || unreadable != nil {
		p.addNote(note.NewPlanDetail("a query fetches all columns and rows of its Parquet files, because DuckDB doesn't show what it reads"))
		return nil
	}
	for _, t := range tables {
		inFiles := func(c *workpb.Column) bool { return format.FindColumn(t.GetFiles().GetColumns(), c.GetName()) != nil }
		list = append(list, scans.PushdownSelection(t.GetName(), t.GetColumns(), inFiles))
	}
	return list
}
