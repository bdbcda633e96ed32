package derive

import (
	"context"
	"strings"
)

// fileCondition returns the query's condition on the PerFile columns; "" if there is none. Records
// for which it isn't true don't affect the answer.
func (d *deriver) fileCondition(ctx context.Context, queries []any) (string, error) {
	tables := find(queries, isData)
	if len(tables) != 1 || len(d.in.PerFile) == 0 {
		return "", nil
	}
	table := tables[0].node
	at := filteringSelect(tables[0])
	if at == nil || at.node["sample"] != nil || len(list(table, "column_name_alias")) > 0 {
		return "", nil
	}
	var found []node
	for _, e := range conjuncts(child(at.node, "where_clause")) {
		if e = d.ofFile(copyOf(e), alias(table)); e != nil {
			found = append(found, e)
		}
	}
	texts, err := printExpressions(ctx, d.q, found)
	return strings.Join(texts, " AND "), err
}

// ofFile removes the table names from a condition. It returns nil unless the condition depends on the
// PerFile columns, and on nothing else.
func (d *deriver) ofFile(e node, table string) node {
	named, other := false, false
	e = rewriteNode(e, func(n node) (node, bool) {
		switch class(n) {
		case "COLUMN_REF":
			parts := names(n)
			if len(parts) == 2 && sameName(parts[0], table) {
				parts = parts[1:]
			}
			named = true
			other = other || len(parts) != 1 || !d.isPerFile(parts[0])
			return column(parts...), true
		case "FUNCTION":
			other = other || isVolatile(n)
		case "SUBQUERY", "LAMBDA", "STAR":
			other = true
		}
		return n, other
	})
	if !named || other {
		return nil
	}
	return e
}

// isPerFile reports whether a name means a column with one value for each file. The name of a virtual column
// may be the user's.
func (d *deriver) isPerFile(name string) bool {
	return hasName(d.in.PerFile, name) && (d.isVirtual(name) || !hasColumn(d.in.Virtual, name))
}
