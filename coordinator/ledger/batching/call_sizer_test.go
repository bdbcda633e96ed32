package batching

import (
	"testing"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestCallBatchSizer_GivesSlowInvocationItsOwnBatch(t *testing.T) {
	const slow = 50 * time.Millisecond
	for name, c := range map[string]struct {
		sparesInvocations bool
		invocation        time.Duration
		invocations       model.Position
		slots             int
		isAlone           bool
	}{
		"slow invocations":  {true, slow, 10_000, 8, true},
		"quick invocations": {true, time.Millisecond, 10_000, 8, false},
		"many slots":        {true, slow, 10_000, 100, false},
		"many invocations":  {true, slow, 2 * maxIsolatedCalls, 8, false},
		"output files":      {false, slow, 10_000, 8, false},
	} {
		p := &CallBatchSizer{Settings: &workpb.CallTraits{MayStop: true}, RunsSlowInvocationsAlone: c.sparesInvocations}
		p.RecordBatch(BatchTiming{PositionCount: 1, RecordCount: 1, RunTime: c.invocation})
		sizes := &Config{TargetDuration: time.Second, MaxBytes: 1 << 30, MaxRecords: 1 << 30, MaxFilesPerBatch: 10}
		request := SizeRequest{UnassignedPositions: c.invocations, Slots: c.slots, Cost: CostEstimate{PositionsPerSecond: 1 / c.invocation.Seconds()}}
		end := p.NextBatchEnd(NewRecordLayout(&workpb.CutPolicy{}, c.invocations, int64(c.invocations)), 0, c.invocations, sizes, request)
		if (end == 1) != c.isAlone {
			t.Errorf("%s: the batch has %d invocations", name, end)
		}
	}
}
