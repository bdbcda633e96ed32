package batching

import (
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestSkipEqualBatches_AgreesWithFixedBatchEnd(t *testing.T) {
	fragment := func(records int64, cuts ...int64) *workpb.Fragment {
		return &workpb.Fragment{Unit: workpb.Unit_UNIT_RECORDS, Extent: records, Cuts: cuts}
	}
	plan := &workpb.Plan{
		Fragments: []*workpb.Fragment{fragment(10), fragment(2), fragment(9, 4), fragment(9)},
		Stages:    []*workpb.StagePlan{{Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 3}}},
	}
	layout := NewScanLayout(plan, plan.Stages[0])
	if skipped, next := layout.SkipEqualBatches(0, layout.PositionCount()); skipped != 3 || next != 9 {
		t.Errorf("skipped %d batches up to position %d, want 3 up to position 9", skipped, next)
	}

	for from := model.Position(0); from < layout.PositionCount(); from++ {
		for to := from + 1; to <= layout.PositionCount(); to++ {
			skipped, next := layout.SkipEqualBatches(from, to)
			want := from
			for range skipped {
				want = layout.FixedBatchEnd(want)
			}
			if next != want || next >= to {
				t.Errorf("in [%d,%d), skipping %d batches leads to %d, want %d", from, to, skipped, next, want)
			}
		}
	}
}
