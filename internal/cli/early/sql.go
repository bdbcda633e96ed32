//go:build cgo

package early

import (
	"os"
	"slices"

	"github.com/millrace/millrace/internal/engine/duckdb/startup"
)

func init() {
	if slices.Contains(os.Args, "run") && slices.Contains(os.Args, "--sql") { // a wrong guess only wastes a database
		startup.OpenAhead()
		DelayCollection() // a collection would take the core that opens the database
	}
}
