package reader

import (
	"cmp"
	"slices"
)

// longDecimal holds fractions beside integers that are too long for a DOUBLE.
const longDecimal = "DECIMAL(38,18)"

// widerTypes lists the types that a guessed type may become, the preferred one first.
var widerTypes = map[string][]string{
	"BIGINT":  {"HUGEINT", "DOUBLE", longDecimal},
	"UBIGINT": {"HUGEINT", longDecimal},
	"HUGEINT": {longDecimal},
	"DOUBLE":  {longDecimal},
	"DATE":    {"TIMESTAMP"},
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
	x, y := ParseNested(a), ParseNested(b)
	if x.Kind == "" || x.Kind != y.Kind || x.Size != y.Size || !slices.Equal(x.Labels, y.Labels) {
		return ""
	}
	for i := range x.Types {
		if x.Types[i] = Widen(x.Types[i], y.Types[i]); x.Types[i] == "" {
			return ""
		}
	}
	return x.String()
}

// Unite returns a type for the values of two guessed types; the later one if there is none. Structs get
// the fields of both.
func Unite(earlier, later string) string {
	a, b := ParseNested(earlier), ParseNested(later)
	if a.Kind == "" || a.Kind != b.Kind || a.Kind == "MAP" {
		return cmp.Or(Widen(earlier, later), later)
	}
	for i, label := range b.Labels {
		if at := slices.Index(a.Labels, label); at >= 0 {
			a.Types[at] = Unite(a.Types[at], b.Types[i])
		} else {
			a.Labels, a.Types = append(a.Labels, label), append(a.Types, b.Types[i])
		}
	}
	return a.String()
}
