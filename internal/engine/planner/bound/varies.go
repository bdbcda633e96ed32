package bound

import (
	"math"
	"slices"
	"strings"
)

// Every batch recomputes the subqueries over undivided tables. That is correct only if a subquery returns the same
// rows each time. This file finds the operators that may break this rule.

// volatileFunctions may return a different value on each call. DuckDB's own list also includes error(), which
// never returns a value.
var volatileFunctions = strings.Fields(`
	current_connection_id current_query current_query_id current_transaction_id currval gen_random_uuid
	nextval pg_sleep random setseed sleep_ms stats uuid uuidv4 uuidv7 write_log`)

// IsVolatile reports whether a function may return a different value on each call. The name must be in lower case.
func IsVolatile(function string) bool { return slices.Contains(volatileFunctions, function) }

// orderedAggregates have a value that depends on the order of the rows.
var orderedAggregates = strings.Fields(`
	any_value arbitrary first last list array_agg string_agg group_concat listagg mode
	arg_min argmin min_by arg_min_null arg_min_nulls_last arg_max argmax max_by arg_max_null arg_max_nulls_last
	approx_quantile approx_top_k reservoir_quantile`)

// peerWindows are the window functions that give rows with equal sort keys the same value.
var peerWindows = []string{"WINDOW_RANK", "WINDOW_RANK_DENSE", "WINDOW_PERCENT_RANK", "WINDOW_CUME_DIST"}

// Varies reports whether a query may return different rows each time it runs.
func (p *Plan) Varies() bool {
	return p.root.has(func(o *operator) bool { return p.varies(o) != "" })
}

// varies checks whether an operator may return different rows each time it runs. It returns the cause for an error
// message, such as "random()" or "a sample", or "" if the rows don't vary.
func (p *Plan) varies(o *operator) string {
	switch {
	case o.volatile != "":
		return o.volatile + "()"
	case o.name == "SAMPLE":
		return "a sample"
	// These operators count as stable. A correlated subquery is allowed to break ties differently for each outer
	// row.
	case len(o.groups) == 0 || o.correlated:
		return ""
	case !slices.ContainsFunc(o.children, (*operator).isUnordered):
		return ""
	}
	return p.dependsOnOrder(o)
}

// isUnordered reports whether the order of an operator's rows may change from one run to the next. Only constants
// and table functions have a stable order.
func (o *operator) isUnordered() bool {
	return o.has(func(below *operator) bool {
		return below.table >= 0 || text(below.node, "name") == "seq_scan" || len(below.children) > 1 || below.name == aggregate || below.name == distinct
	})
}

// dependsOnOrder checks whether an operator's result depends on the order of its input. It returns the cause for
// an error message, such as "a LIMIT without a total order", or "" if the order doesn't matter.
func (p *Plan) dependsOnOrder(o *operator) string {
	switch o.name {
	case limit:
		var keys []columnID
		if below := o.children[0]; below.name == order {
			keys = columnsIn(sortKeys(below.node), below.in)
		}
		if !p.decide(keys, o.in) && !o.children[0].isUniqueBy(keys) {
			return "a LIMIT without a total order"
		}
	case distinct:
		keys := slices.Concat(o.groups[0], columnsIn(sortKeys(field(o.node, "order_by")), o.in))
		if text(o.node, "distinct_type") == "DISTINCT_ON" && !p.decide(keys, o.in) {
			return "DISTINCT ON without a total order"
		}
	case window:
		for i, e := range objects(o.node, "expressions") {
			if seesOrder(e) && !p.decide(slices.Concat(o.groups[i], columnsIn(sortKeys(e), o.in)), o.in) {
				return "a window function without a total order"
			}
		}
	case aggregate:
		for _, e := range objects(o.node, "expressions") {
			added := o.isScalarSubquery() || isKeyValue(e)
			if slices.Contains(orderedAggregates, text(e, "name")) && !added && !sortsArguments(e, o.in) {
				return text(e, "name") + " without a total order"
			}
		}
	case "POSITIONAL_JOIN":
		return "a positional join"
	}
	return ""
}

// decide reports whether the keys determine a whole row. That is the case if each of the given columns is a key, a
// constant, or unused by the query.
func (p *Plan) decide(keys, columns []columnID) bool {
	return !slices.ContainsFunc(columns, func(id columnID) bool {
		c := &p.columns[id]
		constant := text(c.expression, "expression_class") == "BOUND_CONSTANT"
		return (c.read || c.tested) && !constant && !slices.Contains(keys, id)
	})
}

// isUniqueBy reports whether an operator outputs one row per group, and the given columns include all grouping
// keys.
func (o *operator) isUniqueBy(columns []columnID) bool {
	for o.name == order || o.name == projection || o.name == "FILTER" {
		o = o.children[0]
	}
	return o.name == aggregate && len(o.groups) == 1 && containsAll(columns, o.keys)
}

func containsAll(ids, wanted []columnID) bool {
	return !slices.ContainsFunc(wanted, func(id columnID) bool { return !slices.Contains(ids, id) })
}

// sortKeys returns the expressions of the ORDER BY of an operator or a call.
func sortKeys(n object) (keys []object) {
	for _, term := range objects(n, "orders") {
		keys = append(keys, field(term, "expression"))
	}
	return keys
}

// columnsIn returns the columns that the expressions refer to. It skips every expression that isn't a plain column
// reference.
func columnsIn(expressions []object, in []columnID) (ids []columnID) {
	for _, e := range expressions {
		if index := number(e["index"]); text(e, "expression_class") == "BOUND_REF" && index < len(in) {
			ids = append(ids, in[index])
		}
	}
	return ids
}

// seesOrder reports whether a window function depends on the order of rows with equal sort keys.
func seesOrder(call object) bool {
	if text(call, "type") != "WINDOW_AGGREGATE" {
		return !slices.Contains(peerWindows, text(call, "type"))
	}
	countsRows := strings.HasSuffix(text(call, "start"), "_ROWS") || strings.HasSuffix(text(call, "end"), "_ROWS")
	return countsRows || slices.Contains(orderedAggregates, text(call, "name"))
}

// sortsArguments reports whether an aggregate sorts its rows by all of its arguments.
func sortsArguments(call object, in []columnID) bool {
	arguments := objects(call, "children")
	keys := columnsIn(sortKeys(field(call, "order_bys")), in)
	columns := columnsIn(arguments, in)
	return len(columns) == len(arguments) && containsAll(keys, columns)
}

// isScalarSubquery reports whether o is an aggregate that DuckDB added to take the only row of a subquery. Unlike
// the aggregate of a SELECT, it has no groupings_index.
func (o *operator) isScalarSubquery() bool { return number(o.node["groupings_index"]) == math.MaxInt }

// isKeyValue reports whether DuckDB itself added an aggregate call in order to keep the original value of a
// grouping key. DuckDB does that for keys that it compares in a normalized form, such as intervals.
func isKeyValue(call object) bool {
	return text(call, "name") == "first" && text(call, "alias") == "__collated_group"
}

// has reports whether the predicate is true for o or for any operator below it.
func (o *operator) has(is func(*operator) bool) bool {
	return is(o) || slices.ContainsFunc(o.children, func(child *operator) bool { return child.has(is) })
}
