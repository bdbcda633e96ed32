package planner

import (
	"context"
	"slices"

	"github.com/millrace/millrace/internal/engine/format"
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
// columns describes that output. A column of possible versions becomes a DOUBLE if the queries sum it.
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

	var input []*workpb.Column
	for _, c := range columns {
		input = append(input, &workpb.Column{Name: c.Name, Type: c.Type})
	}
	for i := range columns {
		if c := &columns[i]; c.Doubt.Exists() {
			use, err := p.traceProgramColumn(ctx, queries, input, c)
			switch {
			case err != nil:
				return classifyError(err)
			case use == sqlsplit.Computed:
				return processor.FatalWithNote(infer.DoubtfulCastNote(c, "the program's output", ", or declare its type with --columns"))
			case use == sqlsplit.OnlySummed:
				c.Type = c.Readings[0].Type
				input[i].Type = c.Type
			}
		}
	}
	return nil
}

// traceProgramColumn follows one doubtful column of a program's output through a chain of queries.
func (p *planner) traceProgramColumn(
	ctx context.Context, queries []string, input []*workpb.Column, c *textreader.Column,
) (sqlsplit.Use, error) {
	use := sqlsplit.UsedAsText
	copies := []sqlsplit.DoubtfulColumn{{Name: c.Name, Doubt: infer.ClassifyDoubt(c)}}
	for _, query := range queries {
		trace, err := sqlsplit.TraceDoubts(ctx, p.sqlEngine, query, p.queryInputTable(input), nil, copies)
		if err != nil || len(trace.Computed) > 0 {
			return sqlsplit.Computed, err
		}
		if trace.Query != query {
			use = sqlsplit.OnlySummed
		}

		// If the query is invalid for another reason, its own step reports that.
		split, err := sqlsplit.Split(ctx, p.sqlEngine, trace.Query, p.queryInputTable(input))
		switch {
		case err != nil:
			return use, ctx.Err()
		case len(trace.Suspected) > 0:
			return sqlsplit.Computed, nil
		}

		input = split.ResultColumns
		copies = nil
		for name := range trace.CopiesByResult {
			if format.FindColumn(input, name) != nil {
				copies = append(copies, sqlsplit.DoubtfulColumn{Name: name, Doubt: infer.ClassifyDoubt(c)})
			}
		}
		if len(copies) == 0 {
			break
		}
	}

	// A column can't be a number for a sum, and keep its text for the result.
	if use == sqlsplit.OnlySummed && len(copies) > 0 {
		return sqlsplit.Computed, nil
	}
	return use, nil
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
