package planner

import (
	"testing"

	"github.com/millrace/millrace/internal/engine/processors/function"
)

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
