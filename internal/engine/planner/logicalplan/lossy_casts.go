package logicalplan

import (
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// DuckDB casts a text constant to the type of whatever it is compared with, and rounds the value silently if it has too
// many digits. Since a job's parameters become text constants, this could select other rows than the user meant. This
// file finds such casts in a plan, and suggests an explicit cast for each.

// LossyCast is an implicit cast that rounds or truncates a text constant, as in n > '9.5' for an integer n.
type LossyCast struct {
	// Constant is the constant, and TargetType is the name of the type that DuckDB casts it to.
	Constant, TargetType string
	// SuggestedCast is the SQL to suggest after the constant, such as ::DOUBLE.
	SuggestedCast string
}

// FindLossyCasts returns the lossy implicit casts in an unoptimized result of json_serialize_plan. It returns none if
// DuckDB could not produce the plan.
func FindLossyCasts(document string) []LossyCast {
	root, _ := decodeRootOperator(document)
	return collectLossyCasts(root)
}

func collectLossyCasts(v any) (found []LossyCast) {
	switch v := v.(type) {
	case []any:
		for _, item := range v {
			found = append(found, collectLossyCasts(item)...)
		}
	case jsonObject:
		if r := detectLossyCast(v); r.SuggestedCast != "" {
			return []LossyCast{r}
		}
		for _, key := range slices.Sorted(maps.Keys(v)) {
			found = append(found, collectLossyCasts(v[key])...)
		}
	}
	return found
}

// detectLossyCast returns the rounding that an expression performs. SuggestedCast is empty if nothing is lost.
func detectLossyCast(e jsonObject) LossyCast {
	// DuckDB's parser turns INTERVAL '1.5' DAY into a call of trunc, which has no location in the query.
	if stringField(e, "name") == "trunc" && jsonInt(e["query_location"]) == math.MaxInt {
		for _, argument := range objectsField(e, "children") {
			if value := implicitlyCastConstant(argument); exceedsScale(value, 0) {
				return LossyCast{value, "INTEGER", "::DOUBLE * INTERVAL 1 DAY for a number of days"}
			}
		}
	}

	value := implicitlyCastConstant(e)
	if value == "" {
		return LossyCast{}
	}
	typ := objectField(e, "return_type")
	return LossyCast{value, stringField(typ, "id"), suggestExplicitCast(value, typ)}
}

// implicitlyCastConstant returns the text constant that an expression casts implicitly, or "" for any other expression.
// An implicit cast inherits the location of its operand, whereas an explicit cast has its own.
func implicitlyCastConstant(e jsonObject) string {
	child := objectField(e, "child")
	if stringField(e, "expression_class") != "BOUND_CAST" || e["query_location"] != child["query_location"] {
		return ""
	}
	return stringField(objectField(child, "value"), "value")
}

// timeOfDayPattern matches the time in a timestamp, and captures the fraction of its second.
var timeOfDayPattern = regexp.MustCompile(`\d+:\d+(?::\d+)?(?:\.(\d+))?`)

// timePrecisionsByType has the number of fractional digits that each type keeps, and the cast to suggest for a value
// with more. Where no type is more precise, the cast only makes the truncation explicit.
var timePrecisionsByType = map[string]struct {
	digits  int
	instead string
}{
	"TIMESTAMP_S":              {0, "::TIMESTAMP"},
	"TIMESTAMP_MS":             {3, "::TIMESTAMP"},
	"TIMESTAMP":                {6, "::TIMESTAMP_NS"},
	"TIMESTAMP WITH TIME ZONE": {6, "::TIMESTAMPTZ"},
	"TIME":                     {6, "::TIME"},
}

// suggestExplicitCast returns the explicit cast to suggest if a type would round or truncate a value, and otherwise "".
// Floating-point types are exempt, because they approximate even a value such as 0.1.
func suggestExplicitCast(value string, typ jsonObject) string {
	clock := timeOfDayPattern.FindStringSubmatch(value)
	switch id := stringField(typ, "id"); {
	case id == "LIST" || id == "ARRAY":
		itemType := objectField(objectField(typ, "type_info"), "child_type")
		for item := range strings.SplitSeq(value, ",") {
			if cast := suggestExplicitCast(strings.Trim(item, `[] '"`), itemType); cast != "" {
				return cast + "[]"
			}
		}

	case id == "DECIMAL", strings.HasSuffix(id, "INT"), strings.HasSuffix(id, "INTEGER"):
		if exceedsScale(value, decimalScale(typ)) {
			return "::DOUBLE"
		}

	case clock == nil: // the remaining cases concern a time of day
	case id == "DATE" && strings.ContainsAny(clock[0], "123456789"): // the time is not midnight
		return "::TIMESTAMP"
	case len(strings.TrimRight(clock[1], "0")) > timePrecisionsByType[id].digits:
		return timePrecisionsByType[id].instead
	}
	return ""
}

// decimalNumberPattern matches a number, and captures its whole part, its fraction and its exponent.
var decimalNumberPattern = regexp.MustCompile(`^\s*[-+]?(\d*)(?:\.(\d*))?(?:[eE]([-+]?\d+))?\s*$`)

// exceedsScale reports whether a text is a number that needs more than the given number of decimal places. It only
// counts digits, because computing with a value such as 1e999999 would let a job tie up the planner.
func exceedsScale(value string, places int) bool {
	parts := decimalNumberPattern.FindStringSubmatch(strings.ReplaceAll(value, "_", ""))
	if parts == nil {
		return false
	}

	digits := strings.TrimRight(parts[1]+parts[2], "0")
	exponent, _ := strconv.ParseInt(parts[3], 10, 32) // 0 if it is missing, and clamped if it overflows
	// For example, 1.250e1 has the digits 125, so it needs 3 - 1 - 1 = 1 decimal place.
	neededPlaces := len(digits) - len(parts[1]) - int(exponent)
	return digits != "" && neededPlaces > places
}
