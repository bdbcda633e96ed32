package format

import (
	"bytes"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	pb "github.com/millrace/millrace/api/millracev1"
)

// mixedCardinalityBatch returns records with two columns: one has few distinct values, and the other has many.
func mixedCardinalityBatch(rows int) arrow.RecordBatch {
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

// writeParquet writes a batch as Parquet. It writes the batch in slices, as a job's results would arrive.
func writeParquet(t testing.TB, to io.Writer, batch arrow.RecordBatch, slice int64, threads int) {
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

// A column with few distinct values gets a dictionary, and a column with many doesn't.
func TestParquet_UsesDictionaryForLowCardinality(t *testing.T) {
	var out bytes.Buffer
	batch := mixedCardinalityBatch(50_000)
	defer batch.Release()
	writeParquet(t, &out, batch, 2048, 0)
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

// shouldTryDictionary's sample finds repeated values, whether they are in adjacent rows or far apart.
func TestShouldTryDictionary(t *testing.T) {
	for name, c := range map[string]struct {
		value func(row int) int
		want  bool
	}{
		"unique":    {func(row int) int { return row }, false},
		"in runs":   {func(row int) int { return row / 10 }, true},
		"far apart": {func(row int) int { return row % 15_000 }, true},
	} {
		b := array.NewInt64Builder(memory.DefaultAllocator)
		for row := range DefaultRowGroupRows {
			b.AppendValues([]int64{int64(c.value(row))}, []bool{row%11 > 0})
		}
		all := b.NewArray()
		halves := []arrow.Array{array.NewSlice(all, 0, DefaultRowGroupRows/2), array.NewSlice(all, DefaultRowGroupRows/2, DefaultRowGroupRows)}
		if got := shouldTryDictionary(arrow.NewChunked(all.DataType(), halves)); got != c.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

// Arrow's writer omits the empty text from the minimum of a dictionary.
func TestParquet_MinStatisticIncludesEmptyString(t *testing.T) {
	text := arrow.BinaryTypes.String
	for typ, values := range map[arrow.DataType]string{
		&arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Int8, ValueType: text}: `["a", "", "b"]`,
		arrow.ListOf(text): `[["a"], ["", "b"]]`,
	} {
		column, _, err := array.FromJSON(memory.DefaultAllocator, typ, strings.NewReader(values))
		if err != nil {
			t.Fatal(err)
		}
		var out bytes.Buffer
		schema := arrow.NewSchema([]arrow.Field{{Name: "a", Type: typ}}, nil)
		writeParquet(t, &out, array.NewRecordBatch(schema, []arrow.Array{column}, int64(column.Len())), 5001, 0)
		reader, err := file.NewParquetReader(bytes.NewReader(out.Bytes()))
		if err != nil {
			t.Fatal(err)
		}
		if stats := reader.MetaData().RowGroups[0].Columns[0].MetaData.Statistics; !stats.IsSetMinValue() || len(stats.MinValue) > 0 {
			t.Errorf("%s: the statistics are %v", typ, stats)
		}
	}
}

func TestParquet_WritesBothMinAndMaxOrNeither(t *testing.T) {
	text, long := arrow.BinaryTypes.String, strings.Repeat("m", 5000)
	for typ, layout := range map[arrow.DataType]string{
		text: `[%q, %q]`,
		&arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Int8, ValueType: text}: `[%q, %q]`,
		arrow.ListOf(text): `[[%q, %q]]`,
		arrow.StructOf(arrow.Field{Name: "s", Type: text}): `[{"s": %q}, {"s": %q}]`,
	} {
		for pair, want := range map[[2]string]bool{{"a", long}: false, {"", long}: false, {long, "z"}: false, {"a", "z"}: true} {
			column, _, err := array.FromJSON(memory.DefaultAllocator, typ, strings.NewReader(fmt.Sprintf(layout, pair[0], pair[1])))
			if err != nil {
				t.Fatal(err)
			}
			var out bytes.Buffer
			schema := arrow.NewSchema([]arrow.Field{{Name: "a", Type: typ}}, nil)
			writeParquet(t, &out, array.NewRecordBatch(schema, []arrow.Array{column}, int64(column.Len())), 1, 0)
			reader, err := file.NewParquetReader(bytes.NewReader(out.Bytes()))
			if err != nil {
				t.Fatal(err)
			}
			stats := reader.MetaData().RowGroups[0].Columns[0].MetaData.Statistics
			if stats.IsSetMinValue() != want || stats.IsSetMaxValue() != want {
				t.Errorf("%s of %.3q: the bounds are %.3q and %.3q", typ, pair, stats.MinValue, stats.MaxValue)
			}
		}
	}
}

// Arrays of a fixed size are lists in the file, and may be NULL.
func TestParquet_StoresFixedSizeArraysAsLists(t *testing.T) {
	var out bytes.Buffer
	fixed := arrow.FixedSizeListOf(2, arrow.PrimitiveTypes.Int32)
	schema := arrow.NewSchema([]arrow.Field{{Name: "v", Type: fixed, Nullable: true}, {Name: "s", Type: arrow.StructOf(arrow.Field{Name: "v", Type: fixed, Nullable: true})}}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(
		`[{"v":null,"s":{"v":[1,2]}},{"v":[3,null],"s":{"v":null}},{"v":null,"s":{"v":null}},{"v":[5,6],"s":{"v":[7,8]}}]`))
	if err != nil {
		t.Fatal(err)
	}
	writeParquet(t, &out, batch, 3, 0)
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

// pageEncodings returns the encodings of a column's data pages, in order.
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
	batch := mixedCardinalityBatch(200_000)
	defer batch.Release()
	b.SetBytes(200_000 * (7 + 13 + 2*4))
	for b.Loop() {
		writeParquet(b, io.Discard, batch, 2048, 0)
	}
}

// Row groups that are encoded separately form one file with all rows in order.
func TestParquet_KeepsRowOrderAcrossRowGroups(t *testing.T) {
	batch := mixedCardinalityBatch(3*DefaultRowGroupRows + 5)
	defer batch.Release()
	for _, c := range []struct {
		threads int
		slice   int64
	}{{0, 2048}, {2, 50_000}, {2, 2*DefaultRowGroupRows + 1}} {
		var out bytes.Buffer
		writeParquet(t, &out, batch, c.slice, c.threads)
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
