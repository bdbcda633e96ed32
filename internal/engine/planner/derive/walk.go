package derive

import (
	"iter"
	"slices"
)

// walk visits v and all objects below it, parents first, in a fixed order. It skips the children of an
// object for which visit returns false.
func walk(v any, visit func(n node) bool) {
	switch v := v.(type) {
	case node:
		if !visit(v) {
			return
		}
		var room [8]string // a buffer for the keys, which avoids a heap allocation
		for _, k := range childKeys(v, room[:0]...) {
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

// objects yields v and all objects below it, in the order of walk.
func objects(v any) iter.Seq[node] {
	return func(yield func(node) bool) {
		more := true
		walk(v, func(n node) bool {
			more = more && yield(n)
			return more
		})
	}
}

// walkHere is like walk, but doesn't enter subqueries.
func walkHere(v any, visit func(n node) bool) {
	walk(v, func(n node) bool {
		if class(n) == "SUBQUERY" {
			if visit(n) {
				walkHere(n["child"], visit)
			}
			return false
		}
		return visit(n)
	})
}

// rewrite replaces objects in v from the top down, and returns the result. The replace function returns the
// object's replacement, and true if rewrite should not descend into that replacement.
func rewrite(v any, replace func(n node) (node, bool)) any {
	switch v := v.(type) {
	case node:
		n, final := replace(v)
		if final {
			return n
		}
		for _, k := range childKeys(n) {
			n[k] = rewrite(n[k], replace)
		}
		return n
	case []any:
		for i, e := range v {
			v[i] = rewrite(e, replace)
		}
		return v
	default:
		return v
	}
}

func rewriteNode(n node, replace func(n node) (node, bool)) node { return rewrite(n, replace).(node) }

// contains reports whether the predicate is true for any object in v. It doesn't look into subqueries.
func contains(v any, is func(n node) bool) bool {
	found := false
	walkHere(v, func(n node) bool {
		found = found || is(n)
		return !found
	})
	return found
}

// anywhere is like contains, but also looks into subqueries.
func anywhere(v any, is func(n node) bool) bool {
	for n := range objects(v) {
		if is(n) {
			return true
		}
	}
	return false
}

func isClass(name string) func(node) bool {
	return func(n node) bool { return class(n) == name }
}

func isTable(n node) bool { return kind(n) == "BASE_TABLE" }

func tableName(n node) string { return lower(n, "table_name") }

// place is an object with its position in a tree.
type place struct {
	node   node
	parent *place // nil for the root
	key    string // the parent's field that holds the object, directly or in a list
}

// within reports whether the object or one of its ancestors is of the given kind.
func (p *place) within(of string) bool {
	return p != nil && (kind(p.node) == of || p.parent.within(of))
}

// withClauses yields the WITH queries that are visible at p, one WITH clause at a time, innermost first. If p is
// inside a WITH query, only the earlier queries of the same clause are visible.
func (p *place) withClauses() iter.Seq[[]node] {
	return func(yield func([]node) bool) {
		for at := p; at.parent != nil; at = at.parent {
			clause := withQueries(at.parent.node)
			if at.parent.key == "cte_map" {
				clause = nodes(at.parent.node, "map")
				clause = clause[:slices.IndexFunc(clause, func(entry node) bool { return entry["key"] == at.node["key"] })]
			}
			if at.key != "cte_map" && len(clause) > 0 && !yield(clause) {
				return
			}
		}
	}
}

// find returns the places of all objects in v for which the predicate is true, in the order of walk.
func find(v any, is func(n node) bool) (found []*place) {
	var visit func(v any, parent *place, key string)
	visit = func(v any, parent *place, key string) {
		walk(v, func(n node) bool {
			at := &place{n, parent, key}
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

// canonical returns a text that is the same for expressions that DuckDB treats as equal. It ignores
// positions, the outer alias and the case of names.
func canonical(e node) string {
	c := aliased(copyOf(e), "")
	for n := range objects(c) {
		delete(n, "query_location")
		switch class(n) {
		case "COLUMN_REF":
			for i, part := range names(n) {
				list(n, "column_names")[i] = fold(part)
			}
		case "FUNCTION":
			n["function_name"] = functionName(n)
			if text(n, "schema") == "main" {
				n["schema"] = ""
			}
		}
	}
	return encode(c)
}
