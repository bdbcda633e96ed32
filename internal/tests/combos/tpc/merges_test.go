package tpc

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/internal/tests/combos/procs"
	"github.com/millrace/millrace/internal/tests/harness"
)

func TestMain(m *testing.M) {
	if harness.IsProgram() {
		cli.Main()
	}
	os.Exit(m.Run())
}

// TestKilledMerges runs TPC-H queries on a cluster of separate processes, until several workers have been killed
// during merges.
func TestKilledMerges(t *testing.T) {
	if !*all {
		t.Skip("SKIPPED: it runs in make tpc")
	}
	const partitions, kills = 12, 4
	r := &trial{suite: suites[0], db: openDuckDB(t)}
	queries := r.generate(t, r.db)
	r.patterns = r.export(t, r.db)
	fleet := procs.Start(t, 2, filepath.Dir(filepath.Dir(r.patterns["lineitem"])))
	for i := 0; i < len(queries) && fleet.MergersKilled < kills; i++ {
		query := strings.TrimRight(queries[i], "; \n")
		want, err := ask(t.Context(), r.db, query)
		if err != nil {
			t.Fatal(err)
		}
		got, err := r.run(t.Context(), fleet.Client, query, partitions, fleet.StrikeMerger)
		if err == nil {
			err = want.check(got.rows)
		}
		if err != nil {
			t.Errorf("query %d: %v", i+1, err)
		}
	}
	if t.Logf("%d workers were killed during merges", fleet.MergersKilled); fleet.MergersKilled == 0 {
		t.Error("want at least one")
	}
}
