package reader

import (
	"cmp"
	"slices"
)

// longDecimal is the type for a column that mixes fractional numbers with integers that a DOUBLE can't hold
// exactly.
const longDecimal = "DECIMAL(38,18)"

// widerTypes maps each guessed type to the types to which it may be widened, in order of preference.
var widerTypes = map[string][]string{
	"BIGINT":  {"HUGEINT", "DOUBLE", longDecimal},
	"UBIGINT": {"HUGEINT", longDecimal},
	"HUGEINT": {longDecimal},
	"DOUBLE":  {longDecimal},
	"DATE":    {"TIMESTAMP"},
}

// Widen returns a type that holds the values of both types a and b, or "" if there is none. It never falls back to
// text: a column or nested field becomes text only if it is text in a or in b. Type b may come from an untrusted
// source, because the result is built only from parts of type a and from this package's own type names.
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
	x := ParseNested(a)
	y := ParseNested(b)
	if x.Kind == "" || x.Kind != y.Kind || x.Size != y.Size || !slices.Equal(x.Labels, y.Labels) {
		return ""
	}
	for i := range x.Types {
		x.Types[i] = Widen(x.Types[i], y.Types[i])
		if x.Types[i] == "" {
			return ""
		}
	}
	return x.String()
}

// Unite returns a type that holds the values of two guessed types. If there is no such type, it returns `later`.
// If both types are structs, the result has the fields of both.
func Unite(earlier, later string) string {
	a := ParseNested(earlier)
	b := ParseNested(later)
	if a.Kind == "" || a.Kind != b.Kind || a.Kind == "MAP" {
		return cmp.Or(Widen(earlier, later), later)
	}
	for i, label := range b.Labels {
		if at := slices.Index(a.Labels, label); at >= 0 {
			a.Types[at] = Unite(a.Types[at], b.Types[i])
		} else {
			a.Labels = append(a.Labels, label)
			a.Types = append(a.Types, b.Types[i])
		}
	}
	return a.String()
}
