package derive

import (
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// plainTypes are the DuckDB types whose values survive a round trip through Arrow unchanged.
var plainTypes = map[string]bool{
	"BOOLEAN": true, "TINYINT": true, "SMALLINT": true, "INTEGER": true, "BIGINT": true,
	"UTINYINT": true, "USMALLINT": true, "UINTEGER": true, "UBIGINT": true,
	"FLOAT": true, "DOUBLE": true, "VARCHAR": true, "BLOB": true, "DATE": true,
	"TIMESTAMP": true, "TIMESTAMP WITH TIME ZONE": true, "TIMESTAMP_S": true,
	"TIMESTAMP_MS": true, "TIMESTAMP_NS": true,
}

// textTypes are the types that Arrow lacks, but that survive a round trip through text.
var textTypes = map[string]bool{
	"HUGEINT": true, "UHUGEINT": true, "BIGNUM": true, "UUID": true, "BIT": true,
	"TIME": true, "TIME_NS": true, "TIME WITH TIME ZONE": true, "INTERVAL": true, "JSON": true,
}

// wired returns the columns with the types in which they are passed from one query to the next as Arrow data.
// Types that Arrow can't hold without loss become VARCHAR. It returns an error for a type that can't be passed at
// all.
func wired(columns []*workpb.Column) (out []*workpb.Column, err error) {
	for _, c := range columns {
		out = append(out, &workpb.Column{Name: c.GetName(), Type: reader.MapType(c.GetType(), func(t string) string {
			// Accept an ENUM only as the type of a whole column, because DuckDB can't print a cast to a nested
			// ENUM.
			if textTypes[t] || strings.HasPrefix(t, "ENUM(") && t == c.GetType() {
				return "VARCHAR"
			}
			if !plainTypes[t] && !strings.HasPrefix(t, "DECIMAL(") {
				err = fmt.Errorf("values of type %s can't be carried from batch to batch, as in the column %q", c.GetType(), c.GetName())
			}
			return t
		})})
	}
	return out, err
}

// Carry adapts a query so that its answer can be passed to another query as Arrow data. It returns the adapted
// query and two descriptions of its columns, both with unique names. `seen` has the original types, which the next
// query sees. `wire` has the types that are used in Arrow.
func Carry(query string, columns []*workpb.Column) (carrying string, seen, wire []*workpb.Column, err error) {
	seen = distinctNames(columns)
	wire, err = wired(seen)
	if !sameTypes(columns, wire) || !sameNames(columns, wire) {
		query = cast(query, columns, wire)
	}
	return query, seen, wire, err
}

// ForText adapts a query whose answer is written as text. It casts intervals to VARCHAR inside DuckDB, because
// Arrow can't hold the longest intervals.
func ForText(query string, columns []*workpb.Column) (showing string, shown []*workpb.Column) {
	for _, c := range columns {
		shown = append(shown, &workpb.Column{Name: c.GetName(), Type: reader.MapType(c.GetType(), func(t string) string {
			if t == "INTERVAL" {
				return "VARCHAR"
			}
			return t
		})})
	}
	if sameTypes(columns, shown) {
		return query, columns
	}
	return cast(query, columns, shown), shown
}

// distinctNames returns copies of the columns with unique names. It appends a number to a repeated name, as DuckDB
// does.
func distinctNames(columns []*workpb.Column) (distinct []*workpb.Column) {
	for i, name := range reader.Distinct(format.NamesOf(columns)) {
		distinct = append(distinct, &workpb.Column{Name: name, Type: columns[i].GetType(), Form: columns[i].GetForm()})
	}
	return distinct
}

// cast wraps a query whose result columns are `got`, so that they have the names and types of `want`.
func cast(query string, got, want []*workpb.Column) string {
	inner := make([]string, len(got))
	items := make([]string, len(got))
	for i, c := range want {
		inner[i] = quote(rowName(i, len(got)))
		items[i] = inner[i] + " AS " + quote(c.GetName())
		if got[i].GetType() != c.GetType() {
			items[i] = fmt.Sprintf("CAST(%s AS %s) AS %s", inner[i], c.GetType(), quote(c.GetName()))
		}
	}
	return fmt.Sprintf("SELECT %s FROM (%s) AS made(%s)", strings.Join(items, ", "), query, strings.Join(inner, ", "))
}

// castList returns a select list that casts columns to other types.
func castList(from, to []*workpb.Column) string {
	items := make([]string, len(from))
	for i, c := range from {
		name := quote(c.GetName())
		items[i] = name
		if to[i].GetType() != c.GetType() {
			items[i] = fmt.Sprintf("CAST(%s AS %s) AS %s", name, to[i].GetType(), name)
		}
	}
	return strings.Join(items, ", ")
}

func sameTypes(a, b []*workpb.Column) bool {
	return slices.EqualFunc(a, b, func(a, b *workpb.Column) bool { return a.GetType() == b.GetType() })
}
