package logicalplan

import (
	"slices"
	"strings"
)

// This file finds the columns whose type affects the values in a query's groups. For example, 'v' || k is v1 if k is
// an integer, and v1.0 if it is a DOUBLE, whereas k + 1 has the same value in both cases.

// typeDependentFunctions can return different values for equal numbers of different types.
var typeDependentFunctions = strings.Fields(`// divide hash approx_count_distinct create_sort_key typeof concat concat_ws format printf
	to_json json_quote json_object json_array array_to_json row_to_json`)

// TypeDependentStateUses finds the columns that reach the query's first GROUP BY or DISTINCT through an expression whose
// value depends on their type. The plan must have the types after a widening, so operands that are still integers
// of at most 64 bits don't count.
func (p *Plan) TypeDependentStateUses() *ColumnUses {
	dependent := p.newColumnUses(nil)
	state := p.newColumnUses(func(e jsonObject, in []columnID) {
		for _, operand := range typeDependentOperands(e) {
			if mayHaveGrown(operand) {
				dependent.traceExpression(operand, in, fieldUse{})
			}
		}
	})

	hasState := func(o *operator) bool { return o.name == opAggregate || o.name == opDistinct }
	containsState := func(o *operator) bool { return o.anyInSubtree(hasState) }
	var visit func(o *operator)
	visit = func(o *operator) {
		if hasState(o) && !slices.ContainsFunc(o.children, containsState) {
			state.traceRowDependencies(o)
			if o.name == opAggregate {
				state.traceAsComputed(o.outputColumns)
			}
		}
		for _, child := range o.children {
			visit(child)
		}
	}
	visit(p.root)
	return dependent
}

// typeDependentOperands returns the operands of an expression if their types affect its value.
func typeDependentOperands(e jsonObject) []jsonObject {
	if stringField(e, "expression_class") == "BOUND_CAST" {
		child := objectField(e, "child")
		isText := stringField(objectField(e, "return_type"), "id") == "VARCHAR"
		if isText || holdsText(e) && !holdsText(child) {
			return []jsonObject{child}
		}
	}
	// A lambda's body refers to the function's operands, which are the list and the columns that the lambda captures.
	isDependent := slices.Contains(typeDependentFunctions, stringField(e, "name")) || mayBeModuloZero(e)
	if isDependent || containsTypeDependence(e["function_data"]) {
		return objectsField(e, "children")
	}
	return nil
}

// containsTypeDependence reports whether any expression in v depends on the type of an operand that may have grown.
func containsTypeDependence(v any) bool {
	switch v := v.(type) {
	case []any:
		return slices.ContainsFunc(v, containsTypeDependence)
	case jsonObject:
		if slices.ContainsFunc(typeDependentOperands(v), mayHaveGrown) {
			return true
		}
		for key, part := range v {
			if key != "function_data" && containsTypeDependence(part) { // typeDependentOperands has searched that field
				return true
			}
		}
	}
	return false
}

// mayBeModuloZero reports whether an expression is a remainder whose divisor may be zero. The result is then NULL for
// integers, but NaN for a DOUBLE.
func mayBeModuloZero(e jsonObject) bool {
	operands := objectsField(e, "children")
	if name := stringField(e, "name"); name != "%" && name != "mod" || len(operands) != 2 {
		return false
	}
	divisor := operands[1]
	if stringField(divisor, "expression_class") == "BOUND_CAST" {
		divisor = objectField(divisor, "child")
	}
	return jsonInt(objectField(divisor, "value")["value"]) == 0 // also true of anything but a constant
}

// mayHaveGrown reports whether an expression's type can be the result of widening a number or adding a field.
func mayHaveGrown(e jsonObject) bool {
	return slices.ContainsFunc([]string{"DOUBLE", "DECIMAL", "HUGEINT", "STRUCT"}, func(typ string) bool {
		return hasStringWithPrefix(e["return_type"], typ)
	})
}
