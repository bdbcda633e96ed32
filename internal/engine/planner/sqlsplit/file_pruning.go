package sqlsplit

import (
	"context"
	"slices"
	"strings"
)

// File pruning skips the files that a query's WHERE clause excludes. It uses the conditions on columns that are
// constant within a file, such as filename or a partition column. For example, WHERE year = 2024 AND price > 10 yields
// the file condition year = 2024 if the files are partitioned by year.

// TableFileCondition returns the condition by which a query can skip files of one of the job's other tables, as
// SplitPlan.FileCondition does for the input. The perFile argument names the table's columns that are constant
// within each file. Split must have accepted the query. A table without a name means the input.
func TableFileCondition(
	ctx context.Context, q Querier, query string, in Input, table *Relation, perFile []string,
) (string, error) {
	sp := &splitter{querier: q, input: in, relationsByName: map[string]*Relation{}}
	if table.Name != "" {
		sp.relationsByName[foldCase(table.Name)] = table
	}

	queries, err := sp.parseWithPivotQueries(ctx, query)
	if err != nil {
		return "", err
	}
	if err := sp.resolveVirtualColumns(ctx, queries); err != nil {
		return "", err
	}
	if err := sp.rewriteClockKeywords(ctx, queries[len(queries)-1].(node)); err != nil {
		return "", err
	}
	return sp.findFileCondition(ctx, queries, isTableNamed(table.Name), func(name string) bool { return hasName(perFile, name) })
}

// isTableNamed returns a predicate that matches references to the named table. An empty name means the input.
func isTableNamed(name string) func(node) bool {
	if name == "" {
		return isInputTable
	}
	return func(n node) bool { return isTable(n) && sameName(tableName(n), name) }
}

// findFileCondition returns the SQL of a condition by which a query can skip files, or "" if there is none. It
// consists of the WHERE conditions that use only columns that are constant within each file. Records that don't
// satisfy it don't affect the result.
func (sp *splitter) findFileCondition(
	ctx context.Context, queries []any, isRead func(node) bool, isPerFile func(string) bool,
) (string, error) {
	tables := findNodes(queries, isRead)
	if len(tables) != 1 || enclosingSelect(tables[0]) == nil {
		return "", nil
	}

	// Select the candidate conditions by the names that they use.
	root := queries[len(queries)-1].(node)
	table := tables[0].node
	found := slices.DeleteFunc(conjuncts(child(enclosingSelect(tables[0]).node, "where_clause")), func(e node) bool {
		return !refersOnlyToColumns(e, table, func(name string, _ bool) bool { return isPerFile(name) })
	})
	if len(found) == 0 {
		return "", nil
	}

	// Keep those that, according to the bound plan, can be applied directly to the table's scan.
	applicable := sp.scanConditionDigests(ctx, root, slices.IndexFunc(allTableRefs(root), isRead))
	found = slices.DeleteFunc(found, func(e node) bool {
		meant := sp.digestConditions(ctx, table, []node{e})
		return len(meant) == 0 || slices.ContainsFunc(meant, func(c string) bool { return !slices.Contains(applicable, c) })
	})

	for i, e := range found {
		found[i] = withoutTableQualifier(e, table)
	}
	texts, err := printExpressions(ctx, sp.querier, found)
	return strings.Join(texts, " AND "), err
}

// GuessFileCondition guesses a query's FileCondition before the input's columns are known, using only the names of the
// columns that are constant within a file. If a table name is given, it guesses that table's TableFileCondition. It
// returns "" if the query is invalid or not allowed.
func GuessFileCondition(ctx context.Context, q Querier, query, table string, perFile []string) string {
	root, err := parseQuery(ctx, q, query)
	tables := findNodes(root, isTableNamed(table))
	if err != nil || len(tables) != 1 || enclosingSelect(tables[0]) == nil {
		return ""
	}

	isConstantInFile := func(name string, _ bool) bool { return hasName(perFile, name) || clockKeywords[foldCase(name)] != "" }
	var found []node
	for _, e := range conjuncts(child(enclosingSelect(tables[0]).node, "where_clause")) {
		if refersOnlyToColumns(e, tables[0].node, isConstantInFile) {
			found = append(found, withoutTableQualifier(e, tables[0].node))
		}
	}

	if len(found) == 0 || checkTablesAndCalls(toAnySlice(found), nil) != nil || checkExpandedSize([]any{root}) != nil {
		return ""
	}
	texts, _ := printExpressions(ctx, q, found) // on error, texts is empty and the result is ""
	return strings.Join(texts, " AND ")
}

// withoutTableQualifier returns a copy of an expression without the table's name in column references. For example, t.x
// becomes x.
func withoutTableQualifier(e, table node) node {
	return rewriteNode(cloneNode(e), func(n node) (node, bool) {
		if parts := columnRefParts(n); len(parts) > 1 && sameName(parts[0], aliasOrName(table)) {
			return columnRef(parts[1:]...), true
		}
		return n, false
	})
}

// isPerFileColumn reports whether a name refers to a column that is constant within each file. It returns false if a
// real column hides the virtual column of that name.
func (sp *splitter) isPerFileColumn(name string) bool {
	return hasName(sp.input.PerFileColumns, name) && (sp.isVirtualColumn(name) || !hasColumn(sp.input.VirtualColumns, name))
}
