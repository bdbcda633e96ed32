package bound

import (
	"slices"
	"strings"
)

// carriers are the functions and operators that don't inspect the values of their arguments.
var carriers = []string{"struct_pack", "struct_update", "first", "any_value", "OPERATOR_IS_NULL", "OPERATOR_IS_NOT_NULL"}

// OnlyPasses reports whether the query merely copies marked values or passes them to the allowed functions. A
// value is marked if it is a STRUCT and one of its field names has the prefix mark.
func (p *Plan) OnlyPasses(mark string, allowed ...string) bool {
	var passes func(v any, mayBeMarked bool) bool
	passes = func(v any, mayBeMarked bool) bool {
		if list, ok := v.([]any); ok {
			return !slices.ContainsFunc(list, func(item any) bool { return !passes(item, mayBeMarked) })
		}
		n, _ := v.(object)
		kind := text(n, "type")
		name := text(n, "name")
		marked := hasMark(n["return_type"], mark)
		comparesRows := n["setop_all"] == false || kind == "LOGICAL_EXCEPT" || kind == "LOGICAL_INTERSECT"
		converts := kind == "OPERATOR_CAST" && field(field(n, "child"), "value")["is_null"] != true
		usesValue := marked && (converts || !mayBeMarked)
		if comparesRows || usesValue {
			return false
		}
		if n["try_cast"] == true && slices.Contains(allowed, "try_cast") {
			return passes(n["child"], true)
		}
		carries := slices.Contains(carriers, name) || slices.Contains(carriers, kind) || slices.Contains(allowed, name)
		if arguments := objects(n, "children"); strings.HasPrefix(name, "struct_extract") && len(arguments) > 0 {
			carries = !hasMark(strings.Join(membersOf(arguments[0]), ""), mark)
		}
		projects := kind == "LOGICAL_"+projection || kind == "LOGICAL_"+aggregate
		for key, part := range n {
			if !passes(part, carries && key == "children" || projects && key == "expressions") {
				return false
			}
		}
		return true
	}
	return passes(p.document, false)
}

// hasMark reports whether any text in a part of a plan begins with the mark.
func hasMark(v any, mark string) bool {
	switch v := v.(type) {
	case string:
		return strings.HasPrefix(v, mark)
	case []any:
		return slices.ContainsFunc(v, func(item any) bool { return hasMark(item, mark) })
	case object:
		for _, part := range v {
			if hasMark(part, mark) {
				return true
			}
		}
	}
	return false
}
