package source

import (
	"bytes"
	"encoding/base64"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// The reader and DuckDB get the same rows from Parquet files, for all types.
func TestParquet_MatchesDuckDBForAllTypes(t *testing.T) {
	if !drivers.DuckDB.IsLinked() {
		t.Skip("there is nothing to compare with")
	}
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := db.Exec(t.Context(), "SET TimeZone = 'UTC'"); err != nil { // use UTC, because the reader returns a TIMETZ as a TIME in UTC
		t.Fatal(err)
	}
	columns, err := db.Describe(t.Context(), "FROM test_all_types()")
	if err != nil {
		t.Fatal(err)
	}
	queries := []string{`SELECT '{"a": [1, null]}'::JSON AS c`, "SELECT {'a': [uuid()], 'i': INTERVAL 1 MONTH, 'm': MAP {'x': uuid()}} AS c"}
	for _, c := range columns {
		switch {
		case c.Type == "GEOMETRY": // skip it: no value can be cast to the type that it has in the file
		default:
			queries = append(queries, fmt.Sprintf("SELECT %s AS c FROM (SELECT *, row_number() OVER () AS n FROM test_all_types()) ORDER BY n DESC", duckdb.QuoteName(c.Name)))
		}
	}
	for i, query := range queries {
		path := filepath.Join(t.TempDir(), fmt.Sprintf("%d.parquet", i))
		if err := db.Exec(t.Context(), fmt.Sprintf("COPY (%s) TO '%s'", query, path)); err != nil {
			t.Fatal(err)
		}
		checkReadsLikeDuckDB(t, db, path)
	}
	checkReadsLikeDuckDB(t, db, writeFile(t, filepath.Join(t.TempDir(), "pandas.parquet"), pandasStyleParquet(t)))
}

// checkReadsLikeDuckDB checks that the reader and DuckDB get the same rows from a file. The reader uses the column
// types that DuckDB reports.
func checkReadsLikeDuckDB(t *testing.T, db duckdb.DB, path string) {
	t.Helper()
	fragments, s := mustListAndSniff(t, fileSource(path))
	var err error
	if s.Columns, err = db.Describe(t.Context(), "FROM '"+path+"'"); err != nil {
		t.Fatal(err)
	}
	if own, theirs := duckdb.ColumnDefinitionsSQL(s.FileSchemas[0].Columns), duckdb.ColumnDefinitionsSQL(s.Columns); s.FileSchemas[0].MatchesDuckDBSchema && own != theirs {
		t.Errorf("the plain columns %s are %s in DuckDB", own, theirs)
	} else if theirs == `"c" DECIMAL(18,6)` && !s.FileSchemas[0].MatchesDuckDBSchema {
		t.Errorf("%s is not plain", theirs)
	}
	for _, c := range s.Columns {
		// This STRUCT is a UNION. No value can be cast to it, so the planner reads it as text.
		if strings.HasPrefix(c.Type, "STRUCT(UTINYINT, ") {
			c.Type = "VARCHAR"
		}
	}
	stream, err := duckdb.NewStream(t.Context(), newTestReader(fileSource(path), s).Parts(wholeFileSplits(fragments))[0].Records(t.Context()))
	if err != nil {
		t.Errorf("%v: %v", s.Columns, err)
		return
	}
	defer stream.Close()
	if err := db.AttachStream(stream); err != nil {
		t.Fatal(err)
	}
	var own, cast []string
	for _, c := range s.Columns {
		own = append(own, fmt.Sprintf("CAST(%s AS VARCHAR)", c.Name))
		cast = append(cast, fmt.Sprintf("CAST(CAST(%s AS %s) AS VARCHAR)", c.Name, c.Type))
	}
	got, err := db.Rows(t.Context(), "SELECT "+strings.Join(cast, ", ")+" FROM "+duckdb.StreamFunctionName+"()")
	want, failed := db.Rows(t.Context(), "SELECT "+strings.Join(own, ", ")+" FROM '"+path+"'")
	if err := errors.Join(err, failed); err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("%v: got %v, %v\nwant %v", s.Columns, got, err, want)
	}
}

// pandasStyleParquet returns a file as pandas may write it: with 96-bit timestamps, and with integers that only the
// Arrow metadata marks as durations.
func pandasStyleParquet(t *testing.T) string {
	t.Helper()
	fields := []arrow.Field{field("moment", arrow.FixedWidthTypes.Timestamp_ns), field("took", arrow.PrimitiveTypes.Int64)}
	schema := arrow.NewSchema(fields, nil)
	rows, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(
		`[{"moment":-1,"took":1},{"moment":1700000000000000123,"took":-5},{}]`))
	if err != nil {
		t.Fatal(err)
	}
	var note, out bytes.Buffer
	noted := arrow.NewSchema([]arrow.Field{fields[0], field("took", arrow.FixedWidthTypes.Duration_ns)}, nil)
	if err := ipc.NewWriter(&note, ipc.WithSchema(noted)).Close(); err != nil {
		t.Fatal(err)
	}
	w, err := pqarrow.NewFileWriter(schema, &out, nil, pqarrow.NewArrowWriterProperties(pqarrow.WithDeprecatedInt96Timestamps(true)))
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(w.Write(rows), w.AppendKeyValueMetadata("ARROW:schema", base64.StdEncoding.EncodeToString(note.Bytes())), w.Close()); err != nil {
		t.Fatal(err)
	}
	return out.String()
}
