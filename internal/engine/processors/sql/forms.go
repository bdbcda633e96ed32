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
	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// tablesOf returns a query's input and its other tables.
func tablesOf(step *workpb.SqlStep) []*workpb.Table {
	return append([]*workpb.Table{{Name: "batch", Columns: step.GetColumns()}}, step.GetTables()...)
}

// ReadsForms reports whether any column of a query's tables has a workpb.Form: details of an Arrow field that
// DuckDB's types can't express.
func ReadsForms(step *workpb.SqlStep) bool {
	return slices.ContainsFunc(tablesOf(step), func(t *workpb.Table) bool { return format.HasForms(t.GetColumns()) })
}

// WithForms returns a step's result columns. If the query passes an input column through unchanged, the result
// column gets that column's workpb.Form. If DuckDB's plan doesn't show which columns pass through, WithForms
// returns the columns as they are, and false.
func (p *Planner) WithForms(ctx context.Context, step *workpb.SqlStep) ([]*workpb.Column, bool) {
	plan, err := p.bind(ctx, step, func() {})
	if err != nil {
		return step.GetResult(), false
	}
	var tables [][]*workpb.Column
	for _, t := range tablesOf(step) {
		tables = append(tables, t.GetColumns())
	}
	result := slices.Clone(step.GetResult())
	forms := plan.Forms(tables)
	for i := range min(len(result), len(forms)) {
		result[i] = proto.CloneOf(result[i])
		result[i].Form = forms[i]
	}
	return result, true
}

// bind returns the bound plan of a step's query. It creates the query's tables temporarily, and calls the function
// `meanwhile` before it drops them.
func (p *Planner) bind(ctx context.Context, step *workpb.SqlStep, meanwhile func()) (*bound.Plan, error) {
	setup := []string{"BEGIN"}
	for n, t := range tablesOf(step) {
		var values, names []string
		for _, c := range t.GetColumns() {
			values = append(values, "CAST(NULL AS "+c.GetType()+")")
			names = append(names, duckdb.QuoteName(c.GetName()))
		}
		setup = append(setup, fmt.Sprintf("DROP TABLE IF EXISTS %s; CREATE TEMP VIEW %[1]s AS FROM %s t(%s)",
			duckdb.QuoteName(t.GetName()), bound.StandIn(n, values), strings.Join(names, ", ")))
	}
	// Don't let cancellation interrupt these statements, because the next job reuses this instance.
	uninterrupted := context.WithoutCancel(ctx)
	var rows [][]string
	err := p.Exec(uninterrupted, strings.Join(append(setup, "CREATE TEMP VIEW IF NOT EXISTS input AS FROM batch"), ";"))
	if err == nil {
		rows, err = p.Rows(ctx, "SELECT json_serialize_plan(CAST(? AS VARCHAR), skip_null := true)", step.GetQuery())
		meanwhile()
	}
	if err := errors.Join(err, p.Exec(uninterrupted, "ROLLBACK")); err != nil {
		return nil, err
	}
	return bound.Read(rows[0][0], len(tablesOf(step)))
}

// planner returns a planner, which the caller closes.
func (r *run) planner() (*Planner, error) {
	if p := r.q.engine.takePlanner(); p != nil {
		return p, nil
	}
	return newPlanner(r.q.engine.opts, r.q.engine)
}

// typedColumns returns the columns for an Arrow schema, with their SQL types. It is for records whose schema the
// planner didn't know.
func typedColumns(schema *arrow.Schema) []*workpb.Column {
	columns := columnsOf(schema)
	for i, c := range columns {
		c.Type = format.FieldType(schema.Field(i))
		c.Form = format.FormOf(schema.Field(i), true)
	}
	return columns
}

// described caches a query's result columns for one set of input columns. The first batch with these input columns
// fills the cache.
type described struct {
	input  []*workpb.Column
	query  string
	result []*workpb.Column
}

// describe finds the query's result columns. It also returns the SQL to run, which casts these columns to types
// that Arrow can hold.
func (r *run) describe(ctx context.Context, i *instance) (query string, result []*workpb.Column, err error) {
	step := &workpb.SqlStep{Query: r.q.sql, Columns: r.columns, Tables: r.q.step.GetTables()}
	if len(r.columns) == 0 {
		step.Columns = r.found
	}
	same := func(a, b *workpb.Column) bool { return proto.Equal(a, b) }
	if last := r.q.described.Load(); last != nil && slices.EqualFunc(last.input, step.Columns, same) {
		return last.query, last.result, nil
	}
	step.Result, err = i.db.Describe(ctx, step.Query)
	if err != nil {
		return step.Query, nil, nil //nolint:nilerr // running the query reports the error
	}
	if len(r.in.Parts) > 0 { // without records, the types of the columns are only placeholders
		if err := checkParams(ctx, i.db.Rows, step.Query, r.a.Params); err != nil {
			return "", nil, err
		}
	}
	if r.passesPlaceholder(step.Result) {
		step.Query = "SELECT * EXCLUDE json FROM (" + step.Query + "\n)"
		step.Result = step.Result[1:]
	}
	query = exported(step.Query, step.Result)
	result = step.Result
	if ReadsForms(step) {
		result, err = r.withForms(ctx, step)
	}
	// Cache the description only for a row-by-row query. The result columns of other queries may depend on the
	// input's values.
	if err == nil && r.q.step.GetRowByRow() {
		r.q.described.Store(&described{step.Columns, query, result})
	}
	return query, result, err
}

// passesPlaceholder reports whether the query's result has several columns, of which the first is the placeholder:
// the dummy column of an input without columns.
func (r *run) passesPlaceholder(result []*workpb.Column) bool {
	hasOwn := slices.ContainsFunc(r.q.step.GetTables(), func(t *workpb.Table) bool { return format.Find(t.GetColumns(), "json") != nil })
	begins := len(result) > 1 && proto.Equal(result[0], placeholder)
	return begins && !hasOwn && slices.Contains(r.found, placeholder)
}

// withForms is like Planner.WithForms, for a result whose columns are known only at run time.
func (r *run) withForms(ctx context.Context, step *workpb.SqlStep) ([]*workpb.Column, error) {
	p, err := r.planner()
	if err != nil {
		return nil, err
	}
	defer p.Close()
	result, shown := p.WithForms(ctx, step)
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}
	if !shown && r.a.Note != nil {
		r.a.Note(note.LostForms.New())
	}
	return result, nil
}
