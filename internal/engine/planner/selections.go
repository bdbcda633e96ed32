package planner

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/describe"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func (b *builder) isRemoteParquet(files *workpb.Plan) bool {
	return files.GetFormat() == pb.Format_FORMAT_PARQUET && (b.deps.ForHosts || slices.ContainsFunc(files.GetFragments(), source.IsObject))
}

// addSelections tells each query's step which parts of remote Parquet files it needs.
func (b *builder) addSelections(ctx context.Context) {
	b.eachQueryOver(b.isRemoteParquet, func(step *workpb.SqlStep, tables []*workpb.Table) {
		step.Selections = b.selections(ctx, step, tables)
	})
}

// noteReadLosses adds notes about information that the queries lose when they read columns, even if those columns
// are not in the result.
func (b *builder) noteReadLosses(ctx context.Context) {
	readers := map[*workpb.Plan]*describe.Input{}
	for _, in := range b.describedInputs() {
		readers[in.files] = in.described
	}
	loses := func(files *workpb.Plan) bool { return readers[files] != nil && readers[files].MayLose() }
	b.eachQueryOver(loses, func(step *workpb.SqlStep, tables []*workpb.Table) {
		selections := b.selections(ctx, step, tables)
		for i, t := range tables {
			read := format.NamesOf(t.GetColumns())
			if selections != nil && selections[i] != nil {
				read = selections[i].GetColumns()
			}
			readers[t.GetFiles()].NoteLost(read)
		}
	})
}

// noteLosses adds a note if the result will lose information that a Parquet or Arrow input has. It checks the
// source and all side tables.
func (b *builder) noteLosses(result pb.Format) {
	for _, in := range b.describedInputs() {
		if in.columns == nil { // no query reads this input
			in.described.NoteRetyped()
		}
		kept := slices.DeleteFunc(format.NamesOf(in.columns), func(name string) bool {
			return len(b.flow.columns) > 0 && format.Find(b.flow.columns, name) == nil
		})
		in.described.NoteLosses(kept, result)
	}
}

// eachQueryOver calls visit for each query that reads a table whose files pass the test matches. It gives visit
// the query's step, and the tables that passed.
func (b *builder) eachQueryOver(matches func(files *workpb.Plan) bool, visit func(*workpb.SqlStep, []*workpb.Table)) {
	for _, stage := range b.stages {
		for i, step := range stage.GetSteps() {
			tables := slices.Clone(step.GetSql().GetTables())
			if i == 0 && step.GetSql() != nil {
				tables = append(tables, &workpb.Table{Name: "batch", Columns: step.GetSql().GetColumns(), Files: b.scannedBy(stage)})
			}
			tables = slices.DeleteFunc(tables, func(t *workpb.Table) bool { return !matches(t.GetFiles()) })
			if len(tables) > 0 {
				visit(step.GetSql(), tables)
			}
		}
	}
}

// scannedBy returns the files that a stage splits into batches; nil if there are none.
func (b *builder) scannedBy(stage *workpb.StagePlan) *workpb.Plan {
	if scansInput(stage) {
		return b.plan
	}
	for _, t := range b.tables {
		if t.GetName() == stage.GetScan().GetTable().GetName() {
			return t.GetFiles()
		}
	}
	return nil
}

// selections returns the columns and conditions that a query needs from each of the tables. It returns nil if it can't
// tell.
func (p *planner) selections(ctx context.Context, step *workpb.SqlStep, tables []*workpb.Table) (list []*workpb.Selection) {
	if len(step.GetBefore()) > 0 || step.GetQuery() == sql.Table {
		return nil
	}
	plan, err := p.queries.Optimized(ctx, step)
	scans, unreadable := bound.ReadScans(plan)
	if err != nil || unreadable != nil {
		p.addNote(note.Detail("a query fetches all columns and rows of its Parquet files, because DuckDB doesn't show what it reads"))
		return nil
	}
	for _, t := range tables {
		inFiles := func(c *workpb.Column) bool { return format.Find(t.GetFiles().GetColumns(), c.GetName()) != nil }
		list = append(list, scans.Selection(t.GetName(), t.GetColumns(), inFiles))
	}
	return list
}
