package derive

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// firstChange compares a tree with the tree of its printed text. It returns the innermost expression, table or
// query that has changed; nil if both mean the same.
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
	case "query_location", "is_operator", "is_implicit", "syntax_type": // these only record the spelling
		return true
	case "materialized": // see keepMaterialized
		return true
	case "alias": // DuckDB prints an expression's alias wherever it matters
		return class(n) != "" && reparsed[key] == ""
	// A rewrite may mix trees of both formats, so the types can't be compared. The user's own casts were already
	// compared before the rewrite.
	case "cast_type":
		return isNewerType(child(n, key)) != isNewerType(child(reparsed, key))
	}
	return false
}

// isNewerType reports whether a type is in the format of serializeNewer, which holds its syntax.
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
		n["children"], n["left"], n["right"] = setOperands(n), nil, nil
	case class(n) == "STAR": // DuckDB keeps these lists in hash tables
		n = maps.Clone(n)
		for _, key := range []string{"exclude_list", "qualified_exclude_list", "replace_list", "rename_list"} {
			n[key] = slices.SortedFunc(slices.Values(list(n, key)), func(a, b any) int { return cmp.Compare(fmt.Sprint(a), fmt.Sprint(b)) })
		}
	case len(list(n, "group_sets")) > 0:
		n = maps.Clone(n)
		n["group_sets"], n["group_expressions"] = groupingSets(n), nil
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

// setOperands returns the queries of a set operation. The parser merges nested UNIONs of one kind.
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

// groupingSets returns the sets of a SELECT with their expressions in place of their numbers.
func groupingSets(n node) (sets []any) {
	keys, order := list(n, "group_expressions"), printedKeys(n)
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

// printedKeys returns the numbers of a SELECT's keys in the order in which DuckDB first prints them. The parser
// then numbers them in that order.
func printedKeys(n node) (order []int) {
	for _, v := range slices.Concat(elements[[]any](n, "group_sets")...) {
		if !slices.Contains(order, number(v)) {
			order = append(order, number(v))
		}
	}
	return order
}
