package schema

import (
	"slices"

	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// widenedNumericTypes lists the types to which integers and floats can be widened, narrowest first.
var widenedNumericTypes = []string{"BIGINT", "UBIGINT", "HUGEINT", "DOUBLE"}

// canWidenNumber reports whether a field's type may be widened to a number type. A DOUBLE can't hold every 64-bit
// integer, but package textreader refuses any value that would be rounded.
func canWidenNumber(from, to string) bool {
	if _, _, isDecimal := sqltype.ParseDecimal(from); isDecimal {
		return false
	}
	return sqltype.CastCompatibility(to, from) == sqltype.AlwaysFits || to == "DOUBLE" && (from == "BIGINT" || from == "UBIGINT")
}

// unifyTypes returns a type that can hold the values of types a and b, which come from two versions of a field. If the
// types have nothing in common, the result is a text type.
func unifyTypes(a, b string) string {
	if a == b {
		return a
	}

	for _, t := range widenedNumericTypes {
		if canWidenNumber(a, t) && canWidenNumber(b, t) {
			return t
		}
	}

	// Two decimals need the larger number of digits on each side of the point.
	if digits, scale, is := sqltype.ParseDecimal(a); is {
		if otherDigits, otherScale, is := sqltype.ParseDecimal(b); is {
			whole := max(digits-scale, otherDigits-otherScale)
			return decimalType(whole+max(scale, otherScale), max(scale, otherScale))
		}
	}

	switch x, y := textreader.ParseNestedType(a), textreader.ParseNestedType(b); {
	case a == "JSON", b == "JSON", x.Kind != y.Kind:
		return "JSON"
	case x.Kind == "":
		return "VARCHAR"
	default:
		return replaceInvalidStructs(unifyNestedTypes(x, y).String())
	}
}

// unifyNestedTypes is unifyTypes for two lists, two maps or two structs. The unified struct has the fields of both
// structs. It modifies the slices of x.
func unifyNestedTypes(x, y textreader.NestedType) textreader.NestedType {
	for i, prefix := range y.FieldNamePrefixes {
		at := i
		if x.Kind == "STRUCT" {
			at = slices.Index(x.FieldNamePrefixes, prefix)
		}
		if at < 0 {
			x.FieldNamePrefixes = append(x.FieldNamePrefixes, prefix)
			x.ChildTypes = append(x.ChildTypes, y.ChildTypes[i])
		} else {
			x.ChildTypes[at] = unifyTypes(x.ChildTypes[at], y.ChildTypes[i])
		}
	}
	return x
}

// decimalType returns the DECIMAL type with the given digits and scale, or VARCHAR if SQL has no such type.
func decimalType(digits, scale int) string {
	if digits > sqltype.MaxDecimalPrecision {
		return "VARCHAR"
	}
	return sqltype.FormatDecimal(digits, scale)
}
