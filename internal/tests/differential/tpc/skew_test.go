package tpc

import (
	"fmt"
	"path/filepath"
	"slices"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// No batch gets more than twice the median number of rows, even if half of a join's keys are NULL or equal, or if
// sort keys have a common prefix.
func TestShuffle_SkewedKeysGiveEvenBatches(t *testing.T) {
	longtest.Skip(t)
	const batches = 8
	r := &suiteRun{db: openDuckDB(t), client: startCluster(t, 2, nil), filePatternsByTable: map[string]string{}}

	for _, table := range []string{"visits", "users"} {
		r.filePatternsByTable[table] = filepath.Join(t.TempDir(), table+".csv")
		for _, statement := range []string{
			"CREATE TABLE " + table + " AS SELECT i AS id, if(i % 2, i, NULL) AS sparse, if(i % 2, i, 7) AS hot FROM range(4000) t(i)",
			fmt.Sprintf("COPY %s TO '%s'", table, r.filePatternsByTable[table]),
		} {
			if _, err := r.db.Rows(t.Context(), statement); err != nil {
				t.Fatal(err)
			}
		}
	}

	for _, query := range []string{
		"SELECT v.id, u.id AS u FROM visits v JOIN users u ON v.hot = u.id",
		"SELECT v.id, u.id AS u FROM visits v JOIN users u ON v.id = u.hot",
		"SELECT v.id, u.id AS u FROM visits v JOIN users u USING (sparse)",
		"SELECT v.id, u.id AS u FROM visits v LEFT JOIN users u ON v.hot = u.id",
		"SELECT v.id, u.id AS u FROM visits v LEFT JOIN users u USING (sparse)",
		"SELECT repeat('u', 200) || id AS url FROM visits ORDER BY url",
	} {
		want, err := computeExpectedResult(t.Context(), r.db, query)
		if err != nil {
			t.Fatal(err)
		}
		got, err := r.runQuery(t.Context(), r.client, query, batches)
		if err == nil {
			err = want.checkRows(got.rows)
		}
		if err != nil {
			t.Fatalf("%s: %v", query, err)
		}

		slices.Sort(got.batchRowCounts)
		t.Log(got.batchRowCounts)
		// The count also shows that the last stage reads an exchange, because a scan would have one more batch.
		if len(got.batchRowCounts) != batches || got.batchRowCounts[batches-1] > 2*got.batchRowCounts[batches/2-1] {
			t.Errorf("%s: the batches have %v rows", query, got.batchRowCounts)
		}
	}
}
