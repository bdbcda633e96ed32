package planner

import (
	"context"
	"slices"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source/infer"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The undeclared columns of a program's output are known only when the program has run, so the planner can't check what
// queries do with the doubtful ones. Instead, it hands the queries to the step that parses the output, and that step
// calls ResolveProgramDoubts if it finds such a column.

// recordQueryOfProgramOutput adds the current node's query to Printed.Queries, if it reads the undeclared columns of a
// program directly or through other queries.
func (b *stageBuilder) recordQueryOfProgramOutput(query string) {
	if len(b.lastOutput.columns) > 0 {
		return
	}
	b.node.programOutput = b.lastOutput.framedOutput
	if b.node.programOutput == nil {
		b.node.programOutput = b.inputNode.programOutput
	}
	if settings := b.node.programOutput; settings != nil {
		settings.Queries = append(settings.Queries, query)
	}
}

// ResolveProgramDoubts fails if a chain of queries computes with a doubtful column of a program's output. The argument
// columns describes that output. A column of possible versions becomes a DOUBLE if the queries sum it, and don't
// need its text.
func ResolveProgramDoubts(ctx context.Context, job *workpb.JobContext, deps Deps, queries []string, columns []textreader.Column) error {
	p := newPlanner(job, deps)
	defer p.close()
	if err := p.ensureSQLEngine(ctx); err != nil {
		return err
	}
	for _, t := range tablesOfSteps(job.GetPlan()) {
		p.tables = append(p.tables, t)
		if err := p.sqlEngine.DeclareTable(ctx, t); err != nil {
			return err
		}
	}

	uses, err := p.traceProgramColumns(ctx, queries, columns)
	if err != nil {
		return classifyError(err)
	}
	for i, use := range uses {
		switch c := &columns[i]; use {
		case sqlsplit.Computed:
			return processor.FatalWithNote(infer.DoubtfulCastNote(c, "the program's output", ", or declare its type with --columns"))
		case sqlsplit.ReadAsNumber:
			c.Type = c.Readings[0].Type
		}
	}
	return nil
}

// traceProgramColumns returns what a chain of queries does with each column of a program's output. It follows all
// doubtful columns together, because a query that sums one of them can't be analyzed for the others alone.
func (p *planner) traceProgramColumns(ctx context.Context, queries []string, columns []textreader.Column) ([]sqlsplit.Use, error) {
	var input []*workpb.Column
	var copies []sqlsplit.DoubtfulColumn
	var origins []int // for each of the copies, its index in columns
	for i, c := range columns {
		input = append(input, &workpb.Column{Name: c.Name, Type: c.Type})
		if c.Doubt.Exists() {
			copies = append(copies, sqlsplit.DoubtfulColumn{Name: c.Name, Doubt: infer.ClassifyDoubt(&c)})
			origins = append(origins, i)
		}
	}

	uses := make([]sqlsplit.Use, len(columns))
	record := func(indexes []int, use sqlsplit.Use) {
		for _, i := range indexes {
			uses[origins[i]] = max(uses[origins[i]], use)
		}
	}
	var spelled []int // the indexes of the columns whose text matters
	for _, query := range queries {
		trace, err := sqlsplit.TraceDoubts(ctx, p.sqlEngine, query, p.queryInputTable(input), nil, copies)
		if err != nil {
			return nil, err
		}
		record(trace.Computed, sqlsplit.Computed)
		record(trace.Summed, sqlsplit.ReadAsNumber)
		for _, i := range trace.Spelled {
			spelled = append(spelled, origins[i])
		}

		// If the query is invalid for another reason, its own step reports that.
		split, err := sqlsplit.Split(ctx, p.sqlEngine, trace.Query, p.queryInputTable(input))
		if err != nil {
			return uses, ctx.Err()
		}
		record(trace.Suspected, sqlsplit.Computed)

		earlierCopies, earlierOrigins := copies, origins
		copies, origins = nil, nil
		input = split.ResultColumns
		for part, indexes := range trace.CopiesByResult {
			for _, i := range indexes {
				copies = append(copies, sqlsplit.DoubtfulColumn{Name: part.Name, Field: part.Field, Doubt: earlierCopies[i].Doubt})
				origins = append(origins, earlierOrigins[i])
			}
		}
	}

	// A column can't be a number for a sum, and keep its text for another expression or for the result.
	for _, i := range slices.Concat(spelled, origins) {
		if uses[i] == sqlsplit.ReadAsNumber {
			uses[i] = sqlsplit.Computed
		}
	}
	return uses, nil
}

// tablesOfSteps returns the tables that the steps of a plan read, each once.
func tablesOfSteps(plan *workpb.Plan) (tables []*workpb.Table) {
	for _, stage := range plan.GetStages() {
		for _, step := range stage.GetSteps() {
			for _, t := range step.GetSql().GetTables() {
				if !slices.ContainsFunc(tables, func(known *workpb.Table) bool { return known.GetName() == t.GetName() }) {
					tables = append(tables, t)
				}
			}
		}
	}
	return tables
}
