//go:build cgo

package sql

import (
	"testing"

	"github.com/millrace/millrace/internal/engine/processor"
)

func TestInstance_ReservesMemoryForOutput(t *testing.T) {
	engine := NewEngine(Options{})
	defer engine.Close()
	// The last attempt reuses the second one's instance.
	for _, c := range []struct{ output, want int64 }{{0, 64 << 20}, {8 << 20, 56 << 20}, {0, 56 << 20}} {
		a := &processor.Attempt{Threads: 1, MemoryBytes: 64 << 20, OutputMemoryBytes: c.output}
		err := engine.withInstance(t.Context(), instanceRequirements{}, a, func(i *instance) error {
			if i.options.MemoryBytes != c.want {
				t.Errorf("beside an output of %d bytes, DuckDB gets %d, want %d", c.output, i.options.MemoryBytes, c.want)
			}
			return nil
		})
		if err != nil {
			t.Fatal(err)
		}
	}
}
