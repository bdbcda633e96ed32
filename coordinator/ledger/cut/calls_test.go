package cut

import (
	"testing"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestSlowRunsGetTheirOwnBatches(t *testing.T) {
	const slow = 50 * time.Millisecond
	for name, c := range map[string]struct {
		sparesRuns bool
		run        time.Duration
		runs       plan.Position
		slots      int
		isAlone    bool
	}{
		"slow runs":    {true, slow, 10_000, 8, true},
		"quick runs":   {true, time.Millisecond, 10_000, 8, false},
		"many slots":   {true, slow, 10_000, 100, false},
		"many runs":    {true, slow, 2 * maxOwnRuns, 8, false},
		"output files": {false, slow, 10_000, 8, false},
	} {
		p := &CallPace{Calls: &workpb.Calls{MayStop: true}, SparesRuns: c.sparesRuns}
		p.Learn(Timing{Positions: 1, Records: 1, Calling: c.run})
		sizes := &Sizes{Target: time.Second, Max: 1 << 30, MaxRecords: 1 << 30, MaxFiles: 10}
		end := p.End(OfRecords(&workpb.Cut{}, c.runs, int64(c.runs)), 0, c.runs, sizes, Ask{Left: c.runs, Slots: c.slots})
		if (end == 1) != c.isAlone {
			t.Errorf("%s: the batch has %d runs", name, end)
		}
	}
}
