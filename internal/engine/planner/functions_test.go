package planner

import (
	"context"
	"testing"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processors/function"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func newTestFunctionRegistry(t *testing.T) *function.Registry {
	t.Helper()
	type row struct {
		Name string `json:"name"`
		Size int64  `json:"size"`
	}
	r, err := function.NewRegistry(
		function.Keyed("words", func(context.Context, string, func(string, int64)) error { return nil }, func(a, b int64) int64 { return a + b }),
		function.Map("upper", func(context.Context, string, func(string)) error { return nil }),
		function.Map("rows", func(context.Context, string, func(row)) error { return nil }),
	)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func TestShuffle_UsedForKeyedFunctionOnLargeInput(t *testing.T) {
	for _, c := range []struct {
		job       string
		slots     int
		exchanges bool
	}{
		{"source: {range: {to: 100000000}}", 8, true},
		{"source: {range: {to: 100000000}}", 0, false},
		{"source: {range: {to: 100}}", 8, false},
		{"source: {range: {to: 100}}\nbatch: {partitions: 2}", 0, true},
	} {
		spec, err := jobspec.ParseJob([]byte(c.job+"\nstages: [{function: words}]"), "job.yaml")
		if err != nil {
			t.Fatal(err)
		}
		plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec}, Deps{ClusterSlots: c.slots, GoFunctions: newTestFunctionRegistry(t)})
		if err != nil {
			t.Fatal(err)
		}
		if got := lastOf(plan.GetStages()).GetInput(); (got == workpb.StageInput_STAGE_INPUT_PARTITIONS) != c.exchanges {
			t.Errorf("%+v: the last stage has the input %v", c, got)
		}
	}
}
