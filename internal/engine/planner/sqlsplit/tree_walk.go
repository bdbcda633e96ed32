package sqlsplit

import (
	"iter"
	"slices"
)

// This file traverses parse trees. Its functions accept a node, a list, or any other JSON value, and call every JSON
// object in it a node. They visit fields in sorted order, so that a table has the same index in every traversal.

// walk visits v and all objects below it, parents first, in a fixed order. It skips the children of an
// object for which visit returns false.
func walk(v any, visit func(n node) bool) {
	switch v := v.(type) {
	case node:
		if !visit(v) {
			return
		}
		var keyBuffer [8]string // a buffer for the keys, which avoids a heap allocation
		for _, k := range childKeys(v, keyBuffer[:0]...) {
			walk(v[k], visit)
		}
	case []any:
		for _, e := range v {
			walk(e, visit)
		}
	}
}

// childKeys returns the keys of n whose values may contain other objects, in sorted order. The keys argument is an
// optional empty buffer for the result.
func childKeys(n node, keys ...string) []string {
	for k, v := range n {
		_, isObject := v.(node)
		if l, _ := v.([]any); isObject || len(l) > 0 {
			keys = append(keys, k)
		}
	}
	slices.Sort(keys)
	return keys
}

// allNodes yields v and all objects below it, in the order of walk.
func allNodes(v any) iter.Seq[node] {
	return func(yield func(node) bool) {
		more := true
		walk(v, func(n node) bool {
			more = more && yield(n)
			return more
		})
	}
}

// walkSkippingSubqueries is like walk, but doesn't enter subqueries.
func walkSkippingSubqueries(v any, visit func(n node) bool) {
	walk(v, func(n node) bool {
		if nodeClass(n) == "SUBQUERY" {
			if visit(n) {
				walkSkippingSubqueries(n["child"], visit)
			}
			return false
		}
		return visit(n)
	})
}

// rewriteTree replaces objects in v from the top down, and returns the result. The replace function returns the
// object's replacement, and true if rewriteTree should not descend into that replacement.
func rewriteTree(v any, replace func(n node) (node, bool)) any {
	switch v := v.(type) {
	case node:
		n, final := replace(v)
		if final {
			return n
		}
		for _, k := range childKeys(n) {
			n[k] = rewriteTree(n[k], replace)
		}
		return n
	case []any:
		for i, e := range v {
			v[i] = rewriteTree(e, replace)
		}
		return v
	default:
		return v
	}
}

// rewriteNode is like rewriteTree, for a single node.
func rewriteNode(n node, replace func(n node) (node, bool)) node {
	return rewriteTree(n, replace).(node)
}

// anyOutsideSubqueries reports whether the predicate is true for any object in v. It doesn't look into subqueries.
func anyOutsideSubqueries(v any, is func(n node) bool) bool {
	found := false
	walkSkippingSubqueries(v, func(n node) bool {
		found = found || is(n)
		return !found
	})
	return found
}

// anyNode is like anyOutsideSubqueries, but also looks into subqueries.
func anyNode(v any, is func(n node) bool) bool {
	for n := range allNodes(v) {
		if is(n) {
			return true
		}
	}
	return false
}

// isClass returns a predicate that matches the expressions of a class, such as "SUBQUERY".
func isClass(name string) func(node) bool {
	return func(n node) bool { return nodeClass(n) == name }
}

func isTable(n node) bool { return nodeType(n) == "BASE_TABLE" }

// tableName returns the lower-case name of the table that n refers to, or "" if n is not a table.
func tableName(n node) string { return lowerCaseField(n, "table_name") }

// nodePath is an object with its position in a tree.
type nodePath struct {
	node        node
	parent      *nodePath // nil for the root
	parentField string    // the parent's field that holds the object, directly or in a list
}

// isInsideNodeType reports whether the object or one of its ancestors is of the given kind.
func (p *nodePath) isInsideNodeType(of string) bool {
	return p != nil && (nodeType(p.node) == of || p.parent.isInsideNodeType(of))
}

// visibleWithClauses yields the WITH queries that are visible at p, one WITH clause at a time, innermost first. If p is
// inside a WITH query, only the earlier queries of the same clause are visible.
func (p *nodePath) visibleWithClauses() iter.Seq[[]node] {
	return func(yield func([]node) bool) {
		for at := p; at.parent != nil; at = at.parent {
			clause := cteEntries(at.parent.node)
			// If the parent is a WITH clause, `at` is one of its entries, and sees only the entries before it.
			if at.parent.parentField == "cte_map" {
				clause = childNodes(at.parent.node, "map")
				clause = clause[:slices.IndexFunc(clause, func(entry node) bool { return entry["key"] == at.node["key"] })]
			}
			if at.parentField != "cte_map" && len(clause) > 0 && !yield(clause) {
				return
			}
		}
	}
}

// findNodes returns the paths of all objects in v for which the predicate is true, in the order of walk.
func findNodes(v any, is func(n node) bool) (found []*nodePath) {
	var visit func(v any, parent *nodePath, key string)
	visit = func(v any, parent *nodePath, key string) {
		walk(v, func(n node) bool {
			at := &nodePath{n, parent, key}
			if is(n) {
				found = append(found, at)
			}
			for _, k := range childKeys(n) {
				visit(n[k], at, k)
			}
			return false
		})
	}
	visit(v, nil, "")
	return found
}

// canonicalText returns a text that is the same for expressions that DuckDB treats as equal. It ignores
// positions, the outer alias and the case of names.
func canonicalText(e node) string {
	c := setAlias(cloneNode(e), "")
	for n := range allNodes(c) {
		delete(n, "query_location")
		switch nodeClass(n) {
		case "COLUMN_REF":
			for i, part := range columnRefParts(n) {
				listField(n, "column_names")[i] = foldCase(part)
			}
		case "FUNCTION":
			n["function_name"] = functionName(n)
			if stringField(n, "schema") == "main" {
				n["schema"] = ""
			}
		}
	}
	return encodeTree(c)
}
