package sqlsplit

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// This file checks that printing a parse tree has kept its meaning (see print.go). The trees can't be compared exactly,
// because reparsing changes harmless details: text positions, the nesting of ANDs, and the order of some lists. The
// comparison ignores a fixed list of such differences, and treats any other as a change of meaning.

// firstDifference compares a parse tree with the tree that results from printing it and parsing it again. It returns
// the innermost expression, table or query that differs, or nil if both trees mean the same.
func firstDifference(tree, reparsed node) node {
	var c treeComparer
	c.compareValues(tree, reparsed)
	return c.differingNode
}

// treeComparer remembers the first, and therefore innermost, node with a type for which a comparison has failed.
type treeComparer struct{ differingNode node }

// compareValues reports whether two JSON values are equivalent. A missing value equals a zero value.
func (c *treeComparer) compareValues(a, b any) bool {
	switch a := a.(type) {
	case node:
		other, _ := b.(node)
		equal := (a == nil) == (other == nil) && c.compareFields(normalizeForComparison(a), normalizeForComparison(other))
		if !equal && c.differingNode == nil && nodeType(a) != "" {
			c.differingNode = a
		}
		return equal
	case []any:
		other, _ := b.([]any)
		return slices.EqualFunc(a, other, c.compareValues)
	case nil:
		return isZeroValue(b)
	}
	return a == b || b == nil && isZeroValue(a)
}

// compareFields reports whether the fields of two normalized nodes are equivalent.
func (c *treeComparer) compareFields(a, b node) bool {
	for key, v := range b {
		if _, both := a[key]; !both && !isIgnoredField(a, b, key) && !isZeroValue(v) {
			return false
		}
	}
	for key, v := range a {
		if !isIgnoredField(a, b, key) && !c.compareValues(v, b[key]) {
			return false
		}
	}
	return true
}

// isZeroValue reports whether v is a default value, which is equivalent to a missing field.
func isZeroValue(v any) bool {
	items, isList := v.([]any)
	return v == nil || v == "" || v == false || isList && len(items) == 0
}

// isIgnoredField reports whether a field may differ between a node and its reparsed text.
func isIgnoredField(n, reparsed node, key string) bool {
	switch key {
	case "query_location", "is_operator", "is_implicit", "syntax_type": // these fields only record how the SQL was spelled
		return true
	case "materialized": // see restoreMaterializeHints
		return true
	case "alias": // a lost alias is harmless: DuckDB prints aliases wherever they matter
		return nodeClass(n) != "" && reparsed[key] == ""
	// Types can't be compared if they are in different serialization formats, which happens when a rewrite mixes
	// trees of both formats. Ignoring them is safe, because the user's own casts were compared before the rewrite.
	case "cast_type":
		return isNewFormatType(child(n, key)) != isNewFormatType(child(reparsed, key))
	}
	return false
}

// isNewFormatType reports whether a type is in the newer serialization format (see parseToNewFormatJSON), which stores
// a type as an expression.
func isNewFormatType(typ node) bool { return child(typ, "type_info")["expr"] != nil }

// normalizeForComparison returns a node in a canonical form, for comparisons. For example, it flattens chains of AND,
// and sorts the lists that DuckDB keeps in no fixed order.
func normalizeForComparison(n node) node {
	switch {
	case nodeClass(n) == "CONJUNCTION":
		n = maps.Clone(n)
		n["children"] = flattenConjunction(n)
	case nodeType(n) == "SET_OPERATION_NODE":
		n = maps.Clone(n)
		n["children"] = flattenSetOperation(n)
		n["left"] = nil
		n["right"] = nil
	// Sort a star's lists, because DuckDB keeps them in hash tables, in no fixed order.
	case nodeClass(n) == "STAR":
		n = maps.Clone(n)
		byText := func(a, b any) int { return cmp.Compare(fmt.Sprint(a), fmt.Sprint(b)) }
		for _, key := range []string{"exclude_list", "qualified_exclude_list", "replace_list", "rename_list"} {
			n[key] = slices.SortedFunc(slices.Values(listField(n, key)), byText)
		}
	case len(listField(n, "group_sets")) > 0:
		n = maps.Clone(n)
		n["group_sets"] = groupingSetExprs(n)
		n["group_expressions"] = nil
	}
	return n
}

// flattenConjunction returns the terms of nested ANDs, or of nested ORs.
func flattenConjunction(n node) (all []any) {
	for _, term := range childNodes(n, "children") {
		if nodeType(term) == nodeType(n) {
			all = append(all, flattenConjunction(term)...)
		} else {
			all = append(all, term)
		}
	}
	return all
}

// flattenSetOperation returns the queries that a set operation combines. It flattens nested UNIONs of the same kind, as
// DuckDB's parser does.
func flattenSetOperation(n node) (all []any) {
	sides := childNodes(n, "children")
	if len(sides) == 0 {
		sides = []node{child(n, "left"), child(n, "right")}
	}

	for _, side := range sides {
		sameKind := side["setop_type"] == n["setop_type"] && side["setop_all"] == n["setop_all"]
		plain := len(listField(side, "modifiers")) == 0 && len(cteEntries(side)) == 0
		if sameKind && plain && strings.HasPrefix(stringField(n, "setop_type"), "UNION") {
			all = append(all, flattenSetOperation(side)...)
		} else {
			all = append(all, side)
		}
	}
	return all
}

// groupingSetExprs returns the grouping sets of a SELECT. Each set lists the key expressions themselves, rather than
// their indexes.
func groupingSetExprs(n node) (sets []any) {
	keys := listField(n, "group_expressions")
	order := printedGroupKeyOrder(n)
	for _, numbers := range listFieldOf[[]any](n, "group_sets") {
		var set []any
		for _, i := range order {
			if slices.ContainsFunc(numbers, func(v any) bool { return toInt(v) == i }) {
				set = append(set, keys[i])
			}
		}
		sets = append(sets, set)
	}
	return sets
}

// printedGroupKeyOrder returns the indexes of a SELECT's grouping keys, in the order in which they first appear in the
// printed SQL. Parsing that SQL renumbers the keys in this order.
func printedGroupKeyOrder(n node) (order []int) {
	for _, v := range slices.Concat(listFieldOf[[]any](n, "group_sets")...) {
		if !slices.Contains(order, toInt(v)) {
			order = append(order, toInt(v))
		}
	}
	return order
}
