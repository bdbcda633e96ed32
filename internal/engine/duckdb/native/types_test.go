//go:build cgo

package native

import (
	"context"
	"fmt"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// lossyTypes are the types whose values don't survive a round trip through plain Arrow.
var lossyTypes = map[string]bool{"UHUGEINT": true, "TIME WITH TIME ZONE": true, "BIT": true}

// TestArrowRoundTrip_PreservesTypesAndValues sends the minimum, the maximum and NULL of every type through Arrow to
// another instance, and converts them back to their type.
func TestArrowRoundTrip_PreservesTypesAndValues(t *testing.T) {
	from, to := openUnrestrictedDB(t), openUnrestrictedDB(t)
	columns, err := from.Describe(t.Context(), "FROM test_all_types()")
	if err != nil {
		t.Fatal(err)
	}
	for _, column := range columns {
		if !lossyTypes[column.Type] {
			checkArrowRoundTrip(t, from, to, "SELECT "+duckdb.QuoteName(column.Name)+" AS c FROM test_all_types()", column.Type)
		}
	}
	checkArrowRoundTrip(t, from, to, "SELECT '1234567890123456789012345678.0123456789'::DECIMAL(38,10) AS c", "DECIMAL(38,10)")
	checkArrowRoundTrip(t, from, to, `SELECT '{"a": [1, null]}'::JSON AS c`, "JSON")
}

// loadTable puts records into a temporary table with the types given.
func loadTable(ctx context.Context, d *DB, table string, columns []*workpb.Column, records processor.Records) error {
	create := fmt.Sprintf("CREATE TEMP TABLE %s (%s)", duckdb.QuoteName(table), duckdb.ColumnDefinitionsSQL(columns))
	if err := d.Exec(ctx, create); err != nil {
		return err
	}
	stream, err := duckdb.NewStream(ctx, records)
	if err != nil || stream.Schema() == nil {
		return err
	}
	if err = d.AttachStream(stream); err == nil {
		err = d.Exec(ctx, fmt.Sprintf("INSERT INTO %s FROM %s()", duckdb.QuoteName(table), duckdb.StreamFunctionName))
	}
	stream.Close()
	if err != nil && stream.Err() != nil {
		return stream.Err()
	}
	return err
}

func checkArrowRoundTrip(t *testing.T, from, to *DB, query, kind string) {
	t.Helper()
	result, err := from.Query(t.Context(), query)
	if err != nil {
		t.Fatalf("%s: %v", kind, err)
	}
	err = loadTable(t.Context(), to, "x", []*workpb.Column{{Name: "c", Type: kind}}, result.Records())
	result.Close()
	if err != nil {
		t.Fatalf("%s: %v", kind, err)
	}
	want, err := from.Rows(t.Context(), "SELECT CAST(c AS VARCHAR), typeof(c) FROM ("+query+")")
	if err != nil {
		t.Fatalf("%s: %v", kind, err)
	}
	got, err := to.Rows(t.Context(), "SELECT CAST(c AS VARCHAR), typeof(c) FROM x")
	if err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
		t.Errorf("%s: %v, %v, want %v", kind, got, err, want)
	}
	if err := to.Exec(t.Context(), "DROP TABLE x"); err != nil {
		t.Fatal(err)
	}
}

// TestStream_KeepsOrderWithSeveralThreads checks that a result of many batches keeps its order when the query runs on
// several threads.
func TestStream_KeepsOrderWithSeveralThreads(t *testing.T) {
	from, to := openUnrestrictedDB(t), openLocked(t, duckdb.Options{Settings: duckdb.Settings{Threads: 2}})
	const rows = 100_000
	result, err := from.Query(t.Context(), fmt.Sprintf("SELECT range AS n, 'text ' || range AS s FROM range(%d)", rows))
	if err != nil {
		t.Fatal(err)
	}
	defer result.Close()
	stream, err := duckdb.NewStream(t.Context(), result.Records())
	if err != nil {
		t.Fatal(err)
	}
	defer stream.Close()
	if err := to.AttachStream(stream); err != nil {
		t.Fatal(err)
	}
	n := int64(0)
	answer, err := to.Query(t.Context(), "SELECT s, n FROM "+duckdb.StreamFunctionName+"() WHERE n % 2 = 0")
	if err != nil {
		t.Fatal(err)
	}
	defer answer.Close()
	for batch, err := range answer.Records() {
		if err != nil {
			t.Fatal(err)
		}
		n = checkEven(t, batch, n)
	}
	if n != rows {
		t.Errorf("the rows ended at %d, want %d", n, rows)
	}
}

// checkEven checks that a batch holds consecutive even numbers, starting at n.
func checkEven(t *testing.T, batch arrow.RecordBatch, n int64) int64 {
	for i := range int(batch.NumRows()) {
		if s := batch.Column(0).ValueStr(i); s != fmt.Sprintf("text %d", n) || batch.Column(1).ValueStr(i) != fmt.Sprint(n) {
			t.Fatalf("row %q, want the number %d", s, n)
		}
		n += 2
	}
	return n
}
