//go:build cgo

package native

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	bindings "github.com/duckdb/duckdb-go-bindings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// poisoningAllocator is an allocator that overwrites memory when it is freed, so that a use after free shows up as
// wrong data.
type poisoningAllocator struct{ memory.GoAllocator }

func (p *poisoningAllocator) Free(b []byte) {
	for i := range b[:cap(b)] {
		b[:cap(b)][i] = 0xAA
	}
}

// columnTypeCase describes a column type for the tests. Its json field is a value in JSON, and its text field is the
// same value as DuckDB prints it. Both are format strings that take a number.
type columnTypeCase struct {
	arrow      arrow.DataType
	json, text string
}

var (
	longTextFormat = "a text that is too long to lie in a vector itself: %[1]d"
	pairType       = arrow.StructOf(
		arrow.Field{Name: "a", Type: arrow.BinaryTypes.String, Nullable: true},
		arrow.Field{Name: "b", Type: arrow.StructOf(arrow.Field{Name: "c", Type: arrow.PrimitiveTypes.Int64, Nullable: true}), Nullable: true})
	dictionaryType = &arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Int16, ValueType: arrow.BinaryTypes.String}
)

var columnTypeCases = map[string]columnTypeCase{
	"bool":              {arrow.FixedWidthTypes.Boolean, "true", "true"},
	"int32":             {arrow.PrimitiveTypes.Int32, "-1%03d", "-1%03d"},
	"uint64":            {arrow.PrimitiveTypes.Uint64, "18446744073709550%03d", "18446744073709550%03d"},
	"double":            {arrow.PrimitiveTypes.Float64, "%d.5", "%d.5"},
	"half float":        {arrow.FixedWidthTypes.Float16, "%d.5", "%d.5"},
	"short text":        {arrow.BinaryTypes.String, `"t%d"`, "t%d"},
	"long text":         {arrow.BinaryTypes.String, `"` + longTextFormat + `"`, longTextFormat},
	"large text":        {arrow.BinaryTypes.LargeString, `"` + longTextFormat + `"`, longTextFormat},
	"text view":         {arrow.BinaryTypes.StringView, `"` + longTextFormat + `"`, longTextFormat},
	"binary":            {arrow.BinaryTypes.Binary, `"YWFh"`, "aaa"},
	"binary view":       {arrow.BinaryTypes.BinaryView, `"YWFh"`, "aaa"},
	"fixed binary":      {&arrow.FixedSizeBinaryType{ByteWidth: 3}, `"YWFh"`, "aaa"},
	"dictionary":        {dictionaryType, `"` + longTextFormat + `"`, longTextFormat},
	"decimal":           {&arrow.Decimal128Type{Precision: 30, Scale: 2}, `"%d.25"`, "%d.25"},
	"small decimal":     {&arrow.Decimal128Type{Precision: 9, Scale: 2}, `"%d.25"`, "%d.25"},
	"wide decimal":      {&arrow.Decimal256Type{Precision: 30, Scale: 2}, `"%d.25"`, "%d.25"},
	"date":              {arrow.FixedWidthTypes.Date32, `"2024-02-03"`, "2024-02-03"},
	"time with zone":    {&arrow.TimestampType{Unit: arrow.Nanosecond, TimeZone: "Europe/Paris"}, `"2024-02-03T04:05:06.%03d1Z"`, "2024-02-03 04:05:06.%03d1+00"},
	"time without zone": {&arrow.TimestampType{Unit: arrow.Millisecond}, `"2024-02-03T04:05:07"`, "2024-02-03 04:05:07"},
	"duration":          {arrow.FixedWidthTypes.Duration_s, "61", "00:01:01"},
	"days":              {arrow.FixedWidthTypes.DayTimeInterval, `{"days": 1%03d, "milliseconds": 1500}`, "1%03d days 00:00:01.5"},
	"list":              {arrow.ListOf(arrow.BinaryTypes.String), `["` + longTextFormat + `", null]`, "['" + longTextFormat + "', NULL]"},
	"large list":        {arrow.LargeListOf(arrow.PrimitiveTypes.Int64), "[%d, 1]", "[%d, 1]"},
	"list view":         {arrow.ListViewOf(arrow.BinaryTypes.String), `["` + longTextFormat + `"]`, "['" + longTextFormat + "']"},
	"fixed list":        {arrow.FixedSizeListOf(2, arrow.BinaryTypes.String), `["x", "y%d"]`, "[x, y%d]"},
	"list of words":     {arrow.ListOf(dictionaryType), `["x", "y%[1]d", "y%[1]d"]`, "[x, y%[1]d, y%[1]d]"},
	"list of lists":     {arrow.ListOf(arrow.ListOf(pairType)), `[[], [{"a": "x%[1]d", "b": {"c": %[1]d}}]]`, "[[], [{'a': x%[1]d, 'b': {'c': %[1]d}}]]"},
	"struct":            {pairType, `{"a": "x%[1]d", "b": {"c": %[1]d}}`, "{'a': x%[1]d, 'b': {'c': %[1]d}}"},
	"map":               {arrow.MapOf(arrow.BinaryTypes.String, arrow.PrimitiveTypes.Int64), `[{"key": "k%[1]d", "value": %[1]d}]`, "{k%[1]d=%[1]d}"},
	"runs":              {arrow.RunEndEncodedOf(arrow.PrimitiveTypes.Int32, arrow.BinaryTypes.String), `"x%d"`, "x%d"},
	"union": {arrow.SparseUnionOf([]arrow.Field{{Name: "n", Type: arrow.PrimitiveTypes.Int64, Nullable: true},
		{Name: "s", Type: pairType, Nullable: true}}, []arrow.UnionTypeCode{7, 5}), `[7, %d]`, "%d"},
}

// streamQueries each return every row's number and value: directly, after a sort, after a hash join, and after a
// hash aggregate.
var streamQueries = []string{
	"SELECT n, CAST(c AS VARCHAR) FROM millrace_stream()",
	"SELECT n, CAST(c AS VARCHAR) FROM (FROM millrace_stream() ORDER BY n DESC LIMIT 1000000)",
	"SELECT n, CAST(c AS VARCHAR) FROM range(100000) JOIN millrace_stream() ON n = range",
	"SELECT unnest(list(n)), CAST(c AS VARCHAR) FROM millrace_stream() GROUP BY c",
}

// streamRows is the number of rows in a test's stream. The values repeat every streamValues rows.
const streamRows, streamValues = 4500, 700

// TestStream_ReadsAllTypesWithoutUseAfterFree reads records of every type, with an allocator that overwrites memory as
// soon as it is released.
func TestStream_ReadsAllTypesWithoutUseAfterFree(t *testing.T) {
	// The quick size uses only the sort, which holds on to all of its input until the records have been released.
	queriesByThreads := longtest.Size(map[int][]string{4: streamQueries[1:2]}, map[int][]string{1: streamQueries[:2], 4: streamQueries})
	for threads, queries := range queriesByThreads {
		db := openLocked(t, duckdb.Options{Settings: duckdb.Settings{Threads: threads}})
		for name, kind := range columnTypeCases {
			t.Run(fmt.Sprintf("%s, %d threads", name, threads), func(t *testing.T) {
				for _, query := range queries {
					checkStream(t, db, kind, query)
				}
			})
		}
	}
}

// TestStream_VectorsRetainArrowMemory checks that a vector keeps its data alive. It must stay valid after its Arrow
// records are released and the other columns' vectors are destroyed.
func TestStream_VectorsRetainArrowMemory(t *testing.T) {
	db := openUnrestrictedDB(t)
	batch := columnTypeCases["uint64"].batch(t, 0, 3)
	columns, err := newColumnConverters(db.conn, batch.Schema())
	if err != nil {
		t.Fatal(err)
	}
	chunks := make([]bindings.DataChunk, len(columns))
	for i, c := range columns {
		defer c.close()
		chunks[i] = bindings.CreateDataChunk([]bindings.LogicalType{c.duckDBType})
		if err := c.fillVector(bindings.DataChunkGetVector(chunks[i], 0), batch.Column(i)); err != nil {
			t.Fatal(err)
		}
	}
	batch.Release()
	last := len(chunks) - 1
	for i := range last {
		bindings.DestroyDataChunk(&chunks[i])
	}
	defer bindings.DestroyDataChunk(&chunks[last])
	data := bindings.VectorGetData(bindings.DataChunkGetVector(chunks[last], 0))
	if got := unsafe.Slice((*int64)(data), 3); !slices.Equal(got, []int64{0, 1, 2}) {
		t.Errorf("the numbers have become %x", got)
	}
}

func checkStream(t *testing.T, db *DB, kind columnTypeCase, query string) {
	t.Helper()
	rows, err := queryRecords(t, db, kind.records(t), query)
	if err != nil {
		t.Fatalf("%s: %v", query, err)
	}
	if len(rows) != streamRows {
		t.Errorf("%s: %d rows, want %d", query, len(rows), streamRows)
	}
	seen := make([]bool, streamRows)
	for _, row := range rows {
		n, err := strconv.Atoi(row[0])
		if err != nil || n < 0 || n >= streamRows || seen[n] {
			t.Fatalf("%s: row %q, %v", query, row, err)
		}
		if seen[n] = true; row[1] != kind.wantText(n) {
			t.Fatalf("%s: row %d is %q, want %q", query, n, row[1], kind.wantText(n))
		}
	}
}

// TestStream_ErrorNamesUnreadableColumn checks that the error names the column that a query can't read.
func TestStream_ErrorNamesUnreadableColumn(t *testing.T) {
	db := openUnrestrictedDB(t)
	for _, kind := range []arrow.DataType{
		&arrow.Decimal128Type{Precision: 9, Scale: -1}, arrow.ListOf(arrow.StructOf()),
		arrow.DenseUnionOf([]arrow.Field{{Name: "a", Type: arrow.PrimitiveTypes.Int64}}, []arrow.UnionTypeCode{0}),
	} {
		batch := array.NewRecordBatch(arrow.NewSchema([]arrow.Field{{Name: "good", Type: arrow.Null}, {Name: "bad", Type: kind}}, nil),
			[]arrow.Array{array.NewNull(1), array.MakeArrayOfNull(memory.DefaultAllocator, kind, 1)}, 1)
		_, err := queryRecords(t, db, batches(batch), "FROM millrace_stream()")
		if want := `column "bad" of the records, of Arrow's type ` + kind.String(); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", kind, err)
		}
	}
}

// TestStream_HasColumnsWithoutRows checks that a stream without rows still has columns, whatever their names are.
func TestStream_HasColumnsWithoutRows(t *testing.T) {
	db := openUnrestrictedDB(t)
	var fields []arrow.Field
	var columns []arrow.Array
	for _, name := range []string{"", "a", "A", "a_1", `"`} {
		fields = append(fields, arrow.Field{Name: name, Type: arrow.BinaryTypes.String})
		columns = append(columns, array.MakeArrayOfNull(memory.DefaultAllocator, arrow.BinaryTypes.String, 0))
	}
	batch := array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, 0)
	for query, want := range map[string]string{
		"SELECT column_name FROM (DESCRIBE FROM millrace_stream())": "[[v0] [a] [A_1] [a_1_1] [\"]]",
		"SELECT count(*), count(a_1_1) FROM millrace_stream()":      "[[0 0]]",
		"FROM millrace_stream()":                                    "[]",
	} {
		if rows, err := queryRecords(t, db, batches(batch, batch), query); err != nil || fmt.Sprint(rows) != want {
			t.Errorf("%s: %v, %v, want %s", query, rows, err, want)
		}
	}
}

// A stream must refuse a batch whose column type has changed. Otherwise DuckDB would read the bits of a DOUBLE as
// a BIGINT.
func TestStream_RejectsChangedColumnType(t *testing.T) {
	column := func(typ arrow.DataType, values string) arrow.RecordBatch {
		batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, arrow.NewSchema([]arrow.Field{{Name: "n", Type: typ}}, nil), strings.NewReader(values))
		if err != nil {
			t.Fatal(err)
		}
		return batch
	}
	whole, fraction := arrow.PrimitiveTypes.Int64, arrow.PrimitiveTypes.Float64
	for _, records := range []processor.Records{
		batches(column(whole, `[{"n":1}]`), column(fraction, `[{"n":0.5}]`)),
		batches(column(arrow.ListOf(whole), `[{"n":[1]}]`), column(arrow.ListOf(fraction), `[{"n":[0.5]}]`)),
	} {
		if rows, err := queryRecords(t, openUnrestrictedDB(t), records, "FROM millrace_stream()"); err == nil || !strings.Contains(err.Error(), "changes its columns") {
			t.Errorf("got %v, %v", rows, err)
		}
	}
}

func batches(all ...arrow.RecordBatch) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for _, batch := range all {
			if !yield(batch, nil) {
				return
			}
		}
	}
}

// queryRecords runs a query over records.
func queryRecords(t *testing.T, db *DB, records processor.Records, query string) ([][]string, error) {
	t.Helper()
	stream, err := duckdb.NewStream(t.Context(), records)
	if err != nil {
		t.Fatal(err)
	}
	defer stream.Close()
	if err := db.AttachStream(stream); err != nil {
		return nil, err
	}
	return db.Rows(t.Context(), query)
}

// isNull reports whether row n of the test data is NULL.
func isNull(n int) bool { return n%11 == 3 }

func (k columnTypeCase) wantText(n int) string {
	if isNull(n) {
		return ""
	}
	return formatValue(k.text, n%streamValues)
}

// formatValue formats n with a format string. If the string has no formatting verb, n is left out.
func formatValue(text string, n int) string {
	if !strings.Contains(text, "%") {
		return text
	}
	return fmt.Sprintf(text, n)
}

// records yields slices from the middle of larger batches, including empty slices. It keeps no reference to them.
func (k columnTypeCase) records(t *testing.T) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for from, size := 0, 0; from < streamRows; from, size = from+size, min(size+2500, streamRows-from-size) {
			batch := k.batch(t, from-5, from+size+3)
			slice := batch.NewSlice(5, int64(5+size))
			batch.Release()
			more := yield(slice, nil)
			slice.Release()
			if !more {
				return
			}
		}
	}
}

// batch returns a record batch with the rows [from, to).
func (k columnTypeCase) batch(t *testing.T, from, to int) arrow.RecordBatch {
	var numbers, values []string
	for n := from; n < to; n++ {
		numbers = append(numbers, strconv.Itoa(n))
		if n < 0 || isNull(n) {
			values = append(values, "null")
			continue
		}
		values = append(values, formatValue(k.json, n%streamValues))
	}
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "nothing", Type: arrow.Null, Nullable: true}, {Name: "c", Type: k.arrow, Nullable: true},
		{Name: "n", Type: arrow.PrimitiveTypes.Int64},
	}, nil)
	columns := []arrow.Array{array.NewNull(to - from), fromJSON(t, k.arrow, values), fromJSON(t, arrow.PrimitiveTypes.Int64, numbers)}
	defer columns[1].Release()
	defer columns[2].Release()
	return array.NewRecordBatch(schema, columns, int64(to-from))
}

func fromJSON(t *testing.T, kind arrow.DataType, values []string) arrow.Array {
	a, _, err := array.FromJSON(&poisoningAllocator{}, kind, strings.NewReader("["+strings.Join(values, ",")+"]"))
	if err != nil {
		t.Errorf("make %s: %v", kind, err)
		return array.MakeArrayOfNull(memory.DefaultAllocator, kind, len(values))
	}
	return a
}
