package batching

import (
	"slices"
	"testing"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestLayout_AdaptiveBatchBoundaries(t *testing.T) {
	file := func(rows int64, cuts ...int64) *workpb.Fragment {
		return &workpb.Fragment{Unit: workpb.Unit_UNIT_ROWS, Extent: rows, SizeBytes: columnarSizeFactor * rows, Cuts: cuts}
	}
	for _, c := range []struct {
		name       string
		files      []*workpb.Fragment
		leastBytes int64
		ends       []model.Position
	}{
		{"near row groups", []*workpb.Fragment{file(400, 90, 210, 320)}, 0, []model.Position{90, 210, 320, 400}},
		{"large row groups", []*workpb.Fragment{file(400, 280)}, 0, []model.Position{280, 400}},
		{"one row group", []*workpb.Fragment{file(400)}, 0, []model.Position{100, 200, 300, 400}},
		{"repeated work", []*workpb.Fragment{file(300), file(301), file(300), file(299)}, 1e6, []model.Position{601, 1200}},
		{"repeated work in two rounds", []*workpb.Fragment{file(1000)}, 900, []model.Position{250, 500, 750, 1000}},
	} {
		p := &workpb.Plan{Fragments: c.files, Stages: []*workpb.StagePlan{{Cut: &workpb.CutPolicy{LeastBytes: c.leastBytes}}}}
		y := NewScanLayout(p, p.Stages[0])
		var ends []model.Position
		for at := model.Position(0); at < y.PositionCount(); ends = append(ends, at) {
			at = y.NextBatchEnd(at, y.PositionCount(), &Config{InitialMaxBytes: 100, InitialMinBytes: 100, MaxBytes: 100, MaxFilesPerBatch: 10}, SizeRequest{UnassignedPositions: y.PositionCount() - at, Slots: 2})
		}
		if !slices.Equal(ends, c.ends) {
			t.Errorf("%s: batches end at %v, want %v", c.name, ends, c.ends)
		}
	}
}

// The measured speed asks for batches of 10 rows, and each row group has 100.
func TestLayout_SplitsRowGroupsOnlyWhenRequired(t *testing.T) {
	file := func(rows int64, cuts ...int64) *workpb.Fragment {
		return &workpb.Fragment{Unit: workpb.Unit_UNIT_ROWS, Extent: rows, SizeBytes: rows, Cuts: cuts}
	}
	threeGroups := []*workpb.Fragment{file(300, 100, 200)}
	for _, c := range []struct {
		name  string
		files []*workpb.Fragment
		ask   SizeRequest
		end   model.Position
	}{
		{"a group for each slot", threeGroups, SizeRequest{Slots: 3}, 100},
		{"files of one group", []*workpb.Fragment{file(100), file(100)}, SizeRequest{Slots: 2}, 100},
		{"a query that only looks costly", threeGroups, SizeRequest{Slots: 3, IsComputeHeavy: true}, 100},
		{"fewer groups than slots", threeGroups, SizeRequest{Slots: 4}, 10},
		{"one group, and empty files", []*workpb.Fragment{file(100), file(1), file(1)}, SizeRequest{Slots: 2}, 10},
		{"one group, and a tiny one", []*workpb.Fragment{file(105, 100)}, SizeRequest{Slots: 2}, 10},
		{"the user's code", threeGroups, SizeRequest{Slots: 3, IsComputeHeavy: true, RunsUserCode: true}, 10},
		{"a LIMIT, or a batch that ran out of memory", threeGroups, SizeRequest{Slots: 3, MaxPositions: 7}, 7},
	} {
		y := NewScanLayout(&workpb.Plan{Fragments: c.files}, &workpb.StagePlan{})
		c.ask.UnassignedPositions = y.PositionCount()
		c.ask.Cost.PositionsPerSecond = 10
		if end := y.NextBatchEnd(0, y.PositionCount(), &Config{TargetDuration: time.Second, MaxBytes: 1000}, c.ask); end != c.end {
			t.Errorf("%s: the batch ends at %d, want %d", c.name, end, c.end)
		}
		if start := y.NextAllowedBatchStart(50); start != 100 {
			t.Errorf("%s: after a failover, a batch starts at %d, want 100", c.name, start)
		}
	}
}
