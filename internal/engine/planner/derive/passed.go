package derive

import (
	"context"
	"errors"
	"regexp"
	"slices"
)

// PassedOn returns those of the input's columns that a chain of queries at most copies to its
// result: no value or row of the result depends on their types. When in doubt, it leaves a
// column out.
func PassedOn(ctx context.Context, q Querier, queries, columns []string) ([]string, error) {
	used := usedNames{}
	for _, query := range slices.Backward(queries) {
		parsed, err := parse(ctx, q, query)
		if _, refused := errors.AsType[*Refusal](err); refused { // a PIVOT has no tree
			return nil, nil
		}
		if err != nil || len(parsed) > 1 || !used.addQuery(parsed[0].(node)) {
			return nil, err
		}
	}
	return slices.DeleteFunc(slices.Clone(columns), used.has), nil
}

// usedNames are the names, in lower case, that expressions and clauses read.
type usedNames map[string]bool

// duplicateSuffix is what DuckDB appends to the second column of one name.
var duplicateSuffix = regexp.MustCompile(`[_:]\d+$`)

func (u usedNames) add(names ...string) {
	for _, name := range names {
		name = fold(name)
		u[name], u[duplicateSuffix.ReplaceAllString(name, "")] = true, true
	}
}

func (u usedNames) has(name string) bool { return u[fold(name)] }

// addQuery adds the names that a query reads outside the bare items of its select list. It
// returns false if the query may read columns without naming them.
func (u usedNames) addQuery(root node) bool {
	if kind(root) != "SELECT_NODE" || readsItemsByPosition(root) {
		return false
	}
	var copied []node
	root["select_list"] = slices.DeleteFunc(list(root, "select_list"), func(v any) bool {
		item, _ := v.(node)
		if class(item) == "COLUMN_REF" {
			copied = append(copied, item)
		}
		return class(item) == "COLUMN_REF" || isPlainStar(item)
	})
	if anywhere(root, readsUnnamed) {
		return false
	}
	for n := range objects(root) {
		u.add(names(n)...)
		u.add(elements[string](n, "using_columns")...)
	}
	u.addCopied(copied)
	return !anywhere(root, func(n node) bool { return isTable(n) && readsRow(alias(n), root, copied) })
}

// addCopied adds the select items whose aliases are read, and the structs whose fields are selected.
func (u usedNames) addCopied(items []node) {
	for before := -1; before != len(u); {
		before = len(u)
		for _, item := range items {
			parts := names(item)
			u.add(parts[:len(parts)-1]...)
			if u.has(text(item, "alias")) {
				u.add(parts...)
			}
		}
	}
}

// readsRow reports whether a query has a column reference that ends with a table's name.
// Such a reference is a struct of the whole row.
func readsRow(table string, root node, copied []node) bool {
	isRow := func(n node) bool {
		parts := names(n)
		return len(parts) > 0 && sameName(parts[len(parts)-1], table)
	}
	return anywhere(root, isRow) || slices.ContainsFunc(copied, isRow)
}

// isPlainStar reports whether a select item is `*`, with at most an EXCLUDE list.
func isPlainStar(n node) bool {
	return class(n) == "STAR" && n["columns"] != true && plainStar(n)
}

// readsItemsByPosition reports whether a SELECT has DISTINCT, GROUP BY ALL, or a number as a key.
func readsItemsByPosition(root node) bool {
	keys := nodes(root, "group_expressions")
	for _, modifier := range nodes(root, "modifiers") {
		if kind(modifier) == "DISTINCT_MODIFIER" {
			return true
		}
		for _, order := range nodes(modifier, "orders") {
			keys = append(keys, child(order, "expression"))
		}
	}
	return text(root, "aggregate_handling") != "STANDARD_HANDLING" ||
		slices.ContainsFunc(keys, func(key node) bool { return !anywhere(key, isClass("COLUMN_REF")) })
}

// readsUnnamed reports whether a node may read or rename columns without naming them.
func readsUnnamed(n node) bool {
	return slices.Contains([]string{"STAR", "POSITIONAL_REFERENCE", "PIVOT", "SHOW_REF", "TABLE_FUNCTION"}, kind(n)) ||
		text(n, "ref_type") == "NATURAL" || len(list(n, "column_name_alias")) > 0
}
