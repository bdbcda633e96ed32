package sql

import (
	"fmt"
	"regexp"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
)

// view is a table as a view of a stream.
type view struct {
	columns []*pb.Column
	names   []string      // of these columns in the stream; empty for one that is NULL
	schema  *arrow.Schema // of the records, with the columns' own names
}

func newView(columns []*pb.Column, schema *arrow.Schema) view {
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

var textType = regexp.MustCompile(`^(|VARCHAR( .*)?|JSON|VARIANT)$`)

// isUnparsed reports whether a column arrives as text that DuckDB must parse, such as a UUID, or
// a list in CSV.
func (v view) isUnparsed(c *pb.Column) bool {
	at := v.schema.FieldIndices(c.GetName())
	return len(at) == 1 && v.schema.Field(at[0]).Type.ID() == arrow.STRING && !textType.MatchString(c.GetType())
}

// roundingType matches quoted names, and the types whose cast from text rounds.
var roundingType = regexp.MustCompile(`"[^"]*"|'[^']*'|\b(?:U?(?:TINYINT|SMALLINT|INTEGER|BIGINT)|DATE|DECIMAL\(\d+,\d+\))(?:[\[),]|$)`)

// checked returns a text value, or fails if its cast to the column's type would fail or round.
func checked(value string, c *pb.Column) string {
	finer := roundingType.ReplaceAllStringFunc(c.GetType(), func(found string) string {
		var digits, places int
		switch n, _ := fmt.Sscanf(found, "DECIMAL(%d,%d)", &digits, &places); {
		case found[0] == '"' || found[0] == '\'':
			return found
		case n == 2:
			return fmt.Sprintf("DECIMAL(38,%d)", places+38-digits) + found[strings.IndexByte(found, ')')+1:]
		case strings.HasPrefix(found, "DATE"):
			return "TIMESTAMP" + found[len("DATE"):]
		}
		return "DECIMAL(38,18)" + strings.TrimLeft(found, "ABCDEFGHIJKLMNOPQRSTUVWXYZ")
	})
	fits := fmt.Sprintf("TRY(CAST(%s AS %s) IS NULL) IS NOT NULL", value, c.GetType())
	if finer != c.GetType() {
		fits = fmt.Sprintf("TRY(CAST(CAST(%s AS %s) AS %s) IS NOT DISTINCT FROM CAST(%[1]s AS %[3]s))", value, c.GetType(), finer)
	}
	before, after := fmt.Sprintf("the column %q has \"", c.GetName()), fmt.Sprintf("\", which doesn't fit the type %.60s", c.GetType())
	return fmt.Sprintf("CASE WHEN %s THEN %s ELSE error(%s || left(%[2]s, 60) || %[4]s) END", fits, value, duckdb.QuoteString(before), duckdb.QuoteString(after))
}
