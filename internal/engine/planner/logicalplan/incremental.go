package logicalplan

import (
	"slices"
	"strings"
)

// This file determines which parts of a query's result may change between the runs of an incremental job, even though
// the input is the same. A result can change because a column's type has been widened, because the time zone differs,
// or because the query reads the current time.

// TypeSensitiveColumnUses is like ColumnUses, but considers only the expressions whose result may depend on a number's
// type as well as its value. For example, 7 // 2 differs from 7.0 // 2.
func (p *Plan) TypeSensitiveColumnUses() *ColumnUses {
	typed := p.newColumnUses(nil)
	p.newColumnUses(func(e jsonObject, in []columnID) {
		if !ignoresNumberType(e) {
			typed.traceExpression(e, in, fieldUse{})
		}
	}).traceResult()
	return typed
}

// typeInsensitiveFunctions return the same result for equal numbers of different types, apart from floating-point
// rounding.
var typeInsensitiveFunctions = strings.Fields(`+ - * / abs least greatest struct_pack
	count count_if countif sum fsum avg var_pop product min max arg_min arg_max any_value bool_and bool_or`)

// ignoresNumberType reports whether an expression has the same value for equal numbers of different types.
func ignoresNumberType(e jsonObject) bool {
	switch stringField(e, "expression_class") {
	case "BOUND_REF", "BOUND_CONSTANT", "BOUND_COMPARISON", "BOUND_BETWEEN", "BOUND_CONJUNCTION", "BOUND_CASE":
		return true
	case "BOUND_OPERATOR":
		return stringField(e, "type") != "OPERATOR_TRY" // TRY hides an overflow, which depends on the type
	case "BOUND_CAST":
		return objectField(e, "return_type")["id"] == "DOUBLE"
	}
	of, _ := parseStructExtract(e)
	return of != nil || slices.Contains(typeInsensitiveFunctions, stringField(e, "name"))
}

// UsesTimeZone reports whether a plan computes with a value that has a time zone.
func (p *Plan) UsesTimeZone() (uses bool) {
	p.newColumnUses(func(e jsonObject, _ []columnID) {
		uses = uses || strings.Contains(stringField(objectField(e, "return_type"), "id"), "TIME ZONE")
	}).traceResult()
	return uses
}

// DependenceOnCurrentTime reports whether a filter or a join condition depends on the current time, and which columns
// of the result do. inputUsesClock says which columns of the input table were computed from the current time.
func (p *Plan) DependenceOnCurrentTime(
	table int, inputUsesClock []bool, isClock func(function string, arguments int) bool,
) (condition bool, columns []bool) {
	reachesClock := p.newClockTracer(table, inputUsesClock, isClock)
	for _, id := range p.root.outputColumns {
		columns = append(columns, reachesClock(func(u *ColumnUses) { u.traceColumn(id, fieldUse{kind: UseCopied}) }))
	}

	return p.root.anyInSubtree(func(o *operator) bool {
		hasCondition := o.name == "FILTER" || stringField(o.planJSON, "join_type") != ""
		return hasCondition && reachesClock(func(u *ColumnUses) { u.traceOperatorExpressions(o) })
	}), columns
}

// DecidesByCurrentTime reports whether a Boolean, and whether a grouping key, depends on the current time. This includes the
// conditions of CASE and of an aggregate's FILTER. The arguments are those of DependenceOnCurrentTime.
func (p *Plan) DecidesByCurrentTime(
	table int, inputUsesClock []bool, isClock func(function string, arguments int) bool,
) (inBoolean, inKey bool) {
	reachesClock := p.newClockTracer(table, inputUsesClock, isClock)
	p.newColumnUses(func(e jsonObject, in []columnID) {
		if stringField(objectField(e, "return_type"), "id") == "BOOLEAN" || isComparison(e) {
			inBoolean = inBoolean || reachesClock(func(u *ColumnUses) { u.traceExpression(e, in, fieldUse{}) })
		}
	}).traceResult()

	return inBoolean, p.root.anyInSubtree(func(o *operator) bool {
		return reachesClock(func(u *ColumnUses) { u.traceAsComputed(slices.Concat(o.groupingSets...)) })
	})
}

// isComparison reports whether an expression compares values. The plan gives no type for such expressions.
func isComparison(e jsonObject) bool {
	class := stringField(e, "expression_class")
	return class == "BOUND_COMPARISON" || class == "BOUND_BETWEEN"
}

// newClockTracer returns a function that reports whether a trace encounters a clock function, or an input column that
// came from one.
func (p *Plan) newClockTracer(table int, inputUsesClock []bool, isClock func(string, int) bool) func(trace func(*ColumnUses)) bool {
	isClockInput := func(i int) bool { return i < len(inputUsesClock) && inputUsesClock[i] }
	return func(trace func(*ColumnUses)) (found bool) {
		u := p.newColumnUses(func(e jsonObject, _ []columnID) {
			found = found || isClock(stringField(e, "name"), len(objectsField(e, "children")))
		})
		trace(u)
		return found || slices.ContainsFunc(u.UsedColumnIndexes(table), isClockInput)
	}
}

// StableResultColumns reports which columns of the result are stable. A set of columns is stable if its rows never
// disappear: once a run of an incremental job outputs a combination of their values, all later runs output it too.
// For example, the key of a GROUP BY is stable, but its count is not. isInputStable says which columns of the input
// table are stable. The result is nil if a whole row may disappear.
func (p *Plan) StableResultColumns(
	table int, isInputStable []bool, isClock func(function string, arguments int) bool,
) (columns []bool) {
	checker := &stabilityChecker{plan: p, table: table, isClockFunction: isClock, stableByColumn: map[columnID]bool{}}
	for i, id := range p.columnsByTable[table] {
		checker.stableByColumn[id] = i < len(isInputStable) && isInputStable[i]
	}
	if !checker.areRowsStable(p.root) {
		return nil
	}

	for _, id := range p.root.outputColumns {
		columns = append(columns, checker.isColumnStable(id))
	}
	return columns
}

// stabilityChecker finds the stable columns of a plan, as StableResultColumns defines them.
type stabilityChecker struct {
	plan            *Plan
	table           int
	isClockFunction func(function string, arguments int) bool
	stableByColumn  map[columnID]bool
}

// areRowsStable reports whether only stable columns determine which of the table's rows reach the output of o.
func (s *stabilityChecker) areRowsStable(o *operator) bool {
	if len(o.children) == 0 {
		return o.scannedTable == s.table
	}

	var keepsRows bool
	switch o.name {
	case opProjection, opWindow, opOrderBy, opAggregate, "CTE_REF":
		keepsRows = true
	case opDistinct:
		keepsRows = stringField(o.planJSON, "distinct_type") == "DISTINCT"
	case "FILTER":
		keepsRows = s.isExpressionStable(o.planJSON["expressions"], o.inputColumns)
	default: // a join qualifies if it outputs every row of its left side
		keepsRows = slices.Contains([]string{"LEFT", "SINGLE", "MARK"}, stringField(o.planJSON, "join_type"))
	}

	return keepsRows && s.areRowsStable(o.children[0])
}

func (s *stabilityChecker) isColumnStable(id columnID) bool {
	isStable, isKnown := s.stableByColumn[id]
	switch c := &s.plan.columns[id]; {
	case isKnown:
	case c.expression != nil:
		isStable = s.isExpressionStable(c.expression, c.inputColumns)
	case c.sourceColumn >= 0 && c.producer.name == opAggregate: // the column is a copy of a key in a grouping set
		isStable = s.isColumnStable(c.sourceColumn)
	}
	s.stableByColumn[id] = isStable
	return isStable
}

// isExpressionStable reports whether the expressions in v depend only on stable columns of their own row.
func (s *stabilityChecker) isExpressionStable(v any, in []columnID) bool {
	switch v := v.(type) {
	case []any:
		return !slices.ContainsFunc(v, func(e any) bool { return !s.isExpressionStable(e, in) })
	case jsonObject:
		switch name := stringField(v, "name"); stringField(v, "expression_class") {
		case "BOUND_REF":
			return in == nil || s.isColumnStable(in[jsonInt(v["index"])])
		case "BOUND_AGGREGATE", "BOUND_WINDOW":
			return false
		case "BOUND_FUNCTION":
			if IsVolatile(name) || s.isClockFunction(name, len(objectsField(v, "children"))) {
				return false
			}
		}

		for key, e := range v {
			if key != "function_data" && !s.isExpressionStable(e, in) {
				return false
			}
		}
		// Check a lambda's body without input columns, because its references point to the lambda's arguments.
		return s.isExpressionStable(v["function_data"], nil)
	}
	return true
}
