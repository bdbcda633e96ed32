package pages_test

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"math/rand/v2"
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
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/pages"
	"github.com/millrace/millrace/internal/tests/longtest"
)

var types = []arrow.DataType{
	arrow.FixedWidthTypes.Boolean, arrow.PrimitiveTypes.Int8, arrow.PrimitiveTypes.Int16, arrow.PrimitiveTypes.Int32, arrow.PrimitiveTypes.Int64,
	arrow.PrimitiveTypes.Uint8, arrow.PrimitiveTypes.Uint16, arrow.PrimitiveTypes.Uint32, arrow.PrimitiveTypes.Uint64,
	arrow.PrimitiveTypes.Float32, arrow.PrimitiveTypes.Float64, arrow.FixedWidthTypes.Date32, arrow.FixedWidthTypes.Time64us,
	arrow.FixedWidthTypes.Timestamp_ms, &arrow.TimestampType{Unit: arrow.Microsecond}, arrow.FixedWidthTypes.Timestamp_ns,
	&arrow.Decimal128Type{Precision: 9, Scale: 2}, &arrow.Decimal128Type{Precision: 18, Scale: 3}, arrow.BinaryTypes.String, arrow.BinaryTypes.Binary,
	arrow.BinaryTypes.LargeString, arrow.BinaryTypes.LargeBinary,
}

// shape describes a generated column.
type shape struct {
	typ      arrow.DataType
	rows     int
	distinct int    // the number of different values, at most
	run      int    // the mean number of equal values in a row
	nulls    int    // the percentage of NULLs; -1 for a required column
	special  []byte // the bits of the first few different values
	random   *rand.Rand
}

// bitsOf returns the bits from which the different value number n is made.
func (s shape) bitsOf(n int) uint64 {
	if len(s.special) >= 8*(n+1) {
		return binary.LittleEndian.Uint64(s.special[8*n:])
	}
	// Leave out an exponent's bit, so that only a special value is NaN.
	return rand.NewPCG(uint64(n), 1).Uint64() &^ (1<<62 | 1<<30)
}

// column generates the values. A NULL hides an arbitrary value.
func (s shape) column() arrow.Array {
	bits := make([]uint64, s.rows)
	valid := array.NewBooleanBuilder(memory.DefaultAllocator)
	value, isValid, nulls := uint64(0), true, 0
	for i := range bits {
		if i == 0 || s.random.IntN(s.run) == 0 {
			value = s.bitsOf(s.random.IntN(s.distinct))
		}
		if i == 0 || s.random.IntN(s.run) == 0 {
			isValid = s.random.IntN(100) >= s.nulls
		}
		if !isValid {
			nulls++
		}
		bits[i] = value
		valid.Append(isValid)
	}
	buffers := slices.Clone(valuesOf(s.typ, bits).Data().Buffers())
	buffers[0] = valid.NewArray().Data().Buffers()[1]
	return array.MakeFromData(array.NewData(s.typ, s.rows, buffers, nil, nulls, 0))
}

func valuesOf(typ arrow.DataType, all []uint64) arrow.Array {
	var raw []byte
	builder := array.NewBuilder(memory.DefaultAllocator, typ)
	for _, bits := range all {
		text := strings.Repeat(fmt.Sprintf("%xé", bits>>(bits%64)), int(bits%4))
		if bits == math.MaxUint64 {
			text = strings.Repeat("z", 5000) // too long for the statistics
		}
		switch b := builder.(type) {
		case *array.BooleanBuilder:
			b.Append(bits%2 == 1)
		case interface{ Append(string) }:
			b.Append(text)
		case *array.BinaryBuilder:
			b.Append(binary.LittleEndian.AppendUint64(nil, bits)[:bits%9])
		case *array.Decimal128Builder:
			b.Append(decimal128.FromI64(int64(bits) % int64(math.Pow10(int(typ.(*arrow.Decimal128Type).Precision)))))
		default:
			raw = append(raw, binary.LittleEndian.AppendUint64(nil, bits)[:typ.(arrow.FixedWidthDataType).Bytes()]...)
		}
	}
	if raw != nil {
		return array.MakeFromData(array.NewData(typ, len(all), []*memory.Buffer{nil, memory.NewBufferBytes(raw)}, nil, 0, 0))
	}
	return builder.NewArray()
}

// encode writes a column as one row group. The encoder gets it in slices, which begin at any bit.
func encode(column arrow.Array, nullable bool, codec pb.ParquetCodec, random *rand.Rand) ([]byte, error) {
	var out bytes.Buffer
	schema := arrow.NewSchema([]arrow.Field{{Name: "v", Type: column.DataType(), Nullable: nullable}}, nil)
	options := &pb.ParquetOptions{Compression: codec, RowGroupSize: uint32(column.Len())}
	e, err := format.NewEncoder(pb.Format_FORMAT_PARQUET, &out, schema, format.EncoderOptions{Parquet: options})
	if err != nil {
		return nil, err
	}
	batch := array.NewRecordBatch(schema, []arrow.Array{column}, int64(column.Len()))
	for from := int64(0); from < batch.NumRows(); {
		to := min(from+1+random.Int64N(batch.NumRows()/2+1), batch.NumRows())
		if err := e.Write(batch.NewSlice(from, to)); err != nil {
			return nil, err
		}
		from = to
	}
	err = e.Close()
	return out.Bytes(), err
}

// asBits reinterprets floating-point numbers as integers, so that NaN equals NaN, and -0 differs from 0.
func asBits(column arrow.Array) arrow.Array {
	typ, isFloat := map[arrow.Type]arrow.DataType{arrow.FLOAT32: arrow.PrimitiveTypes.Int32, arrow.FLOAT64: arrow.PrimitiveTypes.Int64}[column.DataType().ID()]
	if !isFloat {
		return column
	}
	d := column.Data()
	return array.MakeFromData(array.NewData(typ, d.Len(), d.Buffers(), nil, d.NullN(), d.Offset()))
}

// check writes a generated column, and reads it with Arrow's reader.
func check(t *testing.T, s shape, codec pb.ParquetCodec) *file.Reader {
	t.Helper()
	if !pages.SupportsType(s.typ) {
		t.Fatalf("%s isn't supported", s.typ)
	}
	want := s.column()
	written, err := encode(want, s.nulls >= 0, codec, s.random)
	if err != nil {
		t.Fatal(err)
	}
	table, err := pqarrow.ReadTable(t.Context(), bytes.NewReader(written), nil, pqarrow.ArrowReadProperties{}, memory.DefaultAllocator)
	if err != nil {
		t.Fatalf("%+v: %v", s, err)
	}
	got, err := array.Concatenate(table.Column(0).Data().Chunks(), memory.DefaultAllocator)
	if err != nil || !array.Equal(asBits(got), asBits(want)) {
		t.Fatalf("%+v: the values differ, or %v", s, err)
	}
	reader, err := file.NewParquetReader(bytes.NewReader(written))
	if err != nil {
		t.Fatal(err)
	}
	checkStatistics(t, reader, want)
	return reader
}

// checkStatistics requires the bounds to be the minimum and the maximum of the values that the file stores.
func checkStatistics(t *testing.T, reader *file.Reader, column arrow.Array) {
	t.Helper()
	stats := reader.MetaData().RowGroups[0].Columns[0].MetaData.Statistics
	values, err := reader.RowGroup(0).Column(0)
	if err != nil {
		t.Fatal(err)
	}
	unsigned := arrow.IsUnsignedInteger(column.DataType().ID())
	var low, high []byte
	hasNaN := false
	switch r := values.(type) {
	case *file.BooleanColumnChunkReader:
		low, high = ends(read(t, r, column), func(v bool) string { return fmt.Sprint(v) })
	case *file.Int32ColumnChunkReader:
		low, high = ends(read(t, r, column), func(v int32) int32 { return flipped(v, unsigned, math.MinInt32) })
	case *file.Int64ColumnChunkReader:
		low, high = ends(read(t, r, column), func(v int64) int64 { return flipped(v, unsigned, math.MinInt64) })
	case *file.Float32ColumnChunkReader:
		low, high, hasNaN = floatEnds(read(t, r, column))
	case *file.Float64ColumnChunkReader:
		low, high, hasNaN = floatEnds(read(t, r, column))
	case *file.ByteArrayColumnChunkReader:
		low, high = ends(read(t, r, column), parquet.ByteArray.String)
	}
	if hasNaN != (stats == nil) {
		t.Fatalf("%s: the statistics are %v, and NaN is there: %t", column.DataType(), stats, hasNaN)
	} else if hasNaN {
		return
	}
	same := func(got, want []byte) bool {
		if want == nil || max(len(low), len(high)) > int(parquet.DefaultMaxStatsSize) {
			return got == nil
		}
		return got != nil && bytes.Equal(got, want)
	}
	if !stats.IsSetNullCount() || stats.GetNullCount() != int64(column.NullN()) || !same(stats.MinValue, low) || !same(stats.MaxValue, high) {
		t.Fatalf("%s: the statistics are %v, want %x to %x, and %d NULLs", column.DataType(), stats, low, high, column.NullN())
	}
	if isSigned := !unsigned && values.Type() != parquet.Types.ByteArray; !isSigned && (stats.Min != nil || stats.Max != nil) {
		t.Fatalf("%s has bounds in the old fields, which readers compare as signed", column.DataType())
	}
}

// flipped inverts the sign bit of an unsigned number, so that it sorts as a signed one.
func flipped[T int32 | int64](v T, unsigned bool, sign T) T {
	if unsigned {
		return v ^ sign
	}
	return v
}

// read returns the stored values that are not NULL.
func read[T any](t *testing.T, r interface {
	ReadBatch(int64, []T, []int16, []int16) (int64, int, error)
}, column arrow.Array,
) []T {
	values := make([]T, column.Len())
	_, n, err := r.ReadBatch(int64(len(values)), values, make([]int16, len(values)), make([]int16, len(values)))
	if err != nil || n != column.Len()-column.NullN() {
		t.Fatalf("%d values: %v", n, err)
	}
	return values[:n]
}

func ends[T any, K cmp.Ordered](values []T, key func(T) K) (low, high []byte) {
	if len(values) == 0 {
		return nil, nil
	}
	order := func(a, b T) int { return cmp.Compare(key(a), key(b)) }
	low, _ = binary.Append([]byte{}, binary.LittleEndian, slices.MinFunc(values, order))
	high, _ = binary.Append([]byte{}, binary.LittleEndian, slices.MaxFunc(values, order))
	return low, high
}

func floatEnds[T float32 | float64](values []T) (low, high []byte, hasNaN bool) {
	if slices.Contains(values, 0) {
		values = append(values, 0, T(math.Copysign(0, -1)))
	}
	if len(values) == 0 {
		return nil, nil, false
	}
	low, _ = binary.Append(nil, binary.LittleEndian, slices.Min(values))
	high, _ = binary.Append(nil, binary.LittleEndian, slices.Max(values))
	return low, high, math.IsNaN(float64(slices.Min(values)))
}

func littleEndian(values ...uint64) []byte { return arrow.GetBytes(values) }

// FuzzColumn checks the values and the statistics of one column.
func FuzzColumn(f *testing.F) {
	specials := [][]byte{
		nil, littleEndian(0, 1<<63, 1<<31), littleEndian(math.MaxUint64, math.MaxInt64, math.MaxInt32, 0),
		littleEndian(math.Float64bits(math.Inf(1)), math.Float64bits(math.Inf(-1)), uint64(math.Float32bits(float32(math.Inf(-1))))),
	}
	random := rand.New(rand.NewPCG(1, 1))
	for typ := range uint8(len(types)) {
		for _, special := range specials {
			for _, nulls := range []uint8{0, 1, 11, 101} {
				f.Add(random.Uint64(), typ, uint32(random.IntN(1500)), uint16(1)<<random.IntN(12)-1, uint8(1)<<random.IntN(8)-1, nulls, special)
			}
		}
	}
	f.Fuzz(func(t *testing.T, seed uint64, typ uint8, rows uint32, distinct uint16, run, nulls uint8, special []byte) {
		check(t, shape{
			typ: types[int(typ)%len(types)], rows: 1 + int(rows%150_000), distinct: 1 + int(distinct), run: 1 + int(run), nulls: int(nulls%102) - 1,
			special: special, random: rand.New(rand.NewPCG(seed, 1)),
		}, pb.ParquetCodec(seed%5))
	})
}

// Large columns have several pages, indices of every width, and a dictionary only within its limits.
func TestWriteColumnChunk_SplitsPagesAndLimitsDictionary(t *testing.T) {
	type large struct {
		typ            arrow.DataType
		rows, distinct int
		dictionary     bool
		pages          int // at least
	}
	cases := []large{
		{arrow.PrimitiveTypes.Int64, 4000, 1 << 30, false, 1},
		{arrow.PrimitiveTypes.Float32, 100_000, 1 << 30, false, 2},
		{arrow.BinaryTypes.String, 200_000, 20_000, true, 2},
	}
	if longtest.UsesLargeSizes() {
		cases = append(cases,
			large{arrow.PrimitiveTypes.Int64, 400_000, 60_000, true, 3},
			large{arrow.PrimitiveTypes.Int64, 400_000, 70_000, false, 10},
			large{arrow.BinaryTypes.String, 300_000, 85_000, false, 10}, // the texts have more than 1 MiB
			large{arrow.FixedWidthTypes.Boolean, 2_500_000, 2, false, 2},
		)
	}
	for width := range 15 {
		cases = append(cases, large{arrow.PrimitiveTypes.Int32, 6<<width + 100, 1<<width + 1, true, 1})
	}
	for _, c := range cases {
		s := shape{typ: c.typ, rows: c.rows, distinct: c.distinct, run: 1, nulls: 5, random: rand.New(rand.NewPCG(1, 1))}
		chunk := check(t, s, pb.ParquetCodec_PARQUET_CODEC_SNAPPY).MetaData().RowGroups[0].Columns[0].MetaData
		counts := chunk.EncodingStats[len(chunk.EncodingStats)-1]
		if chunk.IsSetDictionaryPageOffset() != c.dictionary || int(counts.Count) < c.pages {
			t.Errorf("%+v: the pages are %v", c, chunk.EncodingStats)
		}
	}
}

func TestWriteColumnChunk_RejectsNullInRequiredColumn(t *testing.T) {
	s := shape{typ: arrow.PrimitiveTypes.Int32, rows: 100, distinct: 5, run: 1, nulls: 50, random: rand.New(rand.NewPCG(1, 1))}
	if _, err := encode(s.column(), false, 0, s.random); err == nil || !strings.Contains(err.Error(), `"v" can't be written: it has a NULL`) {
		t.Errorf("got %v", err)
	}
}
