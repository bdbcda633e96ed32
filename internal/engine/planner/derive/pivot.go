package derive

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// asEnum precedes the query for the values in a statement that creates a type.
const asEnum = " AS ENUM ("

// read parses a query. A PIVOT without a list of values has several queries, since DuckDB first
// creates types for the values. Types are the beginnings of those CREATE statements.
func (d *deriver) read(ctx context.Context, query string) (queries []any, types []string, err error) {
	queries, err = parse(ctx, d.q, query)
	if errors.Is(err, ErrNoTree) {
		return d.readPivot(ctx, query)
	}
	if len(queries) > 1 {
		err = refuse("%d statements, but only one SELECT is allowed: remove all but one", len(queries))
	}
	return queries, nil, err
}

func (d *deriver) readPivot(ctx context.Context, query string) (queries []any, types []string, err error) {
	table := " (" + duckdb.ColumnList(distinctNames(slices.Concat(d.in.Columns, d.in.Virtual))) + ")"
	tables := "CREATE TEMP TABLE input" + table + "; CREATE TEMP TABLE batch" + table
	for _, name := range d.in.Others {
		columns, err := d.q.Describe(ctx, "FROM "+quote(name))
		if err != nil {
			return nil, nil, err
		}
		tables += "; CREATE TEMP TABLE " + quote(name) + " (" + duckdb.ColumnList(columns) + ")"
	}
	statements, failed := duckdb.Statements(ctx, tables, query)
	if len(statements) == 0 {
		if kind, known := duckdb.KindOf(failed); known && kind != duckdb.KindQuery || !known && failed != nil {
			return nil, nil, failed
		}
		return nil, nil, ErrNoTree
	}
	for i, s := range statements {
		if head, values, made := strings.Cut(s, asEnum); made && strings.HasPrefix(s, "CREATE ") {
			types, statements[i] = append(types, head+asEnum), strings.TrimSuffix(values, ")")
		}
	}
	if queries, err = parse(ctx, d.q, strings.Join(statements, ";\n")); err != nil {
		return nil, nil, err
	}
	if _, _, err := check(queries, d.in.Others); err != nil {
		return nil, nil, refuse("%v", err) // without its position, which is in DuckDB's text
	}
	// The tables here are empty, so the PIVOT may have no columns yet.
	if failed != nil && !strings.Contains(failed.Error(), "SELECT list is empty") {
		return nil, nil, refusal(failed)
	}
	return queries, types, nil
}

// pivot derives a query of several statements. Its columns depend on the data, so it can't be split.
func (d *deriver) pivot(ctx context.Context, queries []any, types []string) (*Derivation, error) {
	var roots []node
	for _, query := range queries {
		roots = append(roots, overBatch(query.(node)))
	}
	texts, err := printAll(ctx, d.q, roots...)
	if err != nil {
		return nil, err
	}
	for i, head := range types {
		types[i] = head + texts[i] + ")"
	}
	return &Derivation{
		Kind: One, Before: types, Whole: texts[len(types)],
		Reason: "one batch: the columns of a PIVOT depend on all records",
	}, nil
}
