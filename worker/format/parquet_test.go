package format

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/decimal128"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	pb "github.com/millrace/millrace/api/millracev1"
)

// mixedRows makes records of a column of few values and one of many.
func mixedRows(rows int) arrow.RecordBatch {
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "few", Type: arrow.BinaryTypes.String}, {Name: "many", Type: arrow.BinaryTypes.String},
	}, nil)
	b := array.NewRecordBuilder(memory.DefaultAllocator, schema)
	defer b.Release()
	for i := range rows {
		b.Field(0).(*array.StringBuilder).Append(fmt.Sprintf("kind %d", i%100))
		b.Field(1).(*array.StringBuilder).Append(fmt.Sprintf("note %08x", i*2654435761))
	}
	return b.NewRecordBatch()
}

// asParquet writes batch in slices, as results come.
func asParquet(t testing.TB, to io.Writer, batch arrow.RecordBatch, slice int64, threads int) {
	t.Helper()
	e, err := NewEncoder(pb.Format_FORMAT_PARQUET, to, batch.Schema(), EncoderOptions{Threads: threads})
	if err != nil {
		t.Fatal(err)
	}
	for from := int64(0); from < batch.NumRows(); from += slice {
		if err := e.Write(batch.NewSlice(from, min(from+slice, batch.NumRows()))); err != nil {
			t.Fatal(err)
		}
	}
	if err := e.Close(); err != nil {
		t.Fatal(err)
	}
}

// A column with few values has a dictionary, and a column with many has none.
func TestParquetDictionaries(t *testing.T) {
	var out bytes.Buffer
	batch := mixedRows(50_000)
	defer batch.Release()
	asParquet(t, &out, batch, 2048, 0)
	reader, err := file.NewParquetReader(bytes.NewReader(out.Bytes()))
	if err != nil {
		t.Fatal(err)
	}
	defer reader.Close()
	if reader.NumRows() != 50_000 {
		t.Errorf("%d rows, want 50000", reader.NumRows())
	}
	for column, plain := range []bool{false, true} {
		if encodings := pageEncodings(t, reader, column); slices.Contains(encodings, parquet.Encodings.Plain) != plain {
			t.Errorf("column %d: pages of %v, some plain: want %t", column, encodings, plain)
		}
	}
}

// plainColumns makes a column of each type that writePlain handles, between two that it doesn't.
// Every nulls-th row of the first half is NULL.
func plainColumns(t *testing.T, rows, distinct, nulls int) arrow.RecordBatch {
	p := arrow.PrimitiveTypes
	var fields []arrow.Field
	for k, typ := range []arrow.DataType{
		p.Int16, p.Int32, p.Int64, p.Float32, p.Float64, p.Date32, &arrow.TimestampType{Unit: arrow.Nanosecond},
		arrow.FixedWidthTypes.Timestamp_ms, arrow.BinaryTypes.String, &arrow.Decimal128Type{Precision: 20, Scale: 2},
	} {
		fields = append(fields, arrow.Field{Name: fmt.Sprint("a.", k), Type: typ, Nullable: nulls > 0 || k%2 == 0})
	}
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema(fields, nil))
	for i := range rows {
		n := i*7919%distinct - distinct/2
		for _, column := range b.Fields() {
			if nulls == 1 || nulls > 0 && i%nulls == 0 && i < rows/2 {
				column.AppendNull()
				continue
			}
			switch column := column.(type) {
			case *array.Date32Builder:
				column.Append(arrow.Date32(n))
			case *array.TimestampBuilder:
				column.Append(arrow.Timestamp(n) << 32)
			case *array.Decimal128Builder:
				column.Append(decimal128.FromI64(int64(n)))
			case *array.StringBuilder:
				column.Append(strings.Repeat(fmt.Sprint(n), n&3))
			default:
				if err := column.AppendValueFromString(fmt.Sprint(n)); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
	return b.NewRecordBatch()
}

// Values and statistics are the same as from Arrow's writer, with or without a dictionary.
func TestParquetColumns(t *testing.T) {
	for _, c := range []struct{ rows, distinct, nulls int }{
		{1, 1, 0}, {9, 1, 1}, {1001, 2, 3}, {3003, 257, 0}, {3003, 1000, 7}, {17_001, dictionaryBytes / 4, 0}, {20_001, 20_000, 50},
	} {
		batch := plainColumns(t, c.rows, c.distinct, c.nulls)
		want := array.NewTableFromRecords(batch.Schema(), []arrow.RecordBatch{batch})
		var ours, arrows bytes.Buffer
		asParquet(t, &ours, batch, int64(c.rows/5+1), 0)
		got, err := pqarrow.ReadTable(t.Context(), bytes.NewReader(ours.Bytes()), nil, pqarrow.ArrowReadProperties{}, memory.DefaultAllocator)
		if err = errors.Join(err, pqarrow.WriteTable(want, &arrows, rowGroupRows, parquet.NewWriterProperties(parquet.WithDictionaryDefault(false)), pqarrow.DefaultWriterProps())); err != nil {
			t.Fatal(err)
		}
		for k, field := range batch.Schema().Fields() {
			if !array.ChunkedEqual(got.Column(k).Data(), want.Column(k).Data()) {
				t.Errorf("%+v: the values of %s differ", c, field.Type)
			}
			if got, want := statistics(t, &ours, k), statistics(t, &arrows, k); got != want {
				t.Errorf("%+v: the statistics of %s are %s, want %s", c, field.Type, got, want)
			}
		}
	}
}

func statistics(t *testing.T, data *bytes.Buffer, column int) string {
	reader, err := file.NewParquetReader(bytes.NewReader(data.Bytes()))
	if err != nil {
		t.Fatal(err)
	}
	s := reader.MetaData().RowGroups[0].Columns[column].MetaData.Statistics
	return fmt.Sprintf("%q %q %q %q %d", s.MinValue, s.MaxValue, s.Min, s.Max, s.GetNullCount())
}

// Arrays of a fixed size are lists in the file, and may be NULL.
func TestParquetFixedLists(t *testing.T) {
	var out bytes.Buffer
	fixed := arrow.FixedSizeListOf(2, arrow.PrimitiveTypes.Int32)
	schema := arrow.NewSchema([]arrow.Field{{Name: "v", Type: fixed, Nullable: true}, {Name: "s", Type: arrow.StructOf(arrow.Field{Name: "v", Type: fixed, Nullable: true})}}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(
		`[{"v":null,"s":{"v":[1,2]}},{"v":[3,null],"s":{"v":null}},{"v":null,"s":{"v":null}},{"v":[5,6],"s":{"v":[7,8]}}]`))
	if err != nil {
		t.Fatal(err)
	}
	asParquet(t, &out, batch, 3, 0)
	table, err := pqarrow.ReadTable(t.Context(), bytes.NewReader(out.Bytes()), nil, pqarrow.ArrowReadProperties{}, memory.DefaultAllocator)
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []string{"[[(null) [3 (null)] (null) [5 6]]]", "[{[[1 2] (null) (null) [7 8]]}]"} {
		if got := fmt.Sprint(table.Column(i).Data().Chunks()); got != want {
			t.Errorf("column %d: %s, want %s", i, got, want)
		}
	}
}

// pageEncodings are the encodings of a column's data pages, one after the other.
func pageEncodings(t *testing.T, reader *file.Reader, column int) []parquet.Encoding {
	t.Helper()
	pages, err := reader.RowGroup(0).GetColumnPageReader(column)
	if err != nil {
		t.Fatal(err)
	}
	var all []parquet.Encoding
	for pages.Next() {
		if page, ok := pages.Page().(file.DataPage); ok {
			all = append(all, parquet.Encoding(page.Encoding()))
		}
	}
	if err := pages.Err(); err != nil || len(all) == 0 {
		t.Fatalf("%d pages: %v", len(all), err)
	}
	return all
}

func BenchmarkParquet(b *testing.B) {
	batch := mixedRows(200_000)
	defer batch.Release()
	b.SetBytes(200_000 * (7 + 13 + 2*4))
	for b.Loop() {
		asParquet(b, io.Discard, batch, 2048, 0)
	}
}

// Row groups that are encoded apart make one file with all rows in order.
func TestParquetRowGroups(t *testing.T) {
	batch := mixedRows(3*rowGroupRows + 5)
	defer batch.Release()
	for _, c := range []struct {
		threads int
		slice   int64
	}{{0, 2048}, {2, 50_000}, {2, 2*rowGroupRows + 1}} {
		var out bytes.Buffer
		asParquet(t, &out, batch, c.slice, c.threads)
		got, err := pqarrow.ReadTable(t.Context(), bytes.NewReader(out.Bytes()), nil, pqarrow.ArrowReadProperties{}, memory.DefaultAllocator)
		if err != nil {
			t.Fatal(err)
		}
		for k, col := range batch.Columns() {
			if !array.ChunkedEqual(got.Column(k).Data(), arrow.NewChunked(col.DataType(), []arrow.Array{col})) {
				t.Errorf("%+v: column %d differs", c, k)
			}
		}
	}
}
