//go:build cgo

package faststart

import (
	"os"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb/startup"
)

// init starts to open DuckDB before the flags are parsed, so that this overlaps with the initialization of other
// packages.
func init() {
	if mayRunQuery(os.Args[1:]) {
		startup.OpenInBackground()
		DelayFirstGC() // a collection would take CPU time from the goroutine that opens DuckDB
	} else if len(os.Args) > 1 && (os.Args[1] == "run" || os.Args[1] == "submit") {
		DelayFirstGC()
	}
}

// mayRunQuery guesses from the raw arguments whether a query will run in this process. A wrong guess is
// harmless: DuckDB is opened but not used, or it is opened later.
func mayRunQuery(args []string) bool {
	isQuery := func(arg string) bool { return strings.ContainsAny(arg, " \n") || strings.HasSuffix(arg, ".sql") }
	isOtherStep := func(arg string) bool {
		name, _, _ := strings.Cut(arg, "=")
		return slices.Contains([]string{"--command", "--python", "--function", "--mapper", "--reducer"}, name)
	}

	if slices.Contains(args, "run") {
		return slices.ContainsFunc(args, isQuery) && !slices.ContainsFunc(args, isOtherStep)
	}
	return slices.Contains(args, "describe")
}
