package reader

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/internal/base/sqltype"
)

// longDecimal is the type for a column that mixes fractional numbers with integers that a DOUBLE can't hold
// exactly.
const longDecimal = "DECIMAL(38,18)"

// widening lists the guessed types that can be widened to each other, in order of preference.
var widening = []string{"BIGINT", "UBIGINT", "HUGEINT", "DOUBLE", longDecimal, "DATE", "TIMESTAMP"}

// mayWiden reports whether a guessed type may be widened to another. If the other type doesn't hold every value,
// the reader checks each one. An integer column is wider than BIGINT only because it has values that a DOUBLE would
// round.
func mayWiden(from, to string) bool {
	isWorthChecking := to == longDecimal || to == "TIMESTAMP" || from == "BIGINT" && to == "DOUBLE"
	fit := sqltype.Holds(to, from)
	return slices.Contains(widening, from) && (fit == sqltype.Always || fit == sqltype.Checked && isWorthChecking)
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
	for _, t := range widening {
		if mayWiden(a, t) && mayWiden(b, t) {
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
	switch NoValues {
	case earlier:
		return later
	case later:
		return earlier
	}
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
