package derive

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/millrace/millrace/worker/duckdb"
)

// asEnum precedes the query for the values in a statement that creates a type.
const asEnum = " AS ENUM ("

// read parses a query. For a PIVOT without a list of values, the tree has several statements, since
// DuckDB first creates types for the values. Types are the beginnings of those statements.
func (d *deriver) read(ctx context.Context, query string) (t *tree, types []string, err error) {
	t, err = parse(ctx, d.q, query)
	if errors.Is(err, errNoTree) {
		return d.readPivot(ctx, query)
	}
	if err != nil {
		return nil, nil, err
	}
	if n := len(list(t.document, "statements")); n > 1 {
		return nil, nil, refuse("%d statements, but only one SELECT is allowed: remove all but one", n)
	}
	return t, nil, nil
}

func (d *deriver) readPivot(ctx context.Context, query string) (t *tree, types []string, err error) {
	table := " (" + duckdb.ColumnList(distinctNames(slices.Concat(d.in.Columns, d.in.Virtual))) + ")"
	statements, failed := duckdb.Statements(ctx, "CREATE TEMP TABLE input"+table+"; CREATE TEMP TABLE batch"+table, query)
	if len(statements) == 0 {
		if kind, known := duckdb.KindOf(failed); known && kind != duckdb.KindQuery || !known && failed != nil {
			return nil, nil, failed
		}
		return nil, nil, errNoTree
	}
	for i, s := range statements {
		if head, values, made := strings.Cut(s, asEnum); made && strings.HasPrefix(s, "CREATE ") {
			types, statements[i] = append(types, head+asEnum), strings.TrimSuffix(values, ")")
		}
	}
	if t, err = parse(ctx, d.q, strings.Join(statements, ";\n")); err != nil {
		return nil, nil, err
	}
	if _, _, err := check(t.document, d.in.Others); err != nil {
		return nil, nil, refuse("%v", err) // its place is one in DuckDB's text
	}
	// Without values there may be no columns; there will be.
	if failed != nil && !strings.Contains(failed.Error(), "SELECT list is empty") {
		return nil, nil, refusal(failed)
	}
	return t, types, nil
}

// pivot derives a query of several statements. Its columns depend on the data, so it can't be split.
func (d *deriver) pivot(ctx context.Context, t *tree, types []string) (*Derivation, error) {
	overBatch(t.document)
	trees := make([]*tree, 0, len(types)+1)
	for _, s := range nodes(t.document, "statements") {
		trees = append(trees, statement(child(s, "node")))
	}
	queries, err := printed(ctx, d.q, trees...)
	if err != nil {
		return nil, err
	}
	for i, head := range types {
		types[i] = head + queries[i] + ")"
	}
	return &Derivation{
		Kind: One, Before: types, Whole: queries[len(types)],
		Reason: "one batch: the columns of a PIVOT depend on all records",
	}, nil
}
