package bound

import (
	"maps"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
)

// Rounding is an implicit cast that rounds or truncates a text constant, as in n > '9.5' for an integer n.
type Rounding struct {
	// Text is the constant, and Type is the name of the type that DuckDB casts it to.
	Text, Type string
	// Instead is the SQL to suggest after the constant, such as ::DOUBLE.
	Instead string
}

// Roundings returns the lossy implicit casts in an unoptimized result of json_serialize_plan. It returns none if
// DuckDB could not produce the plan.
func Roundings(document string) []Rounding {
	root, _ := decode(document)
	return roundingsIn(root)
}

func roundingsIn(v any) (found []Rounding) {
	switch v := v.(type) {
	case []any:
		for _, item := range v {
			found = append(found, roundingsIn(item)...)
		}
	case object:
		if r := roundingOf(v); r.Instead != "" {
			return []Rounding{r}
		}
		for _, key := range slices.Sorted(maps.Keys(v)) {
			found = append(found, roundingsIn(v[key])...)
		}
	}
	return found
}

// roundingOf returns the rounding that an expression performs. Its field Instead is empty if nothing is lost.
func roundingOf(e object) Rounding {
	// DuckDB's parser turns INTERVAL '1.5' DAY into a call of trunc, which has no location in the query.
	if text(e, "name") == "trunc" && number(e["query_location"]) == math.MaxInt {
		for _, argument := range objects(e, "children") {
			if value := implicitlyCast(argument); exceedsScale(value, 0) {
				return Rounding{value, "INTEGER", "::DOUBLE * INTERVAL 1 DAY for a number of days"}
			}
		}
	}
	value := implicitlyCast(e)
	if value == "" {
		return Rounding{}
	}
	typ := field(e, "return_type")
	return Rounding{value, text(typ, "id"), castInstead(value, typ)}
}

// implicitlyCast returns the text constant that an expression casts implicitly, or "" for any other expression. An
// implicit cast inherits the location of its operand, whereas an explicit cast has its own.
func implicitlyCast(e object) string {
	child := field(e, "child")
	if text(e, "expression_class") != "BOUND_CAST" || e["query_location"] != child["query_location"] {
		return ""
	}
	return text(field(child, "value"), "value")
}

// timeOfDay matches the time in a timestamp, and captures the fraction of its second.
var timeOfDay = regexp.MustCompile(`\d+:\d+(?::\d+)?(?:\.(\d+))?`)

// timeTypes has the number of fractional digits that each type keeps, and the cast to suggest for a value with
// more. Where no type is more precise, the cast only makes the truncation explicit.
var timeTypes = map[string]struct {
	digits  int
	instead string
}{
	"TIMESTAMP_S":              {0, "::TIMESTAMP"},
	"TIMESTAMP_MS":             {3, "::TIMESTAMP"},
	"TIMESTAMP":                {6, "::TIMESTAMP_NS"},
	"TIMESTAMP WITH TIME ZONE": {6, "::TIMESTAMPTZ"},
	"TIME":                     {6, "::TIME"},
}

// castInstead returns the explicit cast to suggest if a type would round or truncate a value, and otherwise "".
// Floating-point types are exempt, because they approximate even a value such as 0.1.
func castInstead(value string, typ object) string {
	clock := timeOfDay.FindStringSubmatch(value)
	switch id := text(typ, "id"); {
	case id == "LIST" || id == "ARRAY":
		for item := range strings.SplitSeq(value, ",") {
			if cast := castInstead(strings.Trim(item, `[] '"`), field(field(typ, "type_info"), "child_type")); cast != "" {
				return cast + "[]"
			}
		}
	case id == "DECIMAL", strings.HasSuffix(id, "INT"), strings.HasSuffix(id, "INTEGER"):
		if exceedsScale(value, scale(typ)) {
			return "::DOUBLE"
		}
	case clock == nil:
	case id == "DATE" && strings.ContainsAny(clock[0], "123456789"):
		return "::TIMESTAMP"
	case len(strings.TrimRight(clock[1], "0")) > timeTypes[id].digits:
		return timeTypes[id].instead
	}
	return ""
}

// decimalNumber matches a number, and captures its whole part, its fraction and its exponent.
var decimalNumber = regexp.MustCompile(`^\s*[-+]?(\d*)(?:\.(\d*))?(?:[eE]([-+]?\d+))?\s*$`)

// exceedsScale reports whether a text is a number that needs more than the given number of decimal places. It only
// counts digits, because computing with a value such as 1e999999 would let a job tie up the planner.
func exceedsScale(value string, places int) bool {
	parts := decimalNumber.FindStringSubmatch(strings.ReplaceAll(value, "_", ""))
	if parts == nil {
		return false
	}
	digits := strings.TrimRight(parts[1]+parts[2], "0")
	exponent, _ := strconv.ParseInt(parts[3], 10, 32) // 0 if it is missing, and clamped if it overflows
	return digits != "" && len(digits)-len(parts[1])-int(exponent) > places
}
