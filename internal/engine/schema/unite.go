package schema

import (
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/engine/reader"
)

// maxDigits is the highest precision of a DECIMAL.
const maxDigits = 38

// widerTypes lists the types to which each type can be widened, narrowest first. A DOUBLE can't hold every BIGINT,
// but package reader refuses any value that would be rounded.
var widerTypes = map[string][]string{
	"INTEGER":  {"BIGINT", "HUGEINT", "DOUBLE"},
	"UINTEGER": {"BIGINT", "UBIGINT", "HUGEINT", "DOUBLE"},
	"BIGINT":   {"HUGEINT", "DOUBLE"},
	"UBIGINT":  {"HUGEINT", "DOUBLE"},
	"FLOAT":    {"DOUBLE"},
}

// unite returns a type that can hold the values of types a and b, which come from two versions of a field. If the
// types have nothing in common, the result is a text type.
func unite(a, b string) string {
	if a == b {
		return a
	}
	for _, t := range append([]string{a}, widerTypes[a]...) {
		if t == b || slices.Contains(widerTypes[b], t) {
			return t
		}
	}
	if digits, scale, is := decimalOf(a); is {
		if otherDigits, otherScale, is := decimalOf(b); is {
			whole := max(digits-scale, otherDigits-otherScale)
			return decimalType(whole+max(scale, otherScale), max(scale, otherScale))
		}
	}
	switch x, y := reader.ParseNested(a), reader.ParseNested(b); {
	case a == "JSON", b == "JSON", x.Kind != y.Kind:
		return "JSON"
	case x.Kind == "":
		return "VARCHAR"
	default:
		return legal(uniteNested(x, y).String())
	}
}

// uniteNested is unite for two lists, two maps or two structs. A united struct has the fields of both structs.
func uniteNested(x, y reader.Nested) reader.Nested {
	for i, label := range y.Labels {
		at := i
		if x.Kind == "STRUCT" {
			at = slices.Index(x.Labels, label)
		}
		if at < 0 {
			x.Labels = append(x.Labels, label)
			x.Types = append(x.Types, y.Types[i])
		} else {
			x.Types[at] = unite(x.Types[at], y.Types[i])
		}
	}
	return x
}

func decimalOf(typ string) (digits, scale int, is bool) {
	n, _ := fmt.Sscanf(typ, "DECIMAL(%d,%d)", &digits, &scale)
	return digits, scale, n == 2
}

// decimalType returns the DECIMAL type with the given digits and scale, or VARCHAR if SQL has no such type.
func decimalType(digits, scale int) string {
	if digits > maxDigits {
		return "VARCHAR"
	}
	return fmt.Sprintf("DECIMAL(%d,%d)", digits, scale)
}
