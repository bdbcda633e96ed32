package sqlsplit

import (
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// A large ORDER BY runs as a range exchange. The producing stage sorts its rows and appends a binary sort key to each,
// and each batch of the next stage sorts one range of these keys. The batches' outputs, in order, are then the sorted
// result. This requires keys whose byte order agrees exactly with ORDER BY, and this file generates the SQL for them.

// sortTerm is a term of ORDER BY over a plain column.
type sortTerm struct {
	column, collation      string
	descending, nullsFirst bool
}

// direction returns the term's order in full, such as ASC NULLS LAST.
func (t sortTerm) direction() string {
	order := "ASC"
	if t.descending {
		order = "DESC"
	}
	if t.nullsFirst {
		return order + " NULLS FIRST"
	}
	return order + " NULLS LAST"
}

// formatSortTerms returns terms as SQL, with a prefix before each column.
func formatSortTerms(prefix string, terms []sortTerm) string {
	texts := make([]string, len(terms))
	for i, t := range terms {
		texts[i] = prefix + quoteName(t.column)
		if t.collation != "" {
			texts[i] += " COLLATE " + t.collation
		}
		if t.descending {
			texts[i] += " DESC"
		}
		if t.nullsFirst {
			texts[i] += " NULLS FIRST"
		}
	}
	return strings.Join(texts, ", ")
}

// rangeKeyTypes are the types that can be the key of a range exchange. Their binary sort keys are known to sort in
// the same order as ORDER BY, even inside lists, structs and maps. TestExchange_SupportsEveryKeyType covers each type.
var rangeKeyTypes = []string{
	"BOOLEAN", "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "HUGEINT", "UTINYINT", "USMALLINT", "UINTEGER", "UBIGINT", "UHUGEINT",
	"BIGNUM", "FLOAT", "DOUBLE", "DECIMAL", "VARCHAR", "JSON", "BLOB", "BIT", "UUID", "ENUM", "DATE", "TIME", "TIME_NS",
	"TIME WITH TIME ZONE", "INTERVAL", "TIMESTAMP", "TIMESTAMP_S", "TIMESTAMP_MS", "TIMESTAMP_NS", "TIMESTAMP WITH TIME ZONE",
}

// sortNormalizerByType maps a type to the function that ORDER BY applies to its values before it builds a sort key.
// ORDER BY doesn't normalize values inside lists, structs and maps.
var sortNormalizerByType = map[string]string{"INTERVAL": "normalized_interval", "TIME WITH TIME ZONE": "timetz_byte_comparable"}

// isRangeKeyType reports whether a type consists only of rangeKeyTypes, at any depth.
func isRangeKeyType(typ string) bool {
	if n := textreader.ParseNestedType(typ); n.Kind != "" {
		return !slices.ContainsFunc(n.ChildTypes, func(part string) bool { return !isRangeKeyType(part) })
	}
	name, _, _ := strings.Cut(typ, "(")
	return slices.Contains(rangeKeyTypes, name)
}

// canRangePartitionBy reports whether some terms can be the key of a range exchange.
func (r *Relation) canRangePartitionBy(terms []sortTerm) bool {
	return len(terms) > 0 && !slices.ContainsFunc(terms, func(t sortTerm) bool {
		return t.collation != "" || !isRangeKeyType(format.FindColumn(r.Columns, t.column).GetType())
	})
}

// addRangePartitioning changes the stage that writes r, so that it sorts its rows and appends a binary sort key to
// each.
//
// The stage sorts by the terms themselves, which gives the same order as the key (see rangeKeyTypes). Sorting by the
// key would be several times slower, because DuckDB would encode that BLOB again and compare it as a long string.
func (r *Relation) addRangePartitioning(terms []sortTerm) {
	orders := make([]string, len(terms))
	for i, t := range terms {
		orders[i] = r.castToOriginalType(t.column) + " " + t.direction()
	}
	stage := r.setExchangeKey(r.sortKeyExpr(terms))
	sorted := "SELECT * FROM (" + stage.Query + ") ORDER BY " + strings.Join(orders, ", ")
	stage.Query, stage.ResultColumns = withKeyColumn(sorted, stage.ResultColumns, stage.ExchangeKeyExpr, "BLOB")
}

// sortKeyExpr returns an expression for a row's sort key.
func (r *Relation) sortKeyExpr(terms []sortTerm) string {
	var arguments []string
	for _, t := range terms {
		value := r.castToOriginalType(t.column)
		if normalize := sortNormalizerByType[format.FindColumn(r.Columns, t.column).GetType()]; normalize != "" {
			value = normalize + "(" + value + ")"
		}
		arguments = append(arguments, value, quoteString(t.direction()))
	}
	return SortKeyExpr(arguments...)
}

// SortKeyExpr returns an expression for a BLOB that sorts in the same order as the given values. The arguments are
// pairs of a value and a quoted order, such as 'ASC NULLS LAST'. SortKeyExpr appends an empty string, which keeps
// DuckDB from returning a short key as an integer.
func SortKeyExpr(arguments ...string) string {
	return "create_sort_key(" + strings.Join(arguments, ", ") + ", '', 'ASC NULLS LAST')"
}
