//go:build cgo && amd64

package native

import (
	"errors"
	"math"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// The memory ceiling works by wrapping DuckDB's allocator functions at link time. So this test also fails if a new
// DuckDB version renames these functions.
func TestProcessMemoryLimit_CoversComputedValues(t *testing.T) {
	duckdb.SetProcessMemoryLimit(minProcessMemoryBytes)
	defer duckdb.SetProcessMemoryLimit(math.MaxInt64)
	db := openLocked(t, duckdb.Options{Settings: duckdb.Settings{MemoryBytes: 100 << 20}})
	for _, query := range []string{
		"SELECT strlen(repeat('x', 600000000) || range) FROM range(1)",
		"SELECT max(strlen(repeat(repeat('x', 1000), 400 + range))) FROM range(2000)",
		"SELECT strlen(printf('%700000000d', range)) FROM range(1)",
		"SELECT len(range(100000000 + range)) FROM range(1)",
	} {
		_, err := db.Rows(t.Context(), query)
		if e, ok := errors.AsType[*duckdb.Error](err); !ok || e.Kind != duckdb.KindMemory {
			t.Errorf("%s: %v", query, err)
		}
	}
	for range 8 { // repeat the query, to check that freed memory stops counting against the limit
		if _, err := db.Rows(t.Context(), "SELECT strlen(repeat(repeat('x', 1000), 100000 + range)) FROM range(1)"); err != nil {
			t.Fatal(err)
		}
	}
}
