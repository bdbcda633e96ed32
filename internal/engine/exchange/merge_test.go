package exchange

import (
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/store"
)

func noProgress(int64, int64) {}

func TestAMergeIsAStableSort(t *testing.T) {
	for seed := range uint64(30) {
		random, in, mode := rand.New(rand.NewPCG(seed, 0)), store.NewMemory(), []pb.ReadMode{byHash, byRange}[seed%2]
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
			values, err := readShare(t.Context(), &Reader{}, in, mode, []*pb.Output{merged}, Share{p, p + 1, 7})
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

func TestAMergeReportsDamage(t *testing.T) {
	in := store.NewMemory()
	o := writeRows(t, in, "a", byRange, []row{{"first", "a"}, {"second", "b"}}, 1)
	o.Data[strings.Index(string(o.Data), "second")]++
	if merged, err := Merge(t.Context(), in, "merged", []*pb.Output{o, o}, noProgress); err == nil {
		t.Errorf("got %v, want an error", merged)
	}
}

func TestWideRowsGetSmallFrames(t *testing.T) {
	in, rows := store.NewMemory(), slices.Repeat([]row{{strings.Repeat("v", 1000), "k"}}, 2048)
	left := len(rows)
	for frame, err := range Parts(in, []*pb.Output{writeRows(t, in, "a", byRange, rows, len(rows))})[0].Records(t.Context()) {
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
