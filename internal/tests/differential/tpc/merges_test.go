package tpc

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/internal/tests/differential/procs"
	"github.com/millrace/millrace/internal/tests/harness"
)

func TestMain(m *testing.M) {
	if harness.IsRunningAsMillrace() {
		cli.Main()
	}
	os.Exit(m.Run())
}

// TestKilledMerges_TPCHMatchesDuckDB runs TPC-H queries on a cluster of separate processes, until several workers have
// been killed during merges.
func TestKilledMerges_TPCHMatchesDuckDB(t *testing.T) {
	if !*runAllSuites {
		t.Skip("SKIPPED: it runs in make tpc")
	}
	const partitions, kills = 12, 4
	r := &suiteRun{querySuite: querySuites[0], db: openDuckDB(t)}
	queries := r.generateTablesAndQueries(t, r.db)
	r.filePatternsByTable = r.exportTables(t, r.db)
	fleet := procs.Start(t, 2, filepath.Dir(filepath.Dir(r.filePatternsByTable["lineitem"])))

	for i := 0; i < len(queries) && fleet.MergeKillCount < kills; i++ {
		query := strings.TrimRight(queries[i], "; \n")
		want, err := computeExpectedResult(t.Context(), r.db, query)
		if err != nil {
			t.Fatal(err)
		}
		got, err := r.runQuery(t.Context(), fleet.Client, query, partitions, fleet.KillWorkerDuringMerge)
		if err == nil {
			err = want.checkRows(got.rows)
		}
		if err != nil {
			t.Errorf("query %d: %v", i+1, err)
		}
	}

	if t.Logf("%d workers were killed during merges", fleet.MergeKillCount); fleet.MergeKillCount == 0 {
		t.Error("want at least one")
	}
}
