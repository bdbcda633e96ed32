package sqlsplit

import (
	"cmp"
	"context"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/engine/format"
)

// columnQualifier rewrites a SELECT so that its tables can be reordered. Each table gets a unique alias, each column is
// qualified with that alias, and stars and USING are written out. The result is not trusted: it is confirmed
// against the bound plan.
//
// For example, SELECT * FROM a JOIN b USING (k) becomes SELECT t1.k AS k, t1.x AS x, t2.y AS y FROM a AS t1 JOIN b AS
// t2 ON t1.k = t2.k.
type columnQualifier struct {
	*stagePlanner
	// bindingsByOldAlias has the columns of each table, keyed by the table's original alias in lower case.
	bindingsByOldAlias map[string][]nameBinding
	// columnsByNewAlias has the names of each table's columns, by its new alias.
	columnsByNewAlias map[string][]string
}

// nameBinding is a name in a SELECT, and the expression that it stands for.
type nameBinding struct {
	table, name string
	expr        node
}

func indexOfBinding(bindings []nameBinding, name string) int {
	return slices.IndexFunc(bindings, func(b nameBinding) bool { return sameName(b.name, name) })
}

// joinLeaves returns the tables, subqueries and functions that a FROM joins.
func joinLeaves(from node) []node {
	if nodeType(from) != "JOIN" {
		return []node{from}
	}
	return append(joinLeaves(child(from, "left")), joinLeaves(child(from, "right"))...)
}

// qualifyColumns rewrites a SELECT in place, as described at columnQualifier. It returns the column names of each
// table, keyed by the table's new alias.
func (s *stagePlanner) qualifyColumns(ctx context.Context, query node) map[string][]string {
	q := &columnQualifier{s, map[string][]nameBinding{}, map[string][]string{}}
	from := child(query, "from_table")
	for _, leaf := range joinLeaves(from) {
		leaf["alias"] = cmp.Or(aliasOrName(leaf), functionName(child(leaf, "function")), s.newTableName())
	}
	visible := q.qualifyFromClause(ctx, from, cloneNode(from), nil)

	var items []node
	var aliases, shown []string
	for _, item := range childNodes(query, "select_list") {
		aliases = append(aliases, stringField(item, "alias"))
		items = append(items, q.expandSelectItem(ctx, item, visible)...)
	}

	// Resolve the select list's aliases in WHERE as well, so that a condition that uses an alias can be moved like
	// any other.
	inWhere := slices.Clone(visible)
	for _, item := range items {
		shown = append(shown, stringField(item, "alias"))
		if !anyNode(item, isClass("SUBQUERY")) {
			inWhere = append(inWhere, nameBinding{name: stringField(item, "alias"), expr: item})
		}
	}
	query["select_list"] = toAnySlice(items)
	q.qualifyExprs(ctx, query["where_clause"], inWhere, nil)
	q.qualifyExprs(ctx, []any{query["group_expressions"], query["qualify"]}, visible, nil)
	q.qualifyExprs(ctx, query["having"], visible, aliases)

	// In ORDER BY and DISTINCT ON, a bare name that matches a result column refers to that column, so leave it alone.
	walk(query["modifiers"], func(n node) bool {
		if name := unqualifiedColumnName(n); nodeClass(n) != "" && (name == "" || !hasName(shown, name)) {
			q.qualifyExprs(ctx, n, visible, nil)
		}
		return nodeClass(n) == ""
	})
	return q.columnsByNewAlias
}

// joinLeafColumns returns the column names of a leaf in a FROM, or nil if they are unknown. It also reports whether the
// leaf is lateral, that is, refers to other tables.
func (s *stagePlanner) joinLeafColumns(ctx context.Context, leaf, from node) (names []string, lateral bool) {
	if r := s.relationsByName[tableName(leaf)]; r != nil {
		names = format.ColumnNames(r.Columns)
		copy(names, listFieldOf[string](leaf, "column_name_alias"))
		return names, false
	}
	// A leaf that doesn't bind alone is lateral, so select its columns from the whole FROM clause instead.
	every := starNode()
	columns, err := s.resultColumns(ctx, selectNode([]any{every}, leaf), nil)
	if err != nil {
		every["relation_name"] = aliasOrName(leaf)
		columns, _ = s.resultColumns(ctx, selectNode([]any{every}, from), nil)
	}
	return format.ColumnNames(columns), err != nil
}

// qualifyFromClause qualifies n, which is a part of the FROM clause `whole`. It returns the columns that `*` selects
// from n. The `before` argument has the columns of the tables to the left of n.
func (q *columnQualifier) qualifyFromClause(ctx context.Context, n, whole node, before []nameBinding) (visible []nameBinding) {
	if nodeType(n) != "JOIN" {
		columns, lateral := q.joinLeafColumns(ctx, n, whole)
		if lateral {
			q.qualifyExprs(ctx, n, before, nil)
		}

		former := foldCase(aliasOrName(n))
		name := q.newTableName()
		for _, c := range columns {
			visible = append(visible, nameBinding{former, c, columnRef(name, c)})
		}
		n["alias"] = name
		q.bindingsByOldAlias[former] = visible
		q.columnsByNewAlias[name] = columns
		return slices.Clone(visible)
	}

	left := q.qualifyFromClause(ctx, child(n, "left"), whole, before)
	right := q.qualifyFromClause(ctx, child(n, "right"), whole, slices.Concat(before, left))
	q.qualifyExprs(ctx, n["condition"], slices.Concat(left, right), nil)
	right = rewriteUsingAsOn(n, left, right)
	switch how := stringField(n, "join_type"); {
	case how == "SEMI" || how == "ANTI":
		return left
	case how == "RIGHT" && stringField(n, "ref_type") == "REGULAR": // turn it into a left join
		n["join_type"] = "LEFT"
		n["left"], n["right"] = n["right"], n["left"]
	}
	return append(left, right...)
}

// rewriteUsingAsOn rewrites a join's USING or NATURAL as an ON condition. Each pair of join columns is merged into one
// column, which is stored in the slice left. rewriteUsingAsOn returns the right side's other columns.
func rewriteUsingAsOn(join node, left, right []nameBinding) []nameBinding {
	using := listFieldOf[string](join, "using_columns")
	if isNaturalJoin(join) {
		join["ref_type"] = "REGULAR"
		for _, b := range right {
			using = append(using, b.name)
		}
	}

	var conditions []node
	for _, name := range using {
		l := indexOfBinding(left, name)
		r := indexOfBinding(right, name)
		if l < 0 || r < 0 {
			continue
		}
		a := left[l].expr
		b := right[r].expr
		conditions = append(conditions, node{
			"class": "COMPARISON", "type": "COMPARE_EQUAL", "alias": "", "left": cloneNode(a), "right": cloneNode(b),
		})
		// The merged column has the value of the side that can't be missing, or of either side in a full join.
		switch stringField(join, "join_type") {
		case "RIGHT":
			left[l].expr = b
		case "FULL":
			operands := []any{a, b}
			if nodeClass(a) == "OPERATOR" {
				operands = append(slices.Clone(listField(a, "children")), b)
			}
			left[l].expr = node{"class": "OPERATOR", "type": "OPERATOR_COALESCE", "alias": "", "children": operands}
		}
		right = slices.Delete(right, r, r+1)
	}

	if len(conditions) > 0 {
		if stringField(join, "ref_type") == "ASOF" { // its last USING column is an inequality
			conditions[len(conditions)-1]["type"] = "COMPARE_GREATERTHANOREQUALTO"
		}
		join["condition"] = conjunction(conditions)
		join["using_columns"] = []any{}
	}
	return right
}

// expandSelectItem qualifies an item of the select list. It expands a star to its columns. It gives a plain column
// reference an alias with the column's name.
func (q *columnQualifier) expandSelectItem(ctx context.Context, item node, visible []nameBinding) (items []node) {
	if parts := columnRefParts(item); len(parts) > 0 {
		item["alias"] = cmp.Or(stringField(item, "alias"), parts[len(parts)-1])
	}
	q.qualifyExprs(ctx, item, visible, nil)
	if table := lowerCaseField(item, "relation_name"); table != "" {
		visible = q.bindingsByOldAlias[table]
	}
	if nodeClass(item) != "STAR" || item["columns"] == true || len(visible) == 0 {
		return []node{item}
	}

	// Expand the star, applying its EXCLUDE, REPLACE and RENAME clauses.
	for _, b := range visible {
		is := func(c node) bool {
			return sameName(stringField(c, "column"), b.name) && cmp.Or(lowerCaseField(c, "table"), b.table) == b.table
		}
		if hasName(listFieldOf[string](item, "exclude_list"), b.name) || slices.ContainsFunc(childNodes(item, "qualified_exclude_list"), is) {
			continue
		}

		value := b.expr
		name := b.name
		for _, e := range childNodes(item, "replace_list") {
			if sameName(stringField(e, "key"), b.name) {
				value = child(e, "value")
			}
		}
		for _, e := range childNodes(item, "rename_list") {
			if is(child(e, "key")) {
				name = stringField(e, "value")
			}
		}
		items = append(items, setAlias(cloneNode(value), name))
	}
	return items
}

// qualifyExprs qualifies the column references in v. It skips the names in the list `hidden`, which refer to something
// else in v, such as a lambda's parameters.
func (q *columnQualifier) qualifyExprs(ctx context.Context, v any, visible []nameBinding, hidden []string) {
	walk(v, func(n node) bool {
		if parts := columnRefParts(n); len(parts) > 0 && !hasName(hidden, parts[0]) {
			q.qualifyColumnRef(n, visible)
			return false
		}
		makeStructFieldsExplicit(n)
		own := q.declaredNames(ctx, n)
		if len(own) > 0 {
			q.qualifyExprs(ctx, slices.Collect(maps.Values(n)), visible, slices.Concat(hidden, own))
		}
		return len(own) == 0
	})
}

// declaredNames returns the names that a subquery or a lambda declares.
func (q *columnQualifier) declaredNames(ctx context.Context, n node) (declared []string) {
	if from := child(n, "from_table"); from != nil && nodeType(from) != "EMPTY" {
		for _, leaf := range joinLeaves(from) {
			columns, _ := q.joinLeafColumns(ctx, leaf, from)
			declared = append(append(declared, aliasOrName(leaf)), columns...)
		}
	}
	// Skip j -> 'a', which parses as a lambda but is really the JSON operator.
	if nodeClass(n) == "LAMBDA" && nodeClass(child(n, "expr")) != "CONSTANT" {
		for parameter := range allNodes(n["lhs"]) {
			declared = append(declared, columnRefParts(parameter)...)
		}
	}
	return declared
}

// qualifyColumnRef qualifies a reference to a column or to one of the column's fields.
func (q *columnQualifier) qualifyColumnRef(n node, visible []nameBinding) {
	parts := columnRefParts(n)
	if own := q.bindingsByOldAlias[foldCase(parts[0])]; len(parts) > 1 && indexOfBinding(own, parts[1]) >= 0 {
		visible = own
		parts = parts[1:]
	}
	if i := indexOfBinding(visible, parts[0]); i >= 0 {
		overwriteNode(n, setAlias(cloneNode(visible[i].expr), n["alias"]))
		if nodeClass(n) == "COLUMN_REF" {
			n["column_names"] = toAnySlice(append(columnRefParts(n), parts[1:]...))
		}
	}
}
