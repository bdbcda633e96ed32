// Command baseline contains the plain Go and plain DuckDB programs that the benchmarks compare with
// Millrace. Each runs in one process.
package main

import (
	"fmt"
	"os"
)

func main() {
	if len(os.Args) != 3 {
		fmt.Fprintln(os.Stderr, "usage: baseline duckdb QUERY | queries FILE | words GLOB | sha GLOB | visits FILE | stream ADDRESS | live 'BROKER IN OUT WINDOW ONCE'")
		os.Exit(2)
	}
	run := map[string]func(string) error{
		"duckdb": runDuckDBScript, "queries": runQueryPerLine, "words": countWords,
		"sha": hashLines, "visits": doubleScores, "stream": runFakeWorker, "live": runKafkaPipeline,
	}[os.Args[1]]
	if run == nil {
		fmt.Fprintf(os.Stderr, "baseline: unknown command %q\n", os.Args[1])
		os.Exit(2)
	}
	if err := run(os.Args[2]); err != nil {
		fmt.Fprintln(os.Stderr, "baseline:", err)
		os.Exit(1)
	}
}
