package batching

import (
	"math/rand/v2"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestPositionSet_AgreesWithSliceOfBools(t *testing.T) {
	const width = 40
	for seed := range uint64(300) {
		rng := rand.New(rand.NewPCG(seed, 1))
		var set PositionSet
		var want [width]bool
		for range 60 {
			from := rng.IntN(width)
			to := from + rng.IntN(width-from+1)
			in := rng.IntN(2) == 0
			if in {
				set.Add(model.Position(from), model.Position(to))
			} else {
				set.Subtract(model.Position(from), model.Position(to))
			}
			for i := from; i < to; i++ {
				want[i] = in
			}
			checkSetMatchesModel(t, seed, &set, want[:])
		}
	}
}

func checkSetMatchesModel(t *testing.T, seed uint64, set *PositionSet, want []bool) {
	t.Helper()
	size, runs := 0, 0
	for i, in := range want {
		at := model.Position(i)
		if set.Overlaps(at, at+1) != in {
			t.Fatalf("seed %d: position %d: got Overlaps %v, want %v; set %v", seed, i, !in, in, set.List)
		}
		if in {
			size++
		}
		if in && (i == 0 || !want[i-1]) {
			runs++
		}
	}
	if int(set.PositionCount) != size || len(set.List) != runs {
		t.Fatalf("seed %d: %d positions in %d ranges, want %d in %d: %v", seed, set.PositionCount, len(set.List), size, runs, set.List)
	}
}

func TestSpans_InsertFindAndRemove(t *testing.T) {
	var s Spans[string]
	s.Insert(10, 20, "b")
	s.Insert(30, 40, "c")
	s.Insert(0, 10, "a")
	if s.PositionCount != 30 || s.FindExact(10, 20).Value != "b" || s.FindExact(10, 19) != nil || s.Overlaps(20, 30) || !s.Overlaps(19, 30) {
		t.Errorf("got %v, want a, b and c in [0,20) and [30,40)", s)
	}
	s.RemoveByIndex(0, 1)
	s.RemoveByIndex(1, 2)
	if len(s.List) != 1 || s.List[0].Value != "b" || s.PositionCount != 10 {
		t.Errorf("got %v after Remove, want only b", s)
	}
}

// With every rule for cutting, the batches cover the whole source, and start only where a file may be cut.
func TestLayout_BatchesCoverSourceAtAllowedCuts(t *testing.T) {
	for seed := range uint64(500) {
		rng := rand.New(rand.NewPCG(seed, 2))
		fragments := make([]*workpb.Fragment, 1+rng.IntN(6))
		for i := range fragments {
			f := &workpb.Fragment{}
			fragments[i] = f
			f.Extent = 1 + rng.Int64N(200)
			f.SizeBytes, f.Whole = f.Extent, rng.IntN(4) == 0
			for at := rng.Int64N(40) + 1; rng.IntN(3) > 0 && at < f.Extent; at += rng.Int64N(40) + 1 {
				f.Cuts = append(f.Cuts, at)
			}
		}
		rule := &workpb.CutPolicy{Rule: workpb.CutRule(1 + rng.IntN(5)), Size: 1 + rng.Int64N(60)}
		y := NewScanLayout(&workpb.Plan{Fragments: fragments}, &workpb.StagePlan{Cut: rule})
		sizes := &Config{TargetDuration: 1e9, MinDuration: 1e6, InitialMaxBytes: 20, InitialMinBytes: 5, MaxBytes: 50, MaxFilesPerBatch: 3}
		at, batches := model.Position(0), 0
		for at < y.PositionCount() {
			end := y.NextBatchEnd(at, y.PositionCount(), sizes, SizeRequest{UnassignedPositions: y.PositionCount() - at, Slots: 2})
			if end <= at || end > y.PositionCount() {
				t.Fatalf("seed %d: the batch [%d,%d) is empty or exceeds the total of %d", seed, at, end, y.PositionCount())
			}
			splits, ends := y.Splits(at, end), y.FirstAndLastSplit(at, end)
			checkSplits(t, seed, fragments, splits)
			if len(ends) != min(len(splits), 2) || !proto.Equal(ends[0], splits[0]) || !proto.Equal(ends[len(ends)-1], splits[len(splits)-1]) {
				t.Fatalf("seed %d: got ends %v, want the first and the last of %v", seed, ends, splits)
			}
			at, batches = end, batches+1
		}
		if from := y.NextAllowedBatchStart(model.Position(rng.Int64N(int64(y.PositionCount())))); from < y.PositionCount() {
			checkSplits(t, seed, fragments, y.Splits(from, y.NextBatchEnd(from, y.PositionCount(), sizes, SizeRequest{Slots: 1})))
		}
		if one := rule.Rule == workpb.CutRule_CUT_RULE_ONE; one && batches != 1 {
			t.Errorf("seed %d: %d batches, want one", seed, batches)
		}
	}
}

func checkSplits(t *testing.T, seed uint64, fragments []*workpb.Fragment, splits []*workpb.Split) {
	t.Helper()
	for _, s := range splits {
		f := fragments[s.Fragment]
		whole := s.From == 0 && s.To == f.Extent
		for _, at := range []int64{s.From, s.To} {
			if at != 0 && at != f.Extent && (f.Whole || len(f.Cuts) > 0 && !slices.Contains(f.Cuts, at)) {
				t.Fatalf("seed %d: fragment %d is cut at %d, want one of %v (whole: %v)", seed, s.Fragment, at, f.Cuts, f.Whole)
			}
		}
		if len(splits) > 1 && !whole {
			t.Fatalf("seed %d: the batch %v has several splits, but only part of fragment %d", seed, splits, s.Fragment)
		}
	}
}
