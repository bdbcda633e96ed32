package logicalplan

import (
	"slices"
	"strings"
)

// A stream emits a group's row again whenever records are added to the group. This file determines how the values in
// that row can change, and from that whether a row that has passed a condition passes it for good. For example,
// count(*) only rises, so count(*) > 5 can't become false, whereas sum(v) > 5 can, because v may be negative.

// Trend says how a value can change when records are added. Unless it is Constant, a value may begin as NULL.
type Trend int

// The values of Trend. A value that is Rising or Falling never returns to NULL, and false is less than true.
const (
	Changing Trend = iota
	Constant
	Rising
	Falling
)

func (t Trend) reversed() Trend {
	switch t {
	case Rising:
		return Falling
	case Falling:
		return Rising
	}
	return t
}

// plus returns the trend of the sum of two values.
func (t Trend) plus(other Trend) Trend {
	switch {
	case t == Constant:
		return other
	case other == Constant, t == other:
		return t
	}
	return Changing
}

// trendsByAggregate has the aggregates that move in one direction if their arguments are constant.
var trendsByAggregate = map[string]Trend{
	"count_star": Rising, "count": Rising, "count_if": Rising, "countif": Rising,
	"max": Rising, "bool_or": Rising, "min": Falling, "bool_and": Falling,
}

// ResultTrends returns the trend of each result column, given those of the input table's columns. The result keepsRows
// is false if a row of the result may disappear when records are added.
func (p *Plan) ResultTrends(table int, inputs []Trend, isClock func(function string, arguments int) bool) (_ []Trend, keepsRows bool) {
	t := &trendTracer{plan: p, table: table, isClockFunction: isClock, trendByColumn: map[columnID]Trend{}}
	for i, id := range p.columnsByTable[table] {
		t.trendByColumn[id] = Changing
		if i < len(inputs) {
			t.trendByColumn[id] = inputs[i]
		}
	}

	keepsRows = t.keepsRows(p.root)
	var trends []Trend
	for _, id := range p.root.outputColumns {
		trends = append(trends, t.columnTrend(id))
	}
	return trends, keepsRows
}

// trendTracer finds the trends of a plan's columns.
type trendTracer struct {
	plan            *Plan
	table           int
	isClockFunction func(function string, arguments int) bool
	trendByColumn   map[columnID]Trend
}

func (t *trendTracer) readsInput(o *operator) bool {
	return o.anyInSubtree(func(below *operator) bool { return below.scannedTable == t.table || below.name == "DELIM_GET" })
}

// keepsRows reports whether all rows that an operator outputs remain when records are added.
func (t *trendTracer) keepsRows(o *operator) bool {
	if !t.readsInput(o) { // the job's other tables count as constant
		for _, id := range o.outputColumns {
			t.trendByColumn[id] = Constant
		}
		return true
	}
	if slices.ContainsFunc(o.children, func(child *operator) bool { return !t.keepsRows(child) }) {
		return false
	}

	switch o.name {
	case "GET", "DELIM_GET", "CTE_REF", "CROSS_PRODUCT", "UNION", opProjection, opWindow, opOrderBy, opAggregate:
		return true
	case opDistinct:
		return stringField(o.planJSON, "distinct_type") == "DISTINCT"
	case "UNNEST":
		return t.areOperandsConstant(o.planJSON["expressions"], o.inputColumns)
	case "FILTER":
		return t.allStayTrue(objectsField(o.planJSON, "expressions"), o.inputColumns)
	}
	return strings.HasSuffix(o.name, "_JOIN") && t.joinKeepsRows(o)
}

// joinKeepsRows is keepsRows for a join. If a row can get other matches, it also marks the joined columns as changing.
func (t *trendTracer) joinKeepsRows(o *operator) bool {
	left, right := o.children[0].outputColumns, o.children[1].outputColumns
	hasSameMatches := t.areOperandsConstant([]any{o.planJSON["condition"], o.planJSON["predicate"]}, o.inputColumns)
	for _, e := range objectsField(o.planJSON, "conditions") {
		hasSameMatches = hasSameMatches && t.areOperandsConstant(e["left"], left) && t.areOperandsConstant(e["right"], right)
	}
	if hasSameMatches {
		if o.markJoinColumn >= 0 {
			t.trendByColumn[o.markJoinColumn] = Constant
		}
		return true
	}

	for _, id := range right {
		t.trendByColumn[id] = Changing
	}
	return slices.Contains([]string{"LEFT", "SINGLE", "MARK"}, stringField(o.planJSON, "join_type")) && t.readsInput(o.children[0])
}

func (t *trendTracer) columnTrend(id columnID) Trend {
	trend, isKnown := t.trendByColumn[id]
	switch c := &t.plan.columns[id]; {
	case isKnown:
	case c.expression != nil:
		trend = t.expressionTrend(c.expression, c.inputColumns)
	case c.sourceColumn >= 0:
		trend = t.columnTrend(c.sourceColumn)
	case c.producer.name == "DELIM_GET": // a copy of the outer row's columns, which the join's condition compares
		trend = Constant
	}
	t.trendByColumn[id] = trend
	return trend
}

func (t *trendTracer) expressionTrend(e jsonObject, in []columnID) Trend {
	if id, isReference := t.plan.referencedColumn(e, in); isReference {
		return t.columnTrend(id)
	}
	name := stringField(e, "name")
	children := objectsField(e, "children")

	switch class := stringField(e, "expression_class"); {
	case class == "BOUND_WINDOW", IsVolatile(name), t.isClockFunction(name, len(children)):
		return Changing
	case class == "BOUND_AGGREGATE" && t.areOperandsConstant([]any{e["children"], e["filter"]}, in):
		return trendsByAggregate[name]
	case class == "BOUND_AGGREGATE":
		return Changing
	case class == "BOUND_COMPARISON":
		return t.comparisonTrend(e, in)
	case class == "BOUND_CAST" && isOrderedCast(e):
		return t.expressionTrend(objectField(e, "child"), in)
	case name == "normalized_interval": // DuckDB adds it to comparisons of intervals
		return t.expressionTrend(children[0], in)
	case name == "+" && len(children) == 2:
		return t.expressionTrend(children[0], in).plus(t.expressionTrend(children[1], in))
	case name == "-" && len(children) == 2:
		return t.expressionTrend(children[0], in).plus(t.expressionTrend(children[1], in).reversed())
	}

	for key, operands := range e {
		// Skip lambdas, whose references point to their own arguments. The columns that they capture are operands.
		if key != "function_data" && !t.areOperandsConstant(operands, in) {
			return Changing
		}
	}
	return Constant
}

func (t *trendTracer) comparisonTrend(e jsonObject, in []columnID) Trend {
	difference := t.expressionTrend(objectField(e, "left"), in).plus(t.expressionTrend(objectField(e, "right"), in).reversed())
	switch comparison := stringField(e, "type"); {
	case difference == Constant, strings.HasPrefix(comparison, "COMPARE_GREATERTHAN"):
		return difference
	case strings.HasPrefix(comparison, "COMPARE_LESSTHAN"):
		return difference.reversed()
	}
	return Changing
}

// isOrderedCast reports whether a cast keeps the order of values, because it converts among numbers or among instants.
func isOrderedCast(e jsonObject) bool {
	kind := func(e jsonObject) string {
		switch id := stringField(objectField(e, "return_type"), "id"); {
		case strings.HasSuffix(id, "INT"), strings.HasSuffix(id, "INTEGER"), id == "DECIMAL", id == "FLOAT", id == "DOUBLE":
			return "number"
		case id == "DATE", strings.HasPrefix(id, "TIMESTAMP"):
			return "instant"
		}
		return ""
	}
	return e["try_cast"] != true && kind(e) != "" && kind(e) == kind(objectField(e, "child"))
}

// areOperandsConstant reports whether all expressions in a JSON value are Constant.
func (t *trendTracer) areOperandsConstant(v any, in []columnID) bool {
	switch v := v.(type) {
	case []any:
		return !slices.ContainsFunc(v, func(e any) bool { return !t.areOperandsConstant(e, in) })
	case jsonObject:
		return t.expressionTrend(v, in) == Constant
	}
	return true
}

// allStayTrue reports whether none of the conditions can become false or NULL once it is true.
func (t *trendTracer) allStayTrue(conditions []jsonObject, in []columnID) bool {
	return !slices.ContainsFunc(conditions, func(e jsonObject) bool {
		switch {
		case stringField(e, "expression_class") == "BOUND_CONJUNCTION":
			return !t.allStayTrue(objectsField(e, "children"), in)
		case stringField(e, "type") == "OPERATOR_IS_NOT_NULL":
			return t.expressionTrend(objectsField(e, "children")[0], in) == Changing
		}
		trend := t.expressionTrend(e, in)
		return trend != Constant && trend != Rising
	})
}
