package logicalplan

import (
	"maps"
	"slices"
	"strings"
)

// MacroArgumentCast is the keyword with which the expansion of a macro casts an argument to its parameter's type. Its
// spelling tells that cast from the user's own, which may round. Any other mark would change the query's parse tree,
// and thereby the digests with which bookmarks and checkpoints recognize their query.
const MacroArgumentCast = "cAsT"

// FindLossyMacroArgument returns the types of a macro's argument and of its parameter, if the cast between them may
// round or truncate the argument. DuckDB refuses such a call. The document is the query's unoptimized plan.
func FindLossyMacroArgument(document, query string) (argument, parameter string) {
	root, _ := decodeRootOperator(document)
	return findLossyMacroArgument(root, query)
}

func findLossyMacroArgument(v any, query string) (argument, parameter string) {
	parts, _ := v.([]any)
	if e, ok := v.(jsonObject); ok {
		at := min(jsonInt(e["query_location"]), len(query))
		if stringField(e, "expression_class") == "BOUND_CAST" && strings.HasPrefix(query[at:], MacroArgumentCast+"(") {
			if argument, parameter = lossyCastTypes(objectField(e, "child"), objectField(e, "return_type")); argument != "" {
				return argument, parameter
			}
		}
		for _, key := range slices.Sorted(maps.Keys(e)) {
			parts = append(parts, e[key])
		}
	}

	for _, part := range parts {
		if argument, parameter = findLossyMacroArgument(part, query); argument != "" {
			break
		}
	}
	return argument, parameter
}

// lossyCastTypes returns the names of an operand's type and of the target type if the cast may round or truncate the
// operand. For lists, it returns the types of their items. As in DuckDB, a DECIMAL fits any other DECIMAL.
func lossyCastTypes(operand, target jsonObject) (from, to string) {
	source := objectField(operand, "return_type")
	if constant := objectField(operand, "value"); constant != nil {
		source = objectField(constant, "type")
		// A text constant, such as a job's parameter, is judged by its value.
		if source["id"] == "VARCHAR" && suggestExplicitCast(stringField(constant, "value"), target) == "" {
			return "", ""
		}
	}

	source = innermostItemType(source)
	from = stringField(source, "id")
	to = stringField(innermostItemType(target), "id")
	mayHaveAnyScale := slices.Contains([]string{"FLOAT", "DOUBLE", "VARCHAR"}, from)
	toInteger := strings.HasSuffix(to, "INT") || strings.HasSuffix(to, "INTEGER")
	switch {
	case toInteger && (mayHaveAnyScale || decimalScale(source) > 0):
	case to == "DECIMAL" && mayHaveAnyScale:
	case to == "DATE" && strings.HasPrefix(from, "TIMESTAMP"):
	default:
		return "", ""
	}
	return from, to
}

// innermostItemType returns the type of the items in a list or in nested lists. It returns other types unchanged.
func innermostItemType(typ jsonObject) jsonObject {
	for typ["id"] == "LIST" || typ["id"] == "ARRAY" {
		typ = objectField(objectField(typ, "type_info"), "child_type")
	}
	return typ
}
