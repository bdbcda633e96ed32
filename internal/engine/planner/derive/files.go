package derive

import (
	"context"
	"slices"
	"strings"
)

// TableCondition returns the condition by which a query can skip files of one of the job's other tables, as
// Derivation.FileCondition does for the input. The perFile argument names the table's columns that are constant
// within each file. Derive must have accepted the query. A table without a name means the input.
func TableCondition(ctx context.Context, q Querier, query string, in Table, table *Relation, perFile []string) (string, error) {
	d := &deriver{q: q, in: in, relations: map[string]*Relation{}}
	if table.Name != "" {
		d.relations[fold(table.Name)] = table
	}
	queries, err := d.read(ctx, query)
	if err == nil {
		err = d.reach(ctx, queries)
	}
	if err == nil {
		err = d.callClocks(ctx, queries[len(queries)-1].(node))
	}
	if err != nil {
		return "", err
	}
	return d.fileCondition(ctx, queries, isTableCalled(table.Name), func(name string) bool { return hasName(perFile, name) })
}

// isTableCalled returns a predicate that matches references to the named table. An empty name means the input.
func isTableCalled(name string) func(node) bool {
	if name == "" {
		return isData
	}
	return func(n node) bool { return isTable(n) && sameName(tableName(n), name) }
}

// fileCondition returns the SQL of a condition by which a query can skip files, or "" if there is none. It
// consists of the WHERE conditions that use only columns that are constant within each file. Records that don't
// satisfy it don't affect the answer.
func (d *deriver) fileCondition(ctx context.Context, queries []any, isRead func(node) bool, isPerFile func(string) bool) (string, error) {
	tables := find(queries, isRead)
	if len(tables) != 1 || selectOf(tables[0]) == nil {
		return "", nil
	}
	root := queries[len(queries)-1].(node)
	table := tables[0].node
	found := slices.DeleteFunc(conjuncts(child(selectOf(tables[0]).node, "where_clause")), func(e node) bool {
		return !namesColumns(e, table, func(name string, _ bool) bool { return isPerFile(name) })
	})
	if len(found) == 0 {
		return "", nil
	}
	applicable := d.conditions(ctx, root, slices.IndexFunc(tablesBelow(root), isRead))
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

// LikelyFileCondition guesses a query's FileCondition before the input's columns are known, using only the names
// of the PerFile columns. If a table name is given, it guesses that table's TableCondition. It returns "" if the
// query is invalid or not allowed.
func LikelyFileCondition(ctx context.Context, q Querier, query, table string, perFile []string) string {
	root, err := parseOne(ctx, q, query)
	tables := find(root, isTableCalled(table))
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
	texts, _ := printExpressions(ctx, q, found) // on error, texts is empty and the result is ""
	return strings.Join(texts, " AND ")
}

// unqualified returns a copy of an expression without the table's name in column references. For example, t.x
// becomes x.
func unqualified(e, table node) node {
	return rewriteNode(copyOf(e), func(n node) (node, bool) {
		if parts := names(n); len(parts) > 1 && sameName(parts[0], alias(table)) {
			return column(parts[1:]...), true
		}
		return n, false
	})
}

// isPerFile reports whether a name refers to a column that is constant within each file. It returns false if a
// real column hides the virtual column of that name.
func (d *deriver) isPerFile(name string) bool {
	return hasName(d.in.PerFile, name) && (d.isVirtual(name) || !hasColumn(d.in.Virtual, name))
}
