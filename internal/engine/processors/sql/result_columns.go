package sql

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file determines the columns of a query's result. Usually the planner does so in advance. However, if the input's
// columns are known only at run time, as after a function, the worker infers the result from the first records.

// batchAndOtherTables returns a query's input and its other tables.
func batchAndOtherTables(step *workpb.SqlStep) []*workpb.Table {
	return append([]*workpb.Table{{Name: "batch", Columns: step.GetColumns()}}, step.GetTables()...)
}

// ReadsFieldMetadata reports whether any column of a query's tables has a workpb.Form: details of an Arrow field that
// DuckDB's types can't express.
func ReadsFieldMetadata(step *workpb.SqlStep) bool {
	return slices.ContainsFunc(batchAndOtherTables(step), func(t *workpb.Table) bool { return format.HasFieldMetadata(t.GetColumns()) })
}

// InferFieldMetadata returns a step's result columns. If the query passes an input column through unchanged, the result
// column gets that column's workpb.Form. If DuckDB's plan doesn't show which columns pass through, InferFieldMetadata
// returns the columns as they are, and false.
func (p *Planner) InferFieldMetadata(ctx context.Context, step *workpb.SqlStep) ([]*workpb.Column, bool) {
	plan, err := p.bindQuery(ctx, step, func() {})
	if err != nil {
		return step.GetResult(), false
	}

	var tables [][]*workpb.Column
	for _, t := range batchAndOtherTables(step) {
		tables = append(tables, t.GetColumns())
	}
	result := slices.Clone(step.GetResult())
	forms := plan.ResultFieldMetadata(tables)
	for i := range min(len(result), len(forms)) {
		result[i] = proto.CloneOf(result[i])
		result[i].Form = forms[i]
	}
	return result, true
}

// bindQuery returns the bound plan of a step's query. It creates the query's tables temporarily, and calls the function
// whileTablesExist before it drops them.
func (p *Planner) bindQuery(ctx context.Context, step *workpb.SqlStep, whileTablesExist func()) (*logicalplan.Plan, error) {
	setup := []string{"BEGIN"}
	for n, t := range batchAndOtherTables(step) {
		var values, names []string
		for _, c := range t.GetColumns() {
			values = append(values, "CAST(NULL AS "+c.GetType()+")")
			names = append(names, duckdb.QuoteName(c.GetName()))
		}
		setup = append(setup, fmt.Sprintf("DROP TABLE IF EXISTS %s; CREATE TEMP VIEW %[1]s AS FROM %s t(%s)",
			duckdb.QuoteName(t.GetName()), logicalplan.PlaceholderTableSQL(n, values), strings.Join(names, ", ")))
	}

	// Don't let cancellation interrupt these statements, because the next job reuses this instance.
	uninterrupted := context.WithoutCancel(ctx)
	var rows [][]string
	err := p.Exec(uninterrupted, strings.Join(append(setup, "CREATE TEMP VIEW IF NOT EXISTS input AS FROM batch"), ";"))
	if err == nil {
		rows, err = p.Rows(ctx, "SELECT json_serialize_plan(CAST(? AS VARCHAR), skip_null := true)", step.GetQuery())
		whileTablesExist()
	}
	if err := errors.Join(err, p.Exec(uninterrupted, "ROLLBACK")); err != nil {
		return nil, err
	}
	return logicalplan.Parse(rows[0][0], len(batchAndOtherTables(step)))
}

// acquirePlanner returns a planner, which the caller closes.
func (r *queryRun) acquirePlanner() (*Planner, error) {
	if p := r.step.engine.takeIdlePlanner(); p != nil {
		return p, nil
	}
	return newPlanner(r.step.engine.opts, r.step.engine)
}

// typedColumnsFromSchema returns the columns for an Arrow schema, with their SQL types. It is for records whose schema
// the planner didn't know.
func typedColumnsFromSchema(schema *arrow.Schema) []*workpb.Column {
	columns := columnsFromSchema(schema)
	for i, c := range columns {
		c.Type = format.FieldSQLType(schema.Field(i))
		c.Form = format.ExtractFieldMetadata(schema.Field(i), true)
	}
	return columns
}

// inferredResult caches a query's result columns for one set of input columns. The first batch with these input columns
// fills the cache.
type inferredResult struct {
	inputColumns  []*workpb.Column
	query         string
	resultColumns []*workpb.Column
}

// inferResultColumns finds the query's result columns. It also returns the SQL to run, which casts these columns to
// types that Arrow can hold.
func (r *queryRun) inferResultColumns(ctx context.Context, i *instance) (query string, result []*workpb.Column, err error) {
	step := &workpb.SqlStep{Query: r.step.sql, Columns: r.inputColumns, Tables: r.step.spec.GetTables()}
	if len(r.inputColumns) == 0 {
		step.Columns = r.inferredInputColumns
	}
	same := func(a, b *workpb.Column) bool { return proto.Equal(a, b) }
	if last := r.step.lastInferredResult.Load(); last != nil && slices.EqualFunc(last.inputColumns, step.Columns, same) {
		return last.query, last.resultColumns, nil
	}

	step.Result, err = i.db.Describe(ctx, step.Query)
	if err != nil {
		return step.Query, nil, nil //nolint:nilerr // running the query reports the error
	}
	if len(r.in.Parts) > 0 { // without records, the types of the columns are only placeholders
		if err := checkParams(ctx, i.db.Rows, step.Query, r.attempt.Params); err != nil {
			return "", nil, err
		}
	}

	if r.resultHasPlaceholderColumn(step.Result) {
		step.Query = "SELECT * EXCLUDE json FROM (" + step.Query + "\n)"
		step.Result = step.Result[1:]
	}
	query = wrapWithArrowCasts(step.Query, step.Result)
	result = step.Result
	if ReadsFieldMetadata(step) {
		result, err = r.inferFieldMetadata(ctx, step)
	}

	// Cache the description only for a row-by-row query. The result columns of other queries may depend on the
	// input's values.
	if err == nil && r.step.spec.GetRowByRow() {
		r.step.lastInferredResult.Store(&inferredResult{step.Columns, query, result})
	}
	return query, result, err
}

// resultHasPlaceholderColumn reports whether the query's result has several columns, of which the first is the
// placeholder: the dummy column of an input without columns.
func (r *queryRun) resultHasPlaceholderColumn(result []*workpb.Column) bool {
	hasJSONColumn := func(t *workpb.Table) bool { return format.FindColumn(t.GetColumns(), "json") != nil }
	mayComeFromOtherTable := slices.ContainsFunc(r.step.spec.GetTables(), hasJSONColumn)
	beginsWithPlaceholder := len(result) > 1 && proto.Equal(result[0], format.PlaceholderColumn)
	return beginsWithPlaceholder && !mayComeFromOtherTable && slices.Contains(r.inferredInputColumns, format.PlaceholderColumn)
}

// isPlaceholderResult reports whether a query's result has only the placeholder column, and no rows.
func (r *queryRun) isPlaceholderResult(ctx context.Context, i *instance, query string) bool {
	if !format.IsPlaceholderSchema(r.resultColumns) {
		return false
	}
	rows, err := i.db.Rows(ctx, "SELECT 1 FROM ("+query+"\n) LIMIT 1")
	return err == nil && len(rows) == 0
}

// inferFieldMetadata is like Planner.InferFieldMetadata, for a result whose columns are known only at run time.
func (r *queryRun) inferFieldMetadata(ctx context.Context, step *workpb.SqlStep) ([]*workpb.Column, error) {
	p, err := r.acquirePlanner()
	if err != nil {
		return nil, err
	}
	defer p.Close()

	result, isInferred := p.InferFieldMetadata(ctx, step)
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	if !isInferred && r.attempt.EmitNote != nil {
		r.attempt.EmitNote(note.LostForms.New())
	}
	return result, nil
}
