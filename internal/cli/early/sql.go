//go:build cgo

package early

import (
	"os"
	"slices"

	"github.com/millrace/millrace/internal/engine/duckdb/startup"
)

func init() {
	// Guess from the raw arguments whether a query will run. A wrong guess is harmless: DuckDB is
	// opened but not used.
	if slices.Contains(os.Args, "run") && slices.Contains(os.Args, "--sql") {
		startup.OpenAhead()
		DelayCollection() // garbage collection would compete for CPU with the goroutine that opens DuckDB
	}
}
