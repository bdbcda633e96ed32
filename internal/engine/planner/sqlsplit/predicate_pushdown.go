package sqlsplit

import (
	"context"
	"maps"
	"slices"
)

// Predicate pushdown moves a table's conditions into the stage that writes its exchange, so that fewer rows are
// shuffled. Names in the parse tree only suggest which conditions can move; for example, a WHERE condition can't simply
// move below an outer join. Each move is therefore verified with the bound plan, which identifies a condition by a
// digest of its bound expression.

// extractTableFilters looks in the enclosing ON and WHERE clauses for conditions that read only the given table. It
// removes them from the query and returns them, so that the table can be filtered before it is exchanged. The
// number argument is the table's number in the query's plan.
func (s *stagePlanner) extractTableFilters(ctx context.Context, query node, table *nodePath, number int) []node {
	over := enclosingSelect(table)
	if over == nil {
		return nil
	}

	// take removes the table's conditions from the clause holder[key], and returns them.
	take := func(holder node, key string) (taken []node) {
		var rest []node
		for _, c := range conjuncts(child(holder, key)) {
			if s.refersOnlyToTable(c, table.node, child(over.node, "from_table")) {
				taken = append(taken, c)
			} else {
				rest = append(rest, c)
			}
		}
		if len(taken) == 0 {
			return nil
		}

		written := holder[key]
		moved := s.digestConditions(ctx, table.node, taken)
		before := s.scanConditionDigests(ctx, query, number)
		holder[key] = conjunction(rest)

		// Verify the move against the bound plan. The conditions that applied directly to the table before the
		// move must equal the remaining conditions plus the moved ones.
		after := slices.Concat(s.scanConditionDigests(ctx, query, number), moved)
		if len(moved) < len(taken) || !slices.Equal(slices.Sorted(slices.Values(before)), slices.Sorted(slices.Values(after))) {
			holder[key] = written
			return nil
		}
		return taken
	}

	return slices.Concat(take(table.parent.node, "condition"), take(over.node, "where_clause"))
}

// scanConditionDigests returns digests of the conditions that a query can apply as soon as it scans the given table;
// see logicalplan.Plan.PushdownPredicateDigests. It returns nil if the query's plan is not understood.
func (sp *splitter) scanConditionDigests(ctx context.Context, query node, table int) []string {
	plan, err := sp.boundPlan(ctx, query)
	if err != nil {
		return nil
	}
	return plan.PushdownPredicateDigests(table)
}

// digestConditions returns digests of the given conditions, which can be compared with the result of
// scanConditionDigests. It gets them by binding a query that applies the conditions to the given table alone.
func (sp *splitter) digestConditions(ctx context.Context, table node, conditions []node) []string {
	table = maps.Clone(table)
	table["column_name_alias"] = []any{}
	query := selectNode([]any{integerNode(1)}, table)
	query["where_clause"] = conjunction(conditions)
	return sp.scanConditionDigests(ctx, query, 0)
}

// refersOnlyToTable reports whether a condition refers only to columns of the given table, which is part of the FROM
// clause `from`. It looks only at names, so the caller must verify the result.
func (s *stagePlanner) refersOnlyToTable(condition, table, from node) bool {
	return refersOnlyToColumns(condition, table, func(name string, qualified bool) bool {
		// An unqualified name in USING stands for the columns of both sides of the join.
		shared := anyNode(from, func(join node) bool { return hasName(listFieldOf[string](join, "using_columns"), name) })
		return (qualified || !shared) && hasColumn(s.relationsByName[tableName(table)].Columns, name)
	})
}

// refersOnlyToColumns reports whether a condition depends only on columns of the given table, and the accept function
// returns true for each of these columns. The condition must name at least one column.
func refersOnlyToColumns(condition, table node, accept func(name string, qualified bool) bool) bool {
	// other matches the nodes that may depend on anything else.
	other := func(n node) bool {
		switch parts := columnRefParts(n); nodeClass(n) {
		case "SUBQUERY", "STAR", "LAMBDA", "POSITIONAL_REFERENCE":
			return true
		case "COLUMN_REF":
			qualified := len(parts) == 2 && sameName(parts[0], aliasOrName(table))
			return len(parts) > 1 && !qualified || !accept(parts[len(parts)-1], qualified)
		}
		return isVolatile(n)
	}
	return anyNode(condition, isClass("COLUMN_REF")) && !anyNode(condition, other)
}

// conjuncts splits a condition at its ANDs. It returns nil for a nil condition.
func conjuncts(condition node) (parts []node) {
	switch {
	case condition == nil:
	case nodeType(condition) != "CONJUNCTION_AND":
		parts = append(parts, condition)
	default:
		for _, c := range childNodes(condition, "children") {
			parts = append(parts, conjuncts(c)...)
		}
	}
	return parts
}

// conjunction returns the AND of the conditions, or the constant true if there are none.
func conjunction(conditions []node) node {
	switch len(conditions) {
	case 0:
		return castNode(integerNode(1), "BOOLEAN")
	case 1:
		return conditions[0]
	}
	return node{"class": "CONJUNCTION", "type": "CONJUNCTION_AND", "alias": "", "children": toAnySlice(conditions)}
}
