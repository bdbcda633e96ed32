package pages_test

import (
	"bytes"
	"math"
	"math/rand/v2"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/pages"
)

// divideIntoLists makes lists of 1 to maxLength elements.
func divideIntoLists(elements arrow.Array, nullable bool, maxLength int, random *rand.Rand) arrow.Array {
	offsets := []int32{0}
	for end := 0; end < elements.Len(); {
		end = min(end+1+random.IntN(maxLength), elements.Len())
		offsets = append(offsets, int32(end))
	}
	typ := arrow.ListOfField(arrow.Field{Name: "element", Type: elements.DataType(), Nullable: nullable})
	buffers := []*memory.Buffer{nil, memory.NewBufferBytes(arrow.GetBytes(offsets))}
	return array.MakeFromData(array.NewData(typ, len(offsets)-1, buffers, []arrow.ArrayData{elements.Data()}, 0, 0))
}

// roundTrip writes a column, and reads it with Arrow's reader.
func roundTrip(t *testing.T, column arrow.Array, nullable bool, random *rand.Rand) (*array.List, *file.Reader) {
	t.Helper()
	written, err := encode(column, nullable, pb.ParquetCodec_PARQUET_CODEC_SNAPPY, random)
	if err != nil {
		t.Fatal(err)
	}
	table, err := pqarrow.ReadTable(t.Context(), bytes.NewReader(written), nil, pqarrow.ArrowReadProperties{}, memory.DefaultAllocator)
	if err != nil {
		t.Fatal(err)
	}
	got, err := array.Concatenate(table.Column(0).Data().Chunks(), memory.DefaultAllocator)
	if err != nil {
		t.Fatal(err)
	}
	reader, err := file.NewParquetReader(bytes.NewReader(written))
	if err != nil {
		t.Fatal(err)
	}
	return got.(*array.List), reader
}

func isSupported(column arrow.Array) bool {
	return pages.SupportsColumn(arrow.NewChunked(column.DataType(), []arrow.Array{column}))
}

func TestWriteColumnChunk_WritesDenseLists(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	numbers := arrow.PrimitiveTypes
	for _, typ := range []arrow.DataType{numbers.Int32, numbers.Int64, numbers.Float32, numbers.Float64} {
		for i := range 24 {
			s := shape{typ: typ, rows: 1 + random.IntN(3000), distinct: 1 << random.IntN(30), run: 1, random: random}
			switch i {
			case 0, 1: // several pages, with and without a dictionary
				s.rows = 200_000
				s.distinct = 5000 << (15 * i)
			case 2:
				s.special = littleEndian(math.MaxUint64) // NaN
				s.distinct = 3
			}
			elements := s.column()
			want := divideIntoLists(elements, i&1 > 0, 1<<random.IntN(11), random).(*array.List)
			if !isSupported(want) {
				t.Fatalf("%s isn't supported", want.DataType())
			}

			got, reader := roundTrip(t, want, i&2 > 0, random)
			if !bytes.Equal(arrow.GetBytes(got.Offsets()), arrow.GetBytes(want.Offsets())) || !array.Equal(asBits(got.ListValues()), asBits(elements)) {
				t.Fatalf("%+v: the lists differ", s)
			}
			checkStatistics(t, reader, elements)
		}
	}
}

func TestSupportsColumn_LeavesListsWithGapsToArrow(t *testing.T) {
	for _, text := range []string{`[[1], null, [2]]`, `[[1], [], [2]]`, `[[1], [null, 2]]`} {
		want, _, err := array.FromJSON(memory.DefaultAllocator, arrow.ListOf(arrow.PrimitiveTypes.Float32), strings.NewReader(text))
		if err != nil {
			t.Fatal(err)
		}
		if got, _ := roundTrip(t, want, true, rand.New(rand.NewPCG(1, 1))); isSupported(want) || got.String() != want.String() {
			t.Errorf("%s: got %s, and it is supported: %t", text, got, isSupported(want))
		}
	}
}
