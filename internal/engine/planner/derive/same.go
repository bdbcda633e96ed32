package derive

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// firstChange compares a parse tree with the tree that results from printing it and parsing it again. It returns
// the innermost expression, table or query that differs, or nil if both trees mean the same.
func firstChange(tree, reparsed node) node {
	var c comparison
	c.same(tree, reparsed)
	return c.changed
}

type comparison struct{ changed node }

func (c *comparison) same(a, b any) bool {
	switch a := a.(type) {
	case node:
		other, _ := b.(node)
		equal := (a == nil) == (other == nil) && c.sameFields(normalized(a), normalized(other))
		if !equal && c.changed == nil && kind(a) != "" {
			c.changed = a
		}
		return equal
	case []any:
		other, _ := b.([]any)
		return slices.EqualFunc(a, other, c.same)
	case nil:
		return isDefault(b)
	}
	return a == b || b == nil && isDefault(a)
}

func (c *comparison) sameFields(a, b node) bool {
	for key, v := range b {
		if _, both := a[key]; !both && !isIgnored(a, b, key) && !isDefault(v) {
			return false
		}
	}
	for key, v := range a {
		if !isIgnored(a, b, key) && !c.same(v, b[key]) {
			return false
		}
	}
	return true
}

// isDefault reports whether v is a default value, which is equivalent to a missing field.
func isDefault(v any) bool {
	items, isList := v.([]any)
	return v == nil || v == "" || v == false || isList && len(items) == 0
}

// isIgnored reports whether a field may differ between a node and its reparsed text.
func isIgnored(n, reparsed node, key string) bool {
	switch key {
	case "query_location", "is_operator", "is_implicit", "syntax_type": // these fields only record how the SQL was spelled
		return true
	case "materialized": // see keepMaterialized
		return true
	case "alias": // a lost alias is harmless: DuckDB prints aliases wherever they matter
		return class(n) != "" && reparsed[key] == ""
	// Types can't be compared if they are in different serialization formats, which happens when a rewrite mixes
	// trees of both formats. Ignoring them is safe, because the user's own casts were compared before the rewrite.
	case "cast_type":
		return isNewerType(child(n, key)) != isNewerType(child(reparsed, key))
	}
	return false
}

// isNewerType reports whether a type is in the newer serialization format (see serializeNewer), which stores a
// type as an expression.
func isNewerType(typ node) bool { return child(typ, "type_info")["expr"] != nil }

// normalized returns a node in a canonical form, for comparisons. For example, it flattens chains of AND,
// and sorts the lists that DuckDB keeps in no fixed order.
func normalized(n node) node {
	switch {
	case class(n) == "CONJUNCTION":
		n = maps.Clone(n)
		n["children"] = operands(n)
	case kind(n) == "SET_OPERATION_NODE":
		n = maps.Clone(n)
		n["children"] = setOperands(n)
		n["left"] = nil
		n["right"] = nil
	// Sort a star's lists, because DuckDB keeps them in hash tables, in no fixed order.
	case class(n) == "STAR":
		n = maps.Clone(n)
		for _, key := range []string{"exclude_list", "qualified_exclude_list", "replace_list", "rename_list"} {
			n[key] = slices.SortedFunc(slices.Values(list(n, key)), func(a, b any) int { return cmp.Compare(fmt.Sprint(a), fmt.Sprint(b)) })
		}
	case len(list(n, "group_sets")) > 0:
		n = maps.Clone(n)
		n["group_sets"] = groupingSets(n)
		n["group_expressions"] = nil
	}
	return n
}

// operands returns the terms of nested ANDs, or of nested ORs.
func operands(n node) (all []any) {
	for _, term := range nodes(n, "children") {
		if kind(term) == kind(n) {
			all = append(all, operands(term)...)
		} else {
			all = append(all, term)
		}
	}
	return all
}

// setOperands returns the queries that a set operation combines. It flattens nested UNIONs of the same kind, as
// DuckDB's parser does.
func setOperands(n node) (all []any) {
	sides := nodes(n, "children")
	if len(sides) == 0 {
		sides = []node{child(n, "left"), child(n, "right")}
	}
	for _, side := range sides {
		sameKind := side["setop_type"] == n["setop_type"] && side["setop_all"] == n["setop_all"]
		plain := len(list(side, "modifiers")) == 0 && len(withQueries(side)) == 0
		if sameKind && plain && strings.HasPrefix(text(n, "setop_type"), "UNION") {
			all = append(all, setOperands(side)...)
		} else {
			all = append(all, side)
		}
	}
	return all
}

// groupingSets returns the grouping sets of a SELECT. Each set lists the key expressions themselves, rather than
// their indexes.
func groupingSets(n node) (sets []any) {
	keys := list(n, "group_expressions")
	order := printedKeys(n)
	for _, numbers := range elements[[]any](n, "group_sets") {
		var set []any
		for _, i := range order {
			if slices.ContainsFunc(numbers, func(v any) bool { return number(v) == i }) {
				set = append(set, keys[i])
			}
		}
		sets = append(sets, set)
	}
	return sets
}

// printedKeys returns the indexes of a SELECT's grouping keys, in the order in which they first appear in the
// printed SQL. Parsing that SQL renumbers the keys in this order.
func printedKeys(n node) (order []int) {
	for _, v := range slices.Concat(elements[[]any](n, "group_sets")...) {
		if !slices.Contains(order, number(v)) {
			order = append(order, number(v))
		}
	}
	return order
}
