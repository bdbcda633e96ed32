package format

import (
	"bytes"
	"fmt"
	"io"
	"math"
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

// mixedRows returns records with two columns: one has few distinct values, and the other has many.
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

// asParquet writes a batch as Parquet. It writes the batch in slices, as a job's results would arrive.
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

// A column with few distinct values gets a dictionary, and a column with many doesn't.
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

// mayRepeat's sample finds repeated values, whether they are in adjacent rows or far apart.
func TestMayRepeat(t *testing.T) {
	for name, c := range map[string]struct {
		value func(row int) int
		want  bool
	}{
		"unique":    {func(row int) int { return row }, false},
		"in runs":   {func(row int) int { return row / 10 }, true},
		"far apart": {func(row int) int { return row % 15_000 }, true},
	} {
		b := array.NewInt64Builder(memory.DefaultAllocator)
		for row := range rowGroupRows {
			b.AppendValues([]int64{int64(c.value(row))}, []bool{row%11 > 0})
		}
		all := b.NewArray()
		halves := []arrow.Array{array.NewSlice(all, 0, rowGroupRows/2), array.NewSlice(all, rowGroupRows/2, rowGroupRows)}
		if got := mayRepeat(arrow.NewChunked(all.DataType(), halves)); got != c.want {
			t.Errorf("%s: got %t", name, got)
		}
	}
}

// A text column has the right values and statistics, with or without a dictionary.
func TestParquetTextWithNulls(t *testing.T) {
	for _, distinct := range []int{0, 1, dictionaryWords, dictionaryWords + 1} {
		b, nulls := array.NewStringBuilder(memory.DefaultAllocator), int64(0)
		for i := range rowGroupRows {
			if distinct == 0 || i%7 == 0 {
				b.AppendNull()
				nulls++
			} else {
				b.Append(fmt.Sprintf("%05d", i/3%distinct))
			}
		}
		column, out := b.NewArray(), new(bytes.Buffer)
		schema := arrow.NewSchema([]arrow.Field{{Name: "a.b", Type: column.DataType(), Nullable: true}}, nil)
		asParquet(t, out, array.NewRecordBatch(schema, []arrow.Array{column}, rowGroupRows), 5001, 0)
		table, err := pqarrow.ReadTable(t.Context(), bytes.NewReader(out.Bytes()), nil, pqarrow.ArrowReadProperties{}, memory.DefaultAllocator)
		if err != nil || !array.ChunkedEqual(table.Column(0).Data(), arrow.NewChunked(column.DataType(), []arrow.Array{column})) {
			t.Fatalf("%d values: the column differs, or %v", distinct, err)
		}
		reader, err := file.NewParquetReader(bytes.NewReader(out.Bytes()))
		if err != nil {
			t.Fatal(err)
		}
		stats := reader.MetaData().RowGroups[0].Columns[0].MetaData.Statistics
		if stats.GetNullCount() != nulls || distinct > 0 && (string(stats.MinValue) != "00000" || string(stats.MaxValue) != fmt.Sprintf("%05d", distinct-1)) {
			t.Errorf("%d values and %d NULLs: the statistics are %v", distinct, nulls, stats)
		}
		if pages := pageEncodings(t, reader, 0); distinct == dictionaryWords && !slices.Equal(pages, []parquet.Encoding{parquet.Encodings.RLEDict}) {
			t.Errorf("the largest dictionary has the pages %v, want one", pages)
		}
	}
}

func TestParquetMinimumIncludesTheEmptyText(t *testing.T) {
	for _, distinct := range []int{2, dictionaryWords + 1} {
		b := array.NewStringBuilder(memory.DefaultAllocator)
		b.Append("")
		for i := range distinct {
			b.Append(fmt.Sprint(i))
		}
		column, out := b.NewArray(), new(bytes.Buffer)
		schema := arrow.NewSchema([]arrow.Field{{Name: "a", Type: column.DataType()}}, nil)
		asParquet(t, out, array.NewRecordBatch(schema, []arrow.Array{column}, int64(column.Len())), 5001, 0)
		reader, err := file.NewParquetReader(bytes.NewReader(out.Bytes()))
		if err != nil {
			t.Fatal(err)
		}
		if stats := reader.MetaData().RowGroups[0].Columns[0].MetaData.Statistics; !stats.IsSetMinValue() || len(stats.MinValue) > 0 {
			t.Errorf("%d other values: the statistics are %v", distinct, stats)
		}
	}
}

// A DOUBLE column keeps its values. Its statistics equal those that Arrow's writer computes for the same column
// inside a struct.
func TestParquetDoubles(t *testing.T) {
	const rows = 80_000
	for name, value := range map[string]func(row int) float64{
		"few":      func(row int) float64 { return float64(row%100) / 8 },
		"unique":   func(row int) float64 { return -float64(row - 1) },
		"too many": func(row int) float64 { return float64(min(row, rows/2)) },
		"zeros":    func(row int) float64 { return math.Copysign(0, float64(row%2-1)) },
		"infinite": func(row int) float64 { return math.Inf(row%2 - 1) },
		"NaN":      func(row int) float64 { return math.Sqrt(float64(row%5 - 1)) },
		"NULL":     func(int) float64 { return 1 },
	} {
		b, out := array.NewFloat64Builder(memory.DefaultAllocator), new(bytes.Buffer)
		for row := range rows {
			b.AppendValues([]float64{value(row)}, []bool{row%7 > 0 && name != "NULL"})
		}
		want := b.NewFloat64Array()
		pair, _ := array.NewStructArray([]arrow.Array{want, want}, []string{"a", "b"})
		schema := arrow.NewSchema([]arrow.Field{{Name: "pair", Type: pair.DataType()}, {Name: "x", Type: want.DataType(), Nullable: true}}, nil)
		asParquet(t, out, array.NewRecordBatch(schema, []arrow.Array{pair, want}, rows), 5001, 0)
		table, err := pqarrow.ReadTable(t.Context(), bytes.NewReader(out.Bytes()), nil, pqarrow.ArrowReadProperties{}, memory.DefaultAllocator)
		if err != nil || table.Column(1).Data().Chunk(0).String() != want.String() {
			t.Fatalf("%s: the column differs, or %v", name, err)
		}
		reader, _ := file.NewParquetReader(bytes.NewReader(out.Bytes()))
		columns := reader.MetaData().RowGroups[0].Columns
		theirs, ours := columns[0].MetaData.Statistics, columns[2].MetaData.Statistics
		if theirs != nil {
			theirs.DistinctCount = nil
		}
		if !ours.Equals(theirs) {
			t.Errorf("%s: the statistics are %v, want %v", name, ours, theirs)
		}
	}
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
	batch := mixedRows(200_000)
	defer batch.Release()
	b.SetBytes(200_000 * (7 + 13 + 2*4))
	for b.Loop() {
		asParquet(b, io.Discard, batch, 2048, 0)
	}
}

// Row groups that are encoded separately form one file with all rows in order.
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
