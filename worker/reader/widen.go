package reader

import (
	"slices"
	"strconv"
	"strings"
)

// longDecimal holds fractions beside integers that are too long for a DOUBLE.
const longDecimal = "DECIMAL(38,18)"

// widerTypes lists the types that a guessed type may become, the preferred one first.
var widerTypes = map[string][]string{
	"BIGINT":    {"HUGEINT", "DOUBLE", longDecimal},
	"UBIGINT":   {"HUGEINT", longDecimal},
	"HUGEINT":   {longDecimal},
	"DOUBLE":    {longDecimal},
	"DATE":      {"TIMESTAMP", TimestampTZ},
	"TIMESTAMP": {TimestampTZ},
}

// Widen returns a type for the values of both a and b, or "" if there is none. The result is
// text only where a or b is. It consists of parts of a and of this package's own names, so b
// needs no trust.
func Widen(a, b string) string {
	switch {
	case a == b:
		return a
	case a == "JSON" || b == "JSON":
		return "JSON"
	case a == "VARCHAR" || b == "VARCHAR":
		return "VARCHAR"
	}
	for _, t := range append([]string{a}, widerTypes[a]...) {
		if t == b || slices.Contains(widerTypes[b], t) {
			return t
		}
	}
	return widenNested(a, b)
}

// widenNested widens two lists, maps or structs of the same shape, part by part.
func widenNested(a, b string) string {
	if element, size, ok := cutList(a); ok {
		other, otherSize, _ := cutList(b)
		if t := Widen(element, other); t != "" && size == otherSize {
			return t + "[" + size + "]"
		}
		return ""
	}
	outer, parts := cutArguments(a)
	otherOuter, others := cutArguments(b)
	if outer != "STRUCT" && outer != "MAP" || outer != otherOuter || len(parts) != len(others) {
		return ""
	}
	for i, part := range parts {
		label := "" // a field's name, as a has it
		if outer == "STRUCT" {
			_, t := CutName(part)
			label = strings.TrimSuffix(part, strings.TrimSpace(t))
		}
		other, same := strings.CutPrefix(others[i], label)
		t := Widen(part[len(label):], other)
		if !same || t == "" {
			return ""
		}
		parts[i] = label + t
	}
	return outer + "(" + strings.Join(parts, ", ") + ")"
}

// isRoundedInteger reports whether a numeral is an integer that a DOUBLE would change. Programs
// write large DOUBLEs with all their digits, or with zeros after the significant ones.
func (n numeral) isRoundedInteger() bool {
	if !n.integer || len(n.whole) < 16 {
		return false
	}
	value, _ := strconv.ParseFloat(asString(n.whole), 64)
	return strconv.FormatFloat(value, 'f', 0, 64) != string(n.whole) && strconv.FormatFloat(value, 'f', -1, 64) != string(n.whole)
}
