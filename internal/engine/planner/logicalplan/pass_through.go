package logicalplan

import (
	"slices"
	"strings"
)

// Some callers replace large values with marked STRUCTs before a query runs, and restore the values in its result. That
// is correct only if the query never inspects them, which this file checks. It searches the whole JSON of the plan, and
// accepts a marked value only in a position that is known to pass it on, so that unknown operators are rejected.

// passThroughFunctions are the functions and operators that don't inspect the values of their arguments.
var passThroughFunctions = []string{"struct_pack", "struct_update", "first", "any_value", "OPERATOR_IS_NULL", "OPERATOR_IS_NOT_NULL"}

// OnlyCopiesMarkedStructs reports whether the query merely copies marked values or passes them to the allowed
// functions. A value is marked if it is a STRUCT and one of its field names begins with fieldPrefix.
func (p *Plan) OnlyCopiesMarkedStructs(fieldPrefix string, allowed ...string) bool {
	// passes checks one part of the plan. mayBeMarked says whether its parent accepts a marked value in this position.
	var passes func(v any, mayBeMarked bool) bool
	passes = func(v any, mayBeMarked bool) bool {
		if list, ok := v.([]any); ok {
			return !slices.ContainsFunc(list, func(item any) bool { return !passes(item, mayBeMarked) })
		}

		n, _ := v.(jsonObject)
		kind := stringField(n, "type")
		name := stringField(n, "name")
		marked := hasStringWithPrefix(n["return_type"], fieldPrefix)
		comparesRows := n["setop_all"] == false || kind == "LOGICAL_EXCEPT" || kind == "LOGICAL_INTERSECT"
		converts := kind == "OPERATOR_CAST" && objectField(objectField(n, "child"), "value")["is_null"] != true
		usesValue := marked && (converts || !mayBeMarked)
		if comparesRows || usesValue {
			return false
		}

		if n["try_cast"] == true && slices.Contains(allowed, "try_cast") {
			return passes(n["child"], true)
		}

		// Decide which of the node's children may be marked. Extracting a field is fine, except from the marked STRUCT
		// itself.
		carries := slices.Contains(passThroughFunctions, name) || slices.Contains(passThroughFunctions, kind) ||
			slices.Contains(allowed, name)
		if arguments := objectsField(n, "children"); strings.HasPrefix(name, "struct_extract") && len(arguments) > 0 {
			carries = !hasStringWithPrefix(strings.Join(structFieldNames(arguments[0]), ""), fieldPrefix)
		}
		projects := kind == "LOGICAL_"+opProjection || kind == "LOGICAL_"+opAggregate

		for key, part := range n {
			isPassedOn := carries && key == "children" || projects && key == "expressions"
			if !passes(part, isPassedOn) {
				return false
			}
		}
		return true
	}
	return passes(p.rootJSON, false)
}

// hasStringWithPrefix reports whether any text in a part of a plan begins with the prefix.
func hasStringWithPrefix(v any, prefix string) bool {
	switch v := v.(type) {
	case string:
		return strings.HasPrefix(v, prefix)
	case []any:
		return slices.ContainsFunc(v, func(item any) bool { return hasStringWithPrefix(item, prefix) })
	case jsonObject:
		for _, part := range v {
			if hasStringWithPrefix(part, prefix) {
				return true
			}
		}
	}
	return false
}
