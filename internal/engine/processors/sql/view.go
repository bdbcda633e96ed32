package sql

import (
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// streamView describes a table that is defined as a view over an Arrow stream. The view restores the SQL types that
// Arrow lacks. Some of these arrive as text, and the view then checks that casting loses nothing, because DuckDB would
// silently round a text such as '1.5' to an integer.
type streamView struct {
	columns           []*workpb.Column
	streamColumnNames []string      // each column's name in the stream; empty if the column is NULL
	schema            *arrow.Schema // the records' schema, with the columns' original names
}

func newStreamView(columns []*workpb.Column, schema *arrow.Schema) streamView {
	return streamView{columns, format.ColumnNames(columns), schema}
}

// batchViewSQL returns the query that selects the view's columns from the batch's Arrow stream.
func (v streamView) batchViewSQL() string { return v.selectSQL(duckdb.StreamFunctionName + "()") }

// selectSQL returns a query that selects the view's columns from an Arrow stream, and casts them to their types.
// A cast to the type that a column already has costs nothing.
func (v streamView) selectSQL(stream string) string {
	list := make([]string, len(v.columns))
	for i, c := range v.columns {
		value := "NULL"
		if v.streamColumnNames[i] != "" {
			value = duckdb.QuoteName(v.streamColumnNames[i])
		}
		if v.needsParsingFromText(c) {
			value = losslessCastCheckSQL(value, c)
		}
		if c.GetType() != "" {
			value = fmt.Sprintf("CAST(%s AS %s)", value, c.GetType())
		}
		list[i] = value + " AS " + duckdb.QuoteName(c.GetName())
	}
	return fmt.Sprintf("SELECT %s FROM %s", strings.Join(list, ", "), stream)
}

// textCompatibleTypes are the types to which any text can be cast unchanged. The empty string means that the column
// keeps the type that it has in the stream.
var textCompatibleTypes = []string{"", "VARCHAR", "JSON", "VARIANT"}

// needsParsingFromText reports whether a column arrives as text that DuckDB must parse, such as a UUID, or
// a list in CSV.
func (v streamView) needsParsingFromText(c *workpb.Column) bool {
	typ, _, _ := strings.Cut(c.GetType(), " ") // strip any COLLATE clause
	at := v.schema.FieldIndices(c.GetName())
	return len(at) == 1 && v.schema.Field(at[0]).Type.ID() == arrow.STRING && !slices.Contains(textCompatibleTypes, typ)
}

// morePreciseType returns a more precise variant of typ. Parsing a text as that variant keeps the digits that typ would
// round off.
func morePreciseType(typ string) string {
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

// losslessCastCheckSQL wraps a SQL expression for a text value in a check. The check raises an error if casting the
// text to the column's type would fail or round.
func losslessCastCheckSQL(value string, c *workpb.Column) string {
	finer := textreader.TransformLeafTypes(c.GetType(), morePreciseType)
	// The value fits if the cast succeeds. If the type can round, the value must also equal the text as parsed with a
	// more precise type.
	fits := fmt.Sprintf("TRY(CAST(%s AS %s) IS NULL) IS NOT NULL", value, c.GetType())
	if finer != c.GetType() {
		fits = fmt.Sprintf("TRY(CAST(CAST(%s AS %s) AS %s) IS NOT DISTINCT FROM CAST(%[1]s AS %[3]s))", value, c.GetType(), finer)
		// Also accept a value if casting it to the column's type and back gives the same text. A valid date may be
		// outside the range of the more precise type, and would fail the first test.
		fits += fmt.Sprintf(" THEN %s WHEN TRY(CAST(CAST(%[1]s AS %[2]s) AS VARCHAR) = %[1]s)", value, c.GetType())
	}

	before := fmt.Sprintf("the column %q has \"", c.GetName())
	after := fmt.Sprintf("\", which doesn't fit the type %.60s", c.GetType())
	return fmt.Sprintf("CASE WHEN %s THEN %s ELSE error(%s || left(%[2]s, 60) || %[4]s) END",
		fits, value, duckdb.QuoteString(before), duckdb.QuoteString(after))
}

// withColumnsAsNull returns a copy of the view in which the given columns are NULL. DuckDB then doesn't convert these
// columns, so errors in their values are ignored.
func (v streamView) withColumnsAsNull(unread []string) streamView {
	v.streamColumnNames = slices.Clone(v.streamColumnNames)
	for i, c := range v.columns {
		if slices.Contains(unread, c.GetName()) {
			v.streamColumnNames[i] = ""
		}
	}
	return v
}
