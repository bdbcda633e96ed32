package exchange

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

func noProgress(int64, int64) {}

func TestMerge_IsStable(t *testing.T) {
	for seed := range uint64(30) {
		random, in, mode := rand.New(rand.NewPCG(seed, 0)), store.NewMemory(), []workpb.ReadMode{byHash, byRange}[seed%2]
		outputs, want := randomOutputs(t, in, random, mode, 7)
		if len(outputs) == 0 {
			continue
		}
		merged, err := Merge(t.Context(), in, "merged", packNeighbours(t, in, random, outputs), noProgress)
		if err != nil {
			t.Fatal(seed, err)
		}
		var got []string
		for p := range int64(7) {
			values, err := readShare(t.Context(), &Reader{}, in, mode, []*workpb.Output{merged}, Share{p, p + 1, 7})
			if err != nil {
				t.Fatal(seed, err)
			}
			got = append(got, values...)
		}
		slices.SortStableFunc(want, func(a, b row) int { return strings.Compare(a.key, b.key) })
		if !slices.EqualFunc(got, want, func(value string, r row) bool { return value == r.value }) {
			t.Errorf("seed %d: the %d rows differ from the %d sorted ones", seed, len(got), len(want))
		}
	}
}

func TestGatherArrays_HandlesSlicedArrays(t *testing.T) {
	fields := []arrow.Field{{Name: "b", Type: arrow.FixedWidthTypes.Boolean, Nullable: true}, {Name: "s", Type: arrow.BinaryTypes.LargeString, Nullable: true}}
	for values, kind := range map[string]arrow.DataType{
		`[[0, true], [1, "x"], [0, false], [1, "yz"]]`: arrow.SparseUnionOf(fields, []arrow.UnionTypeCode{0, 1}),
		`[{"s": "x"}, {"b": true}, null, {"s": "yz"}]`: arrow.StructOf(fields...),
		`[["a"], [], null, ["b", null]]`:               arrow.LargeListOf(arrow.BinaryTypes.String),
		`[[1, 2], [3, 4], null, [5, null]]`:            arrow.FixedSizeListOf(2, arrow.PrimitiveTypes.Int16),
	} {
		whole, _, err := array.FromJSON(memory.DefaultAllocator, kind, strings.NewReader(values))
		if err != nil {
			t.Fatal(err)
		}
		data, err := gatherArrays([]arrow.ArrayData{whole.Data(), array.NewSliceData(whole.Data(), 1, 4)}, []rowRange{{0, 0, 1}, {1, 0, 1}, {1, 1, 3}})
		if err != nil {
			t.Fatal(err)
		}
		if got := array.MakeFromData(data); !array.Equal(got, whole) {
			t.Errorf("got %v, want %v", got, whole)
		}
	}
}

func TestMerge_ReportsDamage(t *testing.T) {
	in := store.NewMemory()
	o := writeRows(t, in, "a", byRange, []row{{"first", "a"}, {"second", "b"}}, 1)
	o.InlineData[strings.Index(string(o.InlineData), "second")]++
	if merged, err := Merge(t.Context(), in, "merged", []*workpb.Output{o, o}, noProgress); err == nil {
		t.Errorf("got %v, want an error", merged)
	}
}

func TestWriter_SplitsWideRowsIntoSmallFrames(t *testing.T) {
	in, rows := store.NewMemory(), slices.Repeat([]row{{strings.Repeat("v", 1000), "k"}}, 2048)
	left := len(rows)
	for frame, err := range ToInputParts(in, []*workpb.Output{writeRows(t, in, "a", byRange, rows, len(rows))})[0].Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		if left -= int(frame.NumRows()); frame.NumRows() > 200 {
			t.Fatalf("a frame has %d rows of 1 KB", frame.NumRows())
		}
	}
	if left != 0 {
		t.Errorf("%d rows are missing", left)
	}
}
