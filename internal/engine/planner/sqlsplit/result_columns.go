package sqlsplit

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

// This file asks DuckDB for the names and types of a query's result columns. The input doesn't exist during planning,
// so each table is first replaced by an empty subquery with the same columns.

// resultColumns returns the columns of a query's result. inputColumns gives the columns of `input` and `batch`.
func (sp *splitter) resultColumns(ctx context.Context, root node, inputColumns []*workpb.Column) ([]*workpb.Column, error) {
	query, err := sp.printWithEmptyTables(ctx, root, inputColumns)
	if err != nil {
		return nil, err
	}
	columns, err := sp.querier.Describe(ctx, "("+query+")")
	if err != nil {
		return nil, toQueryError(err)
	}
	return columns, nil
}

// checkNoUntypedNulls returns an unsplittableError if a subquery has a column of untyped NULLs. The outer query may use
// such a column as any type, but DuckDB would store the subquery's result as INTEGER.
func (sp *splitter) checkNoUntypedNulls(ctx context.Context, subquery node, columns []*workpb.Column) error {
	// DuckDB describes an untyped NULL as INTEGER. Only typeof reveals it, and the outer join supplies a row to call it
	// on.
	if !slices.ContainsFunc(columns, func(c *workpb.Column) bool { return strings.Contains(c.GetType(), "INTEGER") }) {
		return nil
	}

	query, err := sp.printWithEmptyTables(ctx, subquery, sp.columns)
	if err != nil {
		return err
	}
	types, err := sp.querier.Rows(ctx, "SELECT typeof(COLUMNS(*)) FROM (SELECT 1) LEFT JOIN (FROM ("+query+") LIMIT 0) ON false")
	if err != nil || strings.Contains(strings.Join(types[0], ""), `"NULL"`) {
		return cmp.Or(ctx.Err(), error(unsplittableError("a subquery has a NULL without a type: write NULL::VARCHAR, for example")))
	}
	return nil
}

// printWithEmptyTables returns a query's text with empty tables in place of its data.
func (sp *splitter) printWithEmptyTables(ctx context.Context, root node, inputColumns []*workpb.Column) (string, error) {
	return sp.printReplacingTables(ctx, root, func(_ int, table node) string {
		if r := sp.relationsByName[tableName(table)]; r != nil {
			return "(" + emptyTableQuery(r.Columns) + ")"
		} else if isInputTable(table) {
			return "(" + emptyTableQuery(inputColumns) + ")"
		}
		return ""
	})
}

// printReplacingTables returns a query's text with its tables replaced by other SQL. The tables keep their aliases.
//
// The standIn callback gets a copy of each table's node and the table's index in allTableRefs. It returns the
// replacement, or "" to keep the table. The replacement is pasted into the printed text instead of the tree,
// because it is often larger than the query, and trees are slow to parse and print.
func (sp *splitter) printReplacingTables(ctx context.Context, root node, standIn func(i int, table node) string) (string, error) {
	root = cloneNode(root)
	var tables []node
	for n := range allNodes(root) {
		delete(n, "query_location")
		if isTable(n) {
			tables = append(tables, n)
		}
	}

	standIns := make([]string, len(tables))
	for i, table := range tables {
		standIns[i] = standIn(i, table)
	}
	return sp.printCache.getOrCompute(encodeTree(node{"query": root, "tables": standIns}), func() (string, error) {
		var pairs []string
		for i, table := range tables {
			if standIns[i] != "" {
				marker := newPlaceholderName()
				table["alias"] = aliasOrName(table)
				table["table_name"] = marker
				pairs = append(pairs, marker, standIns[i])
			}
		}
		printed, err := printQuery(ctx, sp.querier, root)
		return strings.NewReplacer(pairs...).Replace(printed), err
	})
}

// resultColumnsOfSQL is like resultColumns, but takes a query's text instead of its parse tree.
func (sp *splitter) resultColumnsOfSQL(ctx context.Context, query string, inputColumns []*workpb.Column) ([]*workpb.Column, error) {
	root, err := parseQuery(ctx, sp.querier, query)
	if err != nil {
		return nil, err
	}
	return sp.resultColumns(ctx, root, inputColumns)
}

func emptyTableQuery(columns []*workpb.Column) string {
	return duckdb.SelectNullsSQL(columns) + " WHERE false"
}

// isInputTable reports whether n is the table input or batch.
func isInputTable(n node) bool {
	return isTable(n) && (tableName(n) == inputTableName || tableName(n) == batchTableName)
}

// aliasOrName returns the name by which a query refers to a table.
func aliasOrName(n node) string { return cmp.Or(stringField(n, "alias"), stringField(n, "table_name")) }

// renameInputToBatch makes a query read batch in place of input, and returns it.
func renameInputToBatch(root node) node {
	for n := range allNodes(root) {
		if isInputTable(n) {
			n["alias"] = aliasOrName(n)
			n["table_name"] = batchTableName
		}
	}
	return root
}

// toQueryError turns DuckDB's error about a query into a *QueryError, unless the context has ended.
func toQueryError(err error) error {
	if errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return err
	}
	message, _, _ := strings.Cut(err.Error(), "\n\nLINE ")
	return queryErrorf("%s", strings.TrimSpace(message))
}

// bindOriginalQuery returns the result columns of a query's original text, or a *QueryError with DuckDB's error
// message. The result may have too many columns, because `*` also expands to the virtual columns here.
func (sp *splitter) bindOriginalQuery(ctx context.Context, query string) ([]*workpb.Column, error) {
	columns, err := sp.querier.Describe(ctx, sp.wrapWithEmptyInput(query))
	if err != nil && ctx.Err() == nil {
		// The wrapper takes one line, plus any line breaks in its two copies of the column list.
		insertedLines := 1 + 2*strings.Count(emptyTableQuery(sp.columns), "\n")
		return nil, queryErrorf("%s", adjustErrorLineNumber(err.Error(), insertedLines))
	}
	return columns, err
}

// wrapWithEmptyInput wraps a query so that `input` and `batch` are empty tables. The query must have passed
// checkTablesAndCalls. Its text starts on a new line in the result.
func (sp *splitter) wrapWithEmptyInput(query string) string {
	return fmt.Sprintf("WITH input AS (%s), batch AS (%[1]s) SELECT * FROM (\n%s\n)", emptyTableQuery(sp.columns), strings.TrimRight(query, "; \t\r\n"))
}

// adjustErrorLineNumber corrects the line number in DuckDB's error message, after the given number of lines were
// inserted above the query.
func adjustErrorLineNumber(message string, lines int) string {
	before, after, found := strings.Cut(message, "\nLINE ")
	line, rest, _ := strings.Cut(after, ":")
	n, err := strconv.Atoi(line)
	if !found || err != nil {
		return message
	}

	// If the number gets shorter, move the caret on the next line to the left by as many characters.
	now := strconv.Itoa(n - lines)
	quoted, caret, _ := strings.Cut(rest, "\n")
	return before + "\nLINE " + now + ":" + quoted + "\n" + strings.TrimPrefix(caret, strings.Repeat(" ", len(line)-len(now)))
}

// restoreColumnNames gives columns the names that they have in the original query text, and reports whether any name
// changed. The names can differ because DuckDB names a column after its expression, and reprinting changes the
// text of lambdas and subqueries.
func (sp *splitter) restoreColumnNames(columns, written []*workpb.Column) (renamed bool) {
	written = sp.dropVirtualColumnsFromStar(columns, written)
	if len(columns) != len(written) {
		return false // the columns can't be paired, so keep the current names
	}

	seen := map[string]bool{}
	names := map[string]string{}
	for i, c := range columns {
		name := c.GetName()
		if !seen[foldCase(name)] && !sp.isVirtualColumn(name) {
			// Take the name of the first occurrence, because DuckDB appends a number to repeated names.
			names[name] = written[i].GetName()
		}
		seen[foldCase(name)] = true
		if now, ok := names[name]; ok {
			c.Name = now
			renamed = renamed || now != name
		}
	}
	return renamed
}

// dropVirtualColumnsFromStar returns the `written` columns without the virtual columns that `*` added.
func (sp *splitter) dropVirtualColumnsFromStar(columns, written []*workpb.Column) []*workpb.Column {
	var out []*workpb.Column
	for _, c := range written {
		// Keep a virtual column only where the rewritten query has one too. DuckDB renames a repeated name, as in
		// filename_1.
		next := len(out)
		expectsVirtual := next < len(columns) && sp.isVirtualColumn(columns[next].GetName())
		if expectsVirtual || !sp.isVirtualColumn(strings.TrimRight(c.GetName(), "_0123456789")) {
			out = append(out, c)
		}
	}
	return out
}
