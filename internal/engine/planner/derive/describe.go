package derive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// describe returns the columns of a query's answer. The `over` argument gives the columns of `input` and `batch`.
func (d *deriver) describe(ctx context.Context, root node, over []*workpb.Column) ([]*workpb.Column, error) {
	query, err := d.overNoRows(ctx, root, over)
	if err != nil {
		return nil, err
	}
	columns, err := d.q.Describe(ctx, "("+query+")")
	if err != nil {
		return nil, refusal(err)
	}
	return columns, nil
}

// checkTyped returns an unsplittable error if a subquery has a column of untyped NULLs. The outer query may use
// such a column as any type, but DuckDB would store the subquery's result as INTEGER.
func (d *deriver) checkTyped(ctx context.Context, subquery node, columns []*workpb.Column) error {
	if !slices.ContainsFunc(columns, func(c *workpb.Column) bool { return strings.Contains(c.GetType(), "INTEGER") }) {
		return nil
	}
	query, err := d.overNoRows(ctx, subquery, d.columns)
	if err != nil {
		return err
	}
	types, err := d.q.Rows(ctx, "SELECT typeof(COLUMNS(*)) FROM (SELECT 1) LEFT JOIN (FROM ("+query+") LIMIT 0) ON false")
	if err != nil || strings.Contains(strings.Join(types[0], ""), `"NULL"`) {
		return cmp.Or(ctx.Err(), error(unsplittable("a subquery has a NULL without a type: write NULL::VARCHAR, for example")))
	}
	return nil
}

// overNoRows returns a query's text with empty tables in place of its data.
func (d *deriver) overNoRows(ctx context.Context, root node, over []*workpb.Column) (string, error) {
	return d.printOver(ctx, root, func(_ int, table node) string {
		if r := d.relations[tableName(table)]; r != nil {
			return "(" + emptyTable(r.Columns) + ")"
		} else if isData(table) {
			return "(" + emptyTable(over) + ")"
		}
		return ""
	})
}

// printOver returns a query's text with its tables replaced by other SQL. The tables keep their aliases.
//
// The standIn callback gets a copy of each table's node and the table's index in tablesBelow. It returns the
// replacement, or "" to keep the table. The replacement is pasted into the printed text instead of the tree,
// because it is often larger than the query, and trees are slow to parse and print.
func (d *deriver) printOver(ctx context.Context, root node, standIn func(i int, table node) string) (string, error) {
	root = copyOf(root)
	var tables []node
	for n := range objects(root) {
		delete(n, "query_location")
		if isTable(n) {
			tables = append(tables, n)
		}
	}
	standIns := make([]string, len(tables))
	for i, table := range tables {
		standIns[i] = standIn(i, table)
	}
	return d.printed.get(encode(node{"query": root, "tables": standIns}), func() (string, error) {
		var pairs []string
		for i, table := range tables {
			if standIns[i] != "" {
				marker := newMarker()
				table["alias"] = alias(table)
				table["table_name"] = marker
				pairs = append(pairs, marker, standIns[i])
			}
		}
		printed, err := printOne(ctx, d.q, root)
		return strings.NewReplacer(pairs...).Replace(printed), err
	})
}

// describeText is like describe, but takes a query's text instead of its parse tree.
func (d *deriver) describeText(ctx context.Context, query string, over []*workpb.Column) ([]*workpb.Column, error) {
	root, err := parseOne(ctx, d.q, query)
	if err != nil {
		return nil, err
	}
	return d.describe(ctx, root, over)
}

func emptyTable(columns []*workpb.Column) string { return duckdb.SelectNulls(columns) + " WHERE false" }

// isData reports whether n is the table input or batch.
func isData(n node) bool {
	return isTable(n) && (tableName(n) == wholeInput || tableName(n) == microBatch)
}

// alias returns the name by which a query refers to a table.
func alias(n node) string { return cmp.Or(text(n, "alias"), text(n, "table_name")) }

// overBatch makes a query read batch in place of input, and returns it.
func overBatch(root node) node {
	for n := range objects(root) {
		if isData(n) {
			n["alias"] = alias(n)
			n["table_name"] = microBatch
		}
	}
	return root
}

// refusal turns DuckDB's error about a query into a *Refusal, unless the context has ended.
func refusal(err error) error {
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	message, _, _ := strings.Cut(err.Error(), "\n\nLINE ")
	return refuse("%s", strings.TrimSpace(message))
}

// bind returns the result columns of a query's original text, or a refusal with DuckDB's error message. The result
// may have too many columns, because `*` also expands to the virtual columns here.
func (d *deriver) bind(ctx context.Context, query string) ([]*workpb.Column, error) {
	columns, err := d.q.Describe(ctx, d.overEmptyInput(query))
	if err != nil && ctx.Err() == nil {
		return nil, refuse("%s", moved(err.Error(), 1+2*strings.Count(emptyTable(d.columns), "\n")))
	}
	return columns, err
}

// overEmptyInput wraps a query so that `input` and `batch` are empty tables. The query must have passed check. Its
// text starts on a new line in the result.
func (d *deriver) overEmptyInput(query string) string {
	return fmt.Sprintf("WITH input AS (%s), batch AS (%[1]s) SELECT * FROM (\n%s\n)", emptyTable(d.columns), strings.TrimRight(query, "; \t\r\n"))
}

// moved corrects the line number in DuckDB's error message, after the given number of lines were inserted above
// the query.
func moved(message string, lines int) string {
	before, after, found := strings.Cut(message, "\nLINE ")
	line, rest, _ := strings.Cut(after, ":")
	n, err := strconv.Atoi(line)
	if !found || err != nil {
		return message
	}
	now := strconv.Itoa(n - lines)
	quoted, caret, _ := strings.Cut(rest, "\n")
	return before + "\nLINE " + now + ":" + quoted + "\n" + strings.TrimPrefix(caret, strings.Repeat(" ", len(line)-len(now)))
}

// nameAsWritten gives columns the names that they have in the original query text, and reports whether any name
// changed. The names can differ because DuckDB names a column after its expression, and reprinting changes the
// text of lambdas and subqueries.
func (d *deriver) nameAsWritten(columns, written []*workpb.Column) (renamed bool) {
	written = d.unstarred(columns, written)
	if len(columns) != len(written) {
		return false // the columns can't be paired, so keep the current names
	}
	seen := map[string]bool{}
	names := map[string]string{}
	for i, c := range columns {
		name := c.GetName()
		if !seen[fold(name)] && !d.isVirtual(name) {
			// Take the name of the first occurrence, because DuckDB appends a number to repeated names.
			names[name] = written[i].GetName()
		}
		seen[fold(name)] = true
		if now, ok := names[name]; ok {
			c.Name = now
			renamed = renamed || now != name
		}
	}
	return renamed
}

// unstarred returns the `written` columns without the virtual columns that `*` added.
func (d *deriver) unstarred(columns, written []*workpb.Column) []*workpb.Column {
	var out []*workpb.Column
	for _, c := range written {
		next := len(out)
		added := next == len(columns) || !d.isVirtual(columns[next].GetName())
		if !added || !d.isVirtual(strings.TrimRight(c.GetName(), "_0123456789")) {
			out = append(out, c)
		}
	}
	return out
}
