package logicalplan

import (
	"math"
	"slices"
	"strings"
)

// When a query is divided among batches, every batch recomputes the subqueries over the tables that it reads in full.
// That is correct only if such a subquery returns the same rows each time. This file finds the operators that may break
// this rule. They either use randomness, or depend on the order of rows in an input whose order is undefined. For
// example, (FROM t LIMIT 10) may select different rows in each batch.

// volatileFunctions may return a different value on each call. DuckDB's own list also includes error(), which
// never returns a value.
var volatileFunctions = strings.Fields(`
	current_connection_id current_query current_query_id current_transaction_id currval gen_random_uuid
	nextval pg_sleep random setseed sleep_ms stats uuid uuidv4 uuidv7 write_log`)

// IsVolatile reports whether a function may return a different value on each call. The name must be in lower case.
func IsVolatile(function string) bool { return slices.Contains(volatileFunctions, function) }

// orderSensitiveAggregates have a value that depends on the order of the rows.
var orderSensitiveAggregates = strings.Fields(`
	any_value arbitrary first last list array_agg string_agg group_concat listagg mode
	arg_min argmin min_by arg_min_null arg_min_nulls_last arg_max argmax max_by arg_max_null arg_max_nulls_last
	approx_quantile approx_top_k reservoir_quantile`)

// tieInsensitiveWindowTypes are the window functions that give rows with equal sort keys the same value.
var tieInsensitiveWindowTypes = []string{"WINDOW_RANK", "WINDOW_RANK_DENSE", "WINDOW_PERCENT_RANK", "WINDOW_CUME_DIST"}

// IsNondeterministic reports whether a query may return different rows each time it runs.
func (p *Plan) IsNondeterministic() bool {
	return p.root.anyInSubtree(func(o *operator) bool { return p.nondeterminismCause(o) != "" })
}

// nondeterminismCause checks whether an operator may return different rows each time it runs. It returns the cause for
// an error message, such as "random()" or "a sample", or "" if the rows don't vary.
func (p *Plan) nondeterminismCause(o *operator) string {
	switch {
	case o.volatileFunction != "":
		return o.volatileFunction + "()"
	case o.name == "SAMPLE":
		return "a sample"
	// These operators count as stable. A correlated subquery is allowed to break ties differently for each outer
	// row.
	case len(o.groupingSets) == 0 || o.isCorrelated:
		return ""
	case !slices.ContainsFunc(o.children, (*operator).hasUnstableRowOrder):
		return ""
	}
	return p.orderDependenceCause(o)
}

// hasUnstableRowOrder reports whether the order of an operator's rows may change from one run to the next. Only
// constants and table functions have a stable order.
func (o *operator) hasUnstableRowOrder() bool {
	return o.anyInSubtree(func(below *operator) bool {
		scansTable := below.scannedTable >= 0 || stringField(below.planJSON, "name") == "seq_scan"
		groupsRows := below.name == opAggregate || below.name == opDistinct
		return scansTable || groupsRows || len(below.children) > 1
	})
}

// orderDependenceCause checks whether an operator's result depends on the order of its input. It returns the cause for
// an error message, such as "a LIMIT without a total order", or "" if the order doesn't matter.
func (p *Plan) orderDependenceCause(o *operator) string {
	switch o.name {
	case opLimit:
		var keys []columnID
		if below := o.children[0]; below.name == opOrderBy {
			keys = directColumnRefs(orderByExpressions(below.planJSON), below.inputColumns)
		}
		if !p.keysDetermineRow(keys, o.inputColumns) && !o.children[0].isUniqueBy(keys) {
			return "a LIMIT without a total order"
		}

	case opDistinct:
		sortKeys := directColumnRefs(orderByExpressions(objectField(o.planJSON, "order_by")), o.inputColumns)
		keys := slices.Concat(o.groupingSets[0], sortKeys)
		if stringField(o.planJSON, "distinct_type") == "DISTINCT_ON" && !p.keysDetermineRow(keys, o.inputColumns) {
			return "DISTINCT ON without a total order"
		}

	case opWindow:
		for i, e := range objectsField(o.planJSON, "expressions") {
			keys := slices.Concat(o.groupingSets[i], directColumnRefs(orderByExpressions(e), o.inputColumns))
			if dependsOnTieOrder(e) && !p.keysDetermineRow(keys, o.inputColumns) {
				return "a window function without a total order"
			}
		}

	case opAggregate:
		for _, e := range objectsField(o.planJSON, "expressions") {
			isAddedByDuckDB := o.isScalarSubquery() || isCollatedKeyAggregate(e)
			isOrderSensitive := slices.Contains(orderSensitiveAggregates, stringField(e, "name"))
			if isOrderSensitive && !isAddedByDuckDB && !isSortedByAllArguments(e, o.inputColumns) {
				return stringField(e, "name") + " without a total order"
			}
		}

	case "POSITIONAL_JOIN":
		return "a positional join"
	}
	return ""
}

// keysDetermineRow reports whether the keys determine a whole row. That is the case if each of the given columns is a
// key, a constant, or unused by the query.
func (p *Plan) keysDetermineRow(keys, columns []columnID) bool {
	return !slices.ContainsFunc(columns, func(id columnID) bool {
		c := &p.columns[id]
		constant := stringField(c.expression, "expression_class") == "BOUND_CONSTANT"
		return (c.isRead || c.isFilterCondition) && !constant && !slices.Contains(keys, id)
	})
}

// isUniqueBy reports whether an operator outputs one row per group, and the given columns include all grouping
// keys.
func (o *operator) isUniqueBy(columns []columnID) bool {
	for o.name == opOrderBy || o.name == opProjection || o.name == "FILTER" {
		o = o.children[0]
	}
	return o.name == opAggregate && len(o.groupingSets) == 1 && containsAll(columns, o.groupingKeys)
}

func containsAll(ids, wanted []columnID) bool {
	return !slices.ContainsFunc(wanted, func(id columnID) bool { return !slices.Contains(ids, id) })
}

// orderByExpressions returns the expressions of the ORDER BY of an operator or a call.
func orderByExpressions(n jsonObject) (keys []jsonObject) {
	for _, term := range objectsField(n, "orders") {
		keys = append(keys, objectField(term, "expression"))
	}
	return keys
}

// directColumnRefs returns the columns that the expressions refer to. It skips every expression that isn't a plain
// column reference.
func directColumnRefs(expressions []jsonObject, in []columnID) (ids []columnID) {
	for _, e := range expressions {
		if index := jsonInt(e["index"]); stringField(e, "expression_class") == "BOUND_REF" && index < len(in) {
			ids = append(ids, in[index])
		}
	}
	return ids
}

// dependsOnTieOrder reports whether a window function depends on the order of rows with equal sort keys.
func dependsOnTieOrder(call jsonObject) bool {
	if stringField(call, "type") != "WINDOW_AGGREGATE" {
		return !slices.Contains(tieInsensitiveWindowTypes, stringField(call, "type"))
	}
	countsRows := strings.HasSuffix(stringField(call, "start"), "_ROWS") || strings.HasSuffix(stringField(call, "end"), "_ROWS")
	return countsRows || slices.Contains(orderSensitiveAggregates, stringField(call, "name"))
}

// isSortedByAllArguments reports whether an aggregate sorts its rows by all of its arguments.
func isSortedByAllArguments(call jsonObject, in []columnID) bool {
	arguments := objectsField(call, "children")
	keys := directColumnRefs(orderByExpressions(objectField(call, "order_bys")), in)
	columns := directColumnRefs(arguments, in)
	return len(columns) == len(arguments) && containsAll(keys, columns)
}

// isScalarSubquery reports whether o is an aggregate that DuckDB added to take the only row of a subquery. Unlike
// the aggregate of a SELECT, it has no groupings_index.
func (o *operator) isScalarSubquery() bool {
	return jsonInt(o.planJSON["groupings_index"]) == math.MaxInt
}

// isCollatedKeyAggregate reports whether DuckDB itself added an aggregate call in order to keep the original value of a
// grouping key. DuckDB does that for keys that it compares in a normalized form, such as intervals.
func isCollatedKeyAggregate(call jsonObject) bool {
	return stringField(call, "name") == "first" && stringField(call, "alias") == "__collated_group"
}

// anyInSubtree reports whether the predicate is true for o or for any operator below it.
func (o *operator) anyInSubtree(matches func(*operator) bool) bool {
	return matches(o) || slices.ContainsFunc(o.children, func(child *operator) bool { return child.anyInSubtree(matches) })
}
