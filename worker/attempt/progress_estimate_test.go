package attempt

import (
	"testing"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestProgress_IsEstimatedForSingleBatchQuery(t *testing.T) {
	query := &workpb.Step{Processor: &workpb.Step_Sql{Sql: &workpb.SqlStep{}}}
	b := &batchRun{job: newJobContext(query), progress: &ProgressTracker{}, stepAttempt: processor.Attempt{IsOnlyBatch: true}}
	b.addProgressEstimator(t.Context(), processor.Input{Parts: []processor.Part{{EstimatedBytes: 1000, ToRow: -1}}})
	for i, c := range []struct {
		then func()
		want float32
	}{
		{func() {}, 0},
		{func() { b.progress.addInputRead(50, 500) }, 0.25},
		{func() { b.stepAttempt.SetProgressSource(func() float64 { return 0.75 }) }, 0.375},
		{func() { b.stepAttempt.SetProgressSource(nil) }, 0.375},
		{func() { b.progress.addInputRead(50, 500) }, 0.5},
		{func() { b.outputCounter.recordCount.Add(50) }, 0.75},
		{func() { b.outputCounter.recordCount.Add(500) }, 0.99},
	} {
		c.then()
		if got := b.progress.Snapshot(nil).GetFractionDone(); got != c.want {
			t.Errorf("after change %d the share is %v, want %v", i, got, c.want)
		}
	}
}
