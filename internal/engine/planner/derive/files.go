package derive

import (
	"context"
	"slices"
	"strings"
)

// fileCondition returns the query's condition on the PerFile columns; "" if there is none. Records
// for which it isn't true don't affect the answer.
func (d *deriver) fileCondition(ctx context.Context, queries []any) (string, error) {
	tables := find(queries, isData)
	if len(tables) != 1 || len(d.in.PerFile) == 0 || selectOf(tables[0]) == nil {
		return "", nil
	}
	root, table := queries[len(queries)-1].(node), tables[0].node
	found := slices.DeleteFunc(conjuncts(child(selectOf(tables[0]).node, "where_clause")), func(e node) bool {
		return !namesColumns(e, table, func(name string, _ bool) bool { return d.isPerFile(name) })
	})
	if len(found) == 0 {
		return "", nil
	}
	applicable := d.conditions(ctx, root, inputNumber(root))
	found = slices.DeleteFunc(found, func(e node) bool {
		meant := d.conditionsOver(ctx, table, []node{e})
		return len(meant) == 0 || slices.ContainsFunc(meant, func(c string) bool { return !slices.Contains(applicable, c) })
	})
	for i, e := range found {
		found[i] = unqualified(e, table)
	}
	texts, err := printExpressions(ctx, d.q, found)
	return strings.Join(texts, " AND "), err
}

// LikelyFileCondition guesses a query's FileCondition before the input's columns are known, from the names of
// the PerFile columns alone. It returns "" for a query that is wrong or not allowed.
func LikelyFileCondition(ctx context.Context, q Querier, query string, perFile []string) string {
	root, err := parseOne(ctx, q, query)
	tables := find(root, isData)
	if err != nil || len(tables) != 1 || selectOf(tables[0]) == nil {
		return ""
	}
	var found []node
	for _, e := range conjuncts(child(selectOf(tables[0]).node, "where_clause")) {
		if namesColumns(e, tables[0].node, func(name string, _ bool) bool { return hasName(perFile, name) || clockKeywords[fold(name)] != "" }) {
			found = append(found, unqualified(e, tables[0].node))
		}
	}
	if len(found) == 0 || checkNodes(listOf(found), nil) != nil || checkSize([]any{root}) != nil {
		return ""
	}
	texts, _ := printExpressions(ctx, q, found) // none after an error
	return strings.Join(texts, " AND ")
}

// unqualified returns a copy of an expression without a table's name before its columns.
func unqualified(e, table node) node {
	return rewriteNode(copyOf(e), func(n node) (node, bool) {
		if parts := names(n); len(parts) > 1 && sameName(parts[0], alias(table)) {
			return column(parts[1:]...), true
		}
		return n, false
	})
}

// isPerFile reports whether a name means a column with one value for each file. The name of a virtual column
// may be the user's.
func (d *deriver) isPerFile(name string) bool {
	return hasName(d.in.PerFile, name) && (d.isVirtual(name) || !hasColumn(d.in.Virtual, name))
}
