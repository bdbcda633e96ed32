package textreader

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/internal/base/sqltype"
)

// WidestDecimalType is the type for a column that mixes fractional numbers with integers that a DOUBLE can't hold
// exactly.
const WidestDecimalType = "DECIMAL(38,18)"

// wideningOrder lists the guessed types that can be widened to each other, in order of preference.
var wideningOrder = []string{"BIGINT", "UBIGINT", "HUGEINT", "DOUBLE", WidestDecimalType, "DATE", "TIMESTAMP"}

// mayWiden reports whether a guessed type may be widened to another. If the other type doesn't hold every value,
// the reader checks each one. An integer column is wider than BIGINT only because it has values that a DOUBLE would
// round.
func mayWiden(from, to string) bool {
	isWorthChecking := to == WidestDecimalType || to == "TIMESTAMP" || from == "BIGINT" && to == "DOUBLE"
	fit := sqltype.CastCompatibility(to, from)
	return slices.Contains(wideningOrder, from) && (fit == sqltype.AlwaysFits || fit == sqltype.SomeValuesFit && isWorthChecking)
}

// WidenTypes returns a type that holds the values of both types a and b, or "" if there is none. It never falls back to
// text: a column or nested field becomes text only if it is text in a or in b. Type b may come from an untrusted
// source, because the result is built only from parts of type a and from this package's own type names.
func WidenTypes(a, b string) string {
	switch {
	case a == b:
		return a
	case a == "JSON" || b == "JSON":
		return "JSON"
	case a == "VARCHAR" || b == "VARCHAR":
		return "VARCHAR"
	case a == "TIMESTAMP_NS" && mayWiden(b, "TIMESTAMP"), b == "TIMESTAMP_NS" && mayWiden(a, "TIMESTAMP"):
		return "TIMESTAMP_NS"
	}

	for _, t := range wideningOrder {
		if mayWiden(a, t) && mayWiden(b, t) {
			return t
		}
	}

	// Nested types can be widened child by child, if they have the same structure.
	x := ParseNestedType(a)
	y := ParseNestedType(b)
	if x.Kind == "" || x.Kind != y.Kind || x.FixedListSize != y.FixedListSize || !slices.Equal(x.FieldNamePrefixes, y.FieldNamePrefixes) {
		return ""
	}
	for i := range x.ChildTypes {
		x.ChildTypes[i] = WidenTypes(x.ChildTypes[i], y.ChildTypes[i])
		if x.ChildTypes[i] == "" {
			return ""
		}
	}
	return x.String()
}

// UnifyTypes returns a type that holds the values of two guessed types. If there is no such type, it returns `later`.
// If both types are structs, the result has the fields of both.
func UnifyTypes(earlier, later string) string {
	switch NullOnlyType {
	case earlier:
		return later
	case later:
		return earlier
	}

	a := ParseNestedType(earlier)
	b := ParseNestedType(later)
	if a.Kind == "" || a.Kind != b.Kind || a.Kind == "MAP" {
		return cmp.Or(WidenTypes(earlier, later), later)
	}

	for i, prefix := range b.FieldNamePrefixes {
		if at := slices.Index(a.FieldNamePrefixes, prefix); at >= 0 {
			a.ChildTypes[at] = UnifyTypes(a.ChildTypes[at], b.ChildTypes[i])
		} else {
			a.FieldNamePrefixes = append(a.FieldNamePrefixes, prefix)
			a.ChildTypes = append(a.ChildTypes, b.ChildTypes[i])
		}
	}
	return a.String()
}
