package cut

import (
	"slices"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestLateCuts(t *testing.T) {
	file := func(rows int64, cuts ...int64) *workpb.Fragment {
		return &workpb.Fragment{Unit: workpb.Unit_UNIT_ROWS, Extent: rows, SizeBytes: columnar * rows, Cuts: cuts}
	}
	for _, c := range []struct {
		name       string
		files      []*workpb.Fragment
		leastBytes int64
		ends       []plan.Position
	}{
		{"near row groups", []*workpb.Fragment{file(400, 90, 210, 320)}, 0, []plan.Position{90, 210, 320, 400}},
		{"large row groups", []*workpb.Fragment{file(400, 280)}, 0, []plan.Position{100, 200, 280, 400}},
		{"repeated work", []*workpb.Fragment{file(300), file(301), file(300), file(299)}, 1e6, []plan.Position{601, 1200}},
		{"repeated work in two rounds", []*workpb.Fragment{file(1000)}, 900, []plan.Position{250, 500, 750, 1000}},
	} {
		p := &workpb.Plan{Fragments: c.files, Stages: []*workpb.StagePlan{{Cut: &workpb.Cut{LeastBytes: c.leastBytes}}}}
		y := New(p, p.Stages[0])
		var ends []plan.Position
		for at := plan.Position(0); at < y.Total(); ends = append(ends, at) {
			at = y.End(at, y.Total(), &Sizes{First: 100, Min: 100, Max: 100, MaxFiles: 10}, Ask{Left: y.Total() - at, Slots: 2})
		}
		if !slices.Equal(ends, c.ends) {
			t.Errorf("%s: batches end at %v, want %v", c.name, ends, c.ends)
		}
	}
}
