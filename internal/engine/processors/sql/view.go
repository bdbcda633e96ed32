package sql

import (
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// view is a table as a view of a stream.
type view struct {
	columns []*workpb.Column
	names   []string      // of these columns in the stream; empty for one that is NULL
	schema  *arrow.Schema // of the records, with the columns' own names
}

func newView(columns []*workpb.Column, schema *arrow.Schema) view {
	return view{columns, format.NamesOf(columns), schema}
}

// sql selects the columns from the batch's stream.
func (v view) sql() string { return v.selectFrom(duckdb.StreamFunction + "()") }

// selectFrom selects the columns from a stream. A cast to the type that a column has costs nothing.
func (v view) selectFrom(stream string) string {
	list := make([]string, len(v.columns))
	for i, c := range v.columns {
		value := "NULL"
		if v.names[i] != "" {
			value = duckdb.QuoteName(v.names[i])
		}
		if v.isUnparsed(c) {
			value = checked(value, c)
		}
		if c.GetType() != "" {
			value = fmt.Sprintf("CAST(%s AS %s)", value, c.GetType())
		}
		list[i] = value + " AS " + duckdb.QuoteName(c.GetName())
	}
	return fmt.Sprintf("SELECT %s FROM %s", strings.Join(list, ", "), stream)
}

// textTypes take any text as it is. The empty type is the stream's own.
var textTypes = []string{"", "VARCHAR", "JSON", "VARIANT"}

// isUnparsed reports whether a column arrives as text that DuckDB must parse, such as a UUID, or
// a list in CSV.
func (v view) isUnparsed(c *workpb.Column) bool {
	typ, _, _ := strings.Cut(c.GetType(), " ") // without a collation
	at := v.schema.FieldIndices(c.GetName())
	return len(at) == 1 && v.schema.Field(at[0]).Type.ID() == arrow.STRING && !slices.Contains(textTypes, typ)
}

// finerType returns a type that keeps what a cast from text to a plain type would round.
func finerType(typ string) string {
	var digits, places int
	if n, _ := fmt.Sscanf(typ, "DECIMAL(%d,%d)", &digits, &places); n == 2 {
		return fmt.Sprintf("DECIMAL(38,%d)", places+38-digits)
	}
	switch typ {
	case "TINYINT", "SMALLINT", "INTEGER", "BIGINT", "UTINYINT", "USMALLINT", "UINTEGER", "UBIGINT":
		return "DECIMAL(38,18)"
	case "DATE":
		return "TIMESTAMP"
	}
	return typ
}

// checked returns a text value, or fails if its cast to the column's type would fail or round.
func checked(value string, c *workpb.Column) string {
	finer := reader.MapType(c.GetType(), finerType)
	fits := fmt.Sprintf("TRY(CAST(%s AS %s) IS NULL) IS NOT NULL", value, c.GetType())
	if finer != c.GetType() {
		fits = fmt.Sprintf("TRY(CAST(CAST(%s AS %s) AS %s) IS NOT DISTINCT FROM CAST(%[1]s AS %[3]s))", value, c.GetType(), finer)
		// A date may be outside the range of the finer type.
		fits += fmt.Sprintf(" THEN %s WHEN TRY(CAST(CAST(%[1]s AS %[2]s) AS VARCHAR) = %[1]s)", value, c.GetType())
	}
	before, after := fmt.Sprintf("the column %q has \"", c.GetName()), fmt.Sprintf("\", which doesn't fit the type %.60s", c.GetType())
	return fmt.Sprintf("CASE WHEN %s THEN %s ELSE error(%s || left(%[2]s, 60) || %[4]s) END", fits, value, duckdb.QuoteString(before), duckdb.QuoteString(after))
}

// without returns the view with NULL in some columns. They then take no time, and their values make no record
// bad.
func (v view) without(unread []string) view {
	v.names = slices.Clone(v.names)
	for i, c := range v.columns {
		if slices.Contains(unread, c.GetName()) {
			v.names[i] = ""
		}
	}
	return v
}
