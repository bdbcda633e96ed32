package derive

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/engine/format"
)

// qualifier rewrites a SELECT so that its tables can be reordered. Each table gets a unique alias, each column is
// qualified with that alias, and stars and USING are written out. The result is not trusted: it is confirmed
// against the bound plan.
type qualifier struct {
	*spreader
	// written has the columns of each table, keyed by the table's original alias in lower case.
	written map[string][]binding
	// columns has the names of each table's columns, by its new alias.
	columns map[string][]string
}

// binding is a name in a SELECT, and the expression that it stands for.
type binding struct {
	table, name string
	value       node
}

func lookUp(bindings []binding, name string) int {
	return slices.IndexFunc(bindings, func(b binding) bool { return sameName(b.name, name) })
}

// leavesOf returns the tables, subqueries and functions that a FROM joins.
func leavesOf(from node) []node {
	if kind(from) != "JOIN" {
		return []node{from}
	}
	return append(leavesOf(child(from, "left")), leavesOf(child(from, "right"))...)
}

// qualify rewrites a SELECT in place, as described at qualifier. It returns the column names of each table, keyed
// by the table's new alias.
func (s *spreader) qualify(ctx context.Context, query node) map[string][]string {
	q := &qualifier{s, map[string][]binding{}, map[string][]string{}}
	from := child(query, "from_table")
	for _, leaf := range leavesOf(from) {
		leaf["alias"] = cmp.Or(alias(leaf), functionName(child(leaf, "function")), s.newName())
	}
	visible := q.from(ctx, from, copyOf(from), nil)
	var items []node
	var aliases, shown []string
	for _, item := range nodes(query, "select_list") {
		aliases = append(aliases, text(item, "alias"))
		items = append(items, q.expand(ctx, item, visible)...)
	}
	// Resolve the select list's aliases in WHERE as well, so that a condition that uses an alias can be moved like
	// any other.
	inWhere := slices.Clone(visible)
	for _, item := range items {
		shown = append(shown, text(item, "alias"))
		if !anywhere(item, isClass("SUBQUERY")) {
			inWhere = append(inWhere, binding{name: text(item, "alias"), value: item})
		}
	}
	query["select_list"] = listOf(items)
	q.resolve(ctx, query["where_clause"], inWhere, nil)
	q.resolve(ctx, []any{query["group_expressions"], query["qualify"]}, visible, nil)
	q.resolve(ctx, query["having"], visible, aliases)
	walk(query["modifiers"], func(n node) bool {
		if name := plainName(n); class(n) != "" && (name == "" || !hasName(shown, name)) {
			q.resolve(ctx, n, visible, nil)
		}
		return class(n) == ""
	})
	return q.columns
}

// columnsOf returns the column names of a leaf in a FROM, or nil if they are unknown. It also reports whether the
// leaf is lateral, that is, refers to other tables.
func (s *spreader) columnsOf(ctx context.Context, leaf, from node) (names []string, lateral bool) {
	if r := s.relations[tableName(leaf)]; r != nil {
		names = format.NamesOf(r.Columns)
		copy(names, elements[string](leaf, "column_name_alias"))
		return names, false
	}
	every := star()
	columns, err := s.describe(ctx, selectNode([]any{every}, leaf), nil)
	if err != nil {
		every["relation_name"] = alias(leaf)
		columns, _ = s.describe(ctx, selectNode([]any{every}, from), nil)
	}
	return format.NamesOf(columns), err != nil
}

// from qualifies n, which is a part of the FROM clause `whole`. It returns the columns that `*` selects from n.
// The `before` argument has the columns of the tables to the left of n.
func (q *qualifier) from(ctx context.Context, n, whole node, before []binding) (visible []binding) {
	if kind(n) != "JOIN" {
		columns, lateral := q.columnsOf(ctx, n, whole)
		if lateral {
			q.resolve(ctx, n, before, nil)
		}
		former := fold(alias(n))
		name := q.newName()
		for _, c := range columns {
			visible = append(visible, binding{former, c, column(name, c)})
		}
		n["alias"] = name
		q.written[former] = visible
		q.columns[name] = columns
		return slices.Clone(visible)
	}
	left := q.from(ctx, child(n, "left"), whole, before)
	right := q.from(ctx, child(n, "right"), whole, slices.Concat(before, left))
	q.resolve(ctx, n["condition"], slices.Concat(left, right), nil)
	right = writeUsing(n, left, right)
	switch how := text(n, "join_type"); {
	case how == "SEMI" || how == "ANTI":
		return left
	case how == "RIGHT" && text(n, "ref_type") == "REGULAR":
		n["join_type"] = "LEFT"
		n["left"], n["right"] = n["right"], n["left"]
	}
	return append(left, right...)
}

// writeUsing rewrites a join's USING or NATURAL as an ON condition. Each pair of join columns is merged into one
// column, which is stored in the slice left. writeUsing returns the right side's other columns.
func writeUsing(join node, left, right []binding) []binding {
	using := elements[string](join, "using_columns")
	if isNatural(join) {
		join["ref_type"] = "REGULAR"
		for _, b := range right {
			using = append(using, b.name)
		}
	}
	var conditions []node
	for _, name := range using {
		l := lookUp(left, name)
		r := lookUp(right, name)
		if l < 0 || r < 0 {
			continue
		}
		a := left[l].value
		b := right[r].value
		conditions = append(conditions, node{"class": "COMPARISON", "type": "COMPARE_EQUAL", "alias": "", "left": copyOf(a), "right": copyOf(b)})
		switch text(join, "join_type") {
		case "RIGHT":
			left[l].value = b
		case "FULL":
			operands := []any{a, b}
			if class(a) == "OPERATOR" {
				operands = append(slices.Clone(list(a, "children")), b)
			}
			left[l].value = node{"class": "OPERATOR", "type": "OPERATOR_COALESCE", "alias": "", "children": operands}
		}
		right = slices.Delete(right, r, r+1)
	}
	if len(conditions) > 0 {
		if text(join, "ref_type") == "ASOF" {
			conditions[len(conditions)-1]["type"] = "COMPARE_GREATERTHANOREQUALTO"
		}
		join["condition"] = conjunction(conditions)
		join["using_columns"] = []any{}
	}
	return right
}

// expand qualifies an item of the select list. It expands a star to its columns. It gives a plain column reference
// an alias with the column's name.
func (q *qualifier) expand(ctx context.Context, item node, visible []binding) (items []node) {
	if parts := names(item); len(parts) > 0 {
		item["alias"] = cmp.Or(text(item, "alias"), parts[len(parts)-1])
	}
	q.resolve(ctx, item, visible, nil)
	if table := lower(item, "relation_name"); table != "" {
		visible = q.written[table]
	}
	if class(item) != "STAR" || item["columns"] == true || len(visible) == 0 {
		return []node{item}
	}
	for _, b := range visible {
		is := func(c node) bool {
			return sameName(text(c, "column"), b.name) && cmp.Or(lower(c, "table"), b.table) == b.table
		}
		if hasName(elements[string](item, "exclude_list"), b.name) || slices.ContainsFunc(nodes(item, "qualified_exclude_list"), is) {
			continue
		}
		value := b.value
		name := b.name
		for _, e := range nodes(item, "replace_list") {
			if sameName(text(e, "key"), b.name) {
				value = child(e, "value")
			}
		}
		for _, e := range nodes(item, "rename_list") {
			if is(child(e, "key")) {
				name = text(e, "value")
			}
		}
		items = append(items, aliased(copyOf(value), name))
	}
	return items
}

// resolve qualifies the column references in v. It skips the names in the list `hidden`, which refer to something
// else in v, such as a lambda's parameters.
func (q *qualifier) resolve(ctx context.Context, v any, visible []binding, hidden []string) {
	walk(v, func(n node) bool {
		if parts := names(n); len(parts) > 0 && !hasName(hidden, parts[0]) {
			q.reference(n, visible)
			return false
		}
		nameFields(n)
		own := q.declared(ctx, n)
		if len(own) > 0 {
			q.resolve(ctx, slices.Collect(maps.Values(n)), visible, slices.Concat(hidden, own))
		}
		return len(own) == 0
	})
}

// declared returns the names that a subquery or a lambda declares.
func (q *qualifier) declared(ctx context.Context, n node) (declared []string) {
	if from := child(n, "from_table"); from != nil && kind(from) != "EMPTY" {
		for _, leaf := range leavesOf(from) {
			columns, _ := q.columnsOf(ctx, leaf, from)
			declared = append(append(declared, alias(leaf)), columns...)
		}
	}
	// Skip j -> 'a', which parses as a lambda but is really the JSON operator.
	if class(n) == "LAMBDA" && class(child(n, "expr")) != "CONSTANT" {
		for parameter := range objects(n["lhs"]) {
			declared = append(declared, names(parameter)...)
		}
	}
	return declared
}

// reference qualifies a reference to a column or to one of the column's fields.
func (q *qualifier) reference(n node, visible []binding) {
	parts := names(n)
	if own := q.written[fold(parts[0])]; len(parts) > 1 && lookUp(own, parts[1]) >= 0 {
		visible = own
		parts = parts[1:]
	}
	if i := lookUp(visible, parts[0]); i >= 0 {
		overwrite(n, aliased(copyOf(visible[i].value), n["alias"]))
		if class(n) == "COLUMN_REF" {
			n["column_names"] = listOf(append(names(n), parts[1:]...))
		}
	}
}
