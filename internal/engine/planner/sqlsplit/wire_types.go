package sqlsplit

import (
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Rows pass from one query to the next as Arrow data, but Arrow can't represent every DuckDB type exactly. The type in
// which a column travels is its wire type. For example, a HUGEINT travels as VARCHAR: the producing query casts it to
// text, and the consuming query casts it back. This file chooses the wire types and writes the casts.

// arrowLosslessTypes are the DuckDB types whose values survive a round trip through Arrow unchanged.
var arrowLosslessTypes = map[string]bool{
	"BOOLEAN": true, "TINYINT": true, "SMALLINT": true, "INTEGER": true, "BIGINT": true,
	"UTINYINT": true, "USMALLINT": true, "UINTEGER": true, "UBIGINT": true,
	"FLOAT": true, "DOUBLE": true, "VARCHAR": true, "BLOB": true, "DATE": true,
	"TIMESTAMP": true, "TIMESTAMP WITH TIME ZONE": true, "TIMESTAMP_S": true,
	"TIMESTAMP_MS": true, "TIMESTAMP_NS": true,
}

// typesSentAsText are the types that Arrow lacks, but that survive a round trip through text.
var typesSentAsText = map[string]bool{
	"HUGEINT": true, "UHUGEINT": true, "BIGNUM": true, "UUID": true, "BIT": true,
	"TIME": true, "TIME_NS": true, "TIME WITH TIME ZONE": true, "INTERVAL": true, "JSON": true,
}

// withWireTypes returns the columns with the types in which they are passed from one query to the next as Arrow data.
// Types that Arrow can't hold without loss become VARCHAR. It returns an error for a type that can't be passed at
// all.
func withWireTypes(columns []*workpb.Column) (out []*workpb.Column, err error) {
	for _, c := range columns {
		out = append(out, &workpb.Column{Name: c.GetName(), Type: textreader.TransformLeafTypes(c.GetType(), func(t string) string {
			// Accept an ENUM only as the type of a whole column, because DuckDB can't print a cast to a nested
			// ENUM.
			isTopLevelEnum := strings.HasPrefix(t, "ENUM(") && t == c.GetType()
			if typesSentAsText[t] || isTopLevelEnum {
				return "VARCHAR"
			}
			if !arrowLosslessTypes[t] && !strings.HasPrefix(t, "DECIMAL(") {
				err = fmt.Errorf("values of type %s can't be carried from batch to batch, as in the column %q", c.GetType(), c.GetName())
			}
			return t
		})})
	}
	return out, err
}

// CastToWireTypes adapts a query so that its result can be passed to another query as Arrow data. It returns the
// adapted query and two descriptions of its columns, both with unique names. `logical` has the original types, which
// the next query sees. `wire` has the types that are used in Arrow.
func CastToWireTypes(query string, columns []*workpb.Column) (wireQuery string, logical, wire []*workpb.Column, err error) {
	logical = withUniqueNames(columns)
	wire, err = withWireTypes(logical)
	if !sameColumnTypes(columns, wire) || !sameColumnNames(columns, wire) {
		query = wrapWithCasts(query, columns, wire)
	}
	return query, logical, wire, err
}

// CastForTextOutput adapts a query whose result is written as text. It casts intervals to VARCHAR inside DuckDB,
// because Arrow can't hold the longest intervals.
func CastForTextOutput(query string, columns []*workpb.Column) (textQuery string, shown []*workpb.Column) {
	for _, c := range columns {
		shown = append(shown, &workpb.Column{Name: c.GetName(), Type: textreader.TransformLeafTypes(c.GetType(), func(t string) string {
			if t == "INTERVAL" {
				return "VARCHAR"
			}
			return t
		})})
	}
	if sameColumnTypes(columns, shown) {
		return query, columns
	}
	return wrapWithCasts(query, columns, shown), shown
}

// withUniqueNames returns copies of the columns with unique names. It appends a number to a repeated name, as DuckDB
// does.
func withUniqueNames(columns []*workpb.Column) (distinct []*workpb.Column) {
	for i, name := range textreader.DeduplicateNames(format.ColumnNames(columns)) {
		distinct = append(distinct, &workpb.Column{Name: name, Type: columns[i].GetType(), Form: columns[i].GetForm()})
	}
	return distinct
}

// wrapWithCasts wraps a query whose result columns are `got`, so that they have the names and types of `want`.
func wrapWithCasts(query string, got, want []*workpb.Column) string {
	inner := make([]string, len(got))
	items := make([]string, len(got))
	for i, c := range want {
		inner[i] = quoteName(positionalColumnName(i, len(got)))
		items[i] = inner[i] + " AS " + quoteName(c.GetName())
		if got[i].GetType() != c.GetType() {
			items[i] = fmt.Sprintf("CAST(%s AS %s) AS %s", inner[i], c.GetType(), quoteName(c.GetName()))
		}
	}
	return fmt.Sprintf("SELECT %s FROM (%s) AS made(%s)", strings.Join(items, ", "), query, strings.Join(inner, ", "))
}

// castSelectList returns a select list that casts columns to other types.
func castSelectList(from, to []*workpb.Column) string {
	items := make([]string, len(from))
	for i, c := range from {
		name := quoteName(c.GetName())
		items[i] = name
		if to[i].GetType() != c.GetType() {
			items[i] = fmt.Sprintf("CAST(%s AS %s) AS %s", name, to[i].GetType(), name)
		}
	}
	return strings.Join(items, ", ")
}

func sameColumnTypes(a, b []*workpb.Column) bool {
	return slices.EqualFunc(a, b, func(a, b *workpb.Column) bool { return a.GetType() == b.GetType() })
}
