package derive

import (
	"slices"
)

// takeFilters removes the conditions on only one table from its query, and returns them. The table
// can then be filtered before it is exchanged.
func (s *spreader) takeFilters(table *place) (conditions []node) {
	if table.node["sample"] != nil || len(list(table.node, "column_name_alias")) > 0 {
		return nil
	}
	at := table
	for kind(at.parent.node) == "JOIN" {
		at = at.parent
	}
	if kind(at.parent.node) != "SELECT_NODE" || at.parent.node["sample"] != nil || anywhere(at.node, isNatural) {
		return nil
	}
	take := func(holder node, key string) {
		var rest []node
		for _, c := range conjuncts(child(holder, key)) {
			if s.readsOnly(c, table.node, at.node) {
				conditions = append(conditions, c)
			} else {
				rest = append(rest, c)
			}
		}
		if holder[key] != nil {
			holder[key] = conjunction(rest)
		}
	}
	if join := table.parent.node; at != table && text(join, "ref_type") == "REGULAR" && join["sample"] == nil &&
		slices.Contains(matchedJoins[table.key], text(join, "join_type")) {
		take(join, "condition")
	}
	if filteringSelect(table) != nil {
		take(at.parent.node, "where_clause")
	}
	return conditions
}

// filteringSelect returns the SELECT whose WHERE may be applied to a table before its joins; nil if there is none.
func filteringSelect(table *place) *place {
	at := table
	for at.node["sample"] == nil && keepsRows(at.parent.node, at.key) {
		at = at.parent
	}
	if at.node["sample"] != nil || at.key != "from_table" {
		return nil
	}
	return at.parent
}

// keepsRows reports whether a join treats each row of one side separately, and never makes its columns NULL.
func keepsRows(join node, side string) bool {
	return kind(join) == "JOIN" && slices.Contains([]string{"REGULAR", "CROSS", "NATURAL"}, text(join, "ref_type")) &&
		slices.Contains(keepingJoins[side], text(join, "join_type"))
}

var keepingJoins = map[string][]string{"left": {"INNER", "LEFT", "SEMI", "ANTI"}, "right": {"INNER", "RIGHT"}}

// matchedJoins are the types of joins that ignore the rows of a side that have no match.
var matchedJoins = map[string][]string{"left": {"INNER", "RIGHT"}, "right": {"INNER", "LEFT", "SEMI", "ANTI"}}

// readsOnly reports whether a condition depends only on the row of one table in a FROM.
func (s *spreader) readsOnly(condition, table, from node) bool {
	columns := s.relations[tableName(table)].Columns
	other := func(n node) bool {
		switch parts := names(n); class(n) {
		case "SUBQUERY", "STAR", "LAMBDA", "POSITIONAL_REFERENCE":
			return true
		case "COLUMN_REF":
			shared := anywhere(from, func(join node) bool { return hasName(elements[string](join, "using_columns"), parts[0]) })
			own := len(parts) == 1 && !shared || len(parts) == 2 && sameName(parts[0], alias(table))
			return !own || !hasColumn(columns, parts[len(parts)-1])
		}
		return isVolatile(n)
	}
	return anywhere(condition, isClass("COLUMN_REF")) && !anywhere(condition, other)
}

// conjuncts returns the parts of a condition between its ANDs; none for nil.
func conjuncts(condition node) (parts []node) {
	switch {
	case condition == nil:
	case kind(condition) != "CONJUNCTION_AND":
		parts = append(parts, condition)
	default:
		for _, c := range nodes(condition, "children") {
			parts = append(parts, conjuncts(c)...)
		}
	}
	return parts
}

// conjunction returns the AND of conditions, which is true for none.
func conjunction(conditions []node) node {
	switch len(conditions) {
	case 0:
		return node{"class": "CAST", "type": "OPERATOR_CAST", "alias": "", "child": integer(1), "cast_type": node{"id": "BOOLEAN", "type_info": nil}, "try_cast": false}
	case 1:
		return conditions[0]
	}
	return node{"class": "CONJUNCTION", "type": "CONJUNCTION_AND", "alias": "", "children": listOf(conditions)}
}
