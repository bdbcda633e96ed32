package planner

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor/function"
)

// One batch is none that was cut.
func TestOneBatchIsNotCut(t *testing.T) {
	for size, want := range map[int64]string{1: "not cut", 2: "cut into 2 batches"} {
		if got := cutWords(&pb.Cut{Rule: pb.CutRule_CUT_RULE_BATCHES, Size: size}); got != want {
			t.Errorf("%d: %q, want %q", size, got, want)
		}
	}
}

func functions(t *testing.T) *function.Registry {
	t.Helper()
	type row struct {
		Name string `json:"name"`
		Size int64  `json:"size"`
	}
	r, err := function.NewRegistry(
		function.Keyed("words", func(string, func(string, int64)) error { return nil }, func(a, b int64) int64 { return a + b }),
		function.Map("upper", func(string, func(string)) error { return nil }),
		function.Map("rows", func(string, func(row)) error { return nil }),
	)
	if err != nil {
		t.Fatal(err)
	}
	return r
}
