//go:build cgo

package sqlsplit

import (
	"fmt"
	"slices"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// largeQueries are queries that need several exchanges.
var largeQueries = []string{
	"SELECT *, sum(v) OVER (PARTITION BY k), rank() OVER (PARTITION BY s ORDER BY v) FROM input WHERE id > 3",
	"SELECT id, v + 1 AS u, lag(u) OVER w - count(*) OVER (PARTITION BY g) AS k FROM input WINDOW w AS (PARTITION BY s ORDER BY id) " +
		"QUALIFY row_number() OVER (PARTITION BY input.k ORDER BY id) < 4 ORDER BY k, -id",
	"SELECT *, count(*) OVER (PARTITION BY a.k) AS n, max(w) OVER (PARTITION BY b.s) FROM input a JOIN b ON a.k = b.k QUALIFY n > 8",
	"SELECT k, g, rank() OVER (PARTITION BY k ORDER BY sum(v)), max(median(v)) OVER (PARTITION BY g) FROM input GROUP BY k, g",
	"SELECT max(x) FROM (SELECT count(*) OVER (PARTITION BY k) * count(*) OVER (PARTITION BY s) AS x FROM input)",
	"SELECT * REPLACE (sum(v) OVER (PARTITION BY k) AS v, sum(v) OVER (PARTITION BY s) AS g) FROM input",
	"SELECT count(DISTINCT k), count(DISTINCT s), sum(DISTINCT v), count(DISTINCT k) FILTER (g = 1), count(*), avg(v) FILTER (g = 2) FROM input",
	"SELECT count(DISTINCT k), sum(DISTINCT v), approx_count_distinct(s) FROM input WHERE id < 0",
	"SELECT count(DISTINCT v) FILTER (g = 1) FROM input",
	"SELECT count(DISTINCT v), approx_count_distinct(v), stddev(v) FROM input",
	"SELECT g % 2, count(DISTINCT g), count(DISTINCT s) FILTER (v > 40), min(v) FROM input GROUP BY 1 HAVING count(DISTINCT k) > 1",
	"SELECT count(DISTINCT v), count(DISTINCT w) FROM input LEFT JOIN b USING (k) WHERE v > 9",
	"SELECT approx_count_distinct(s) FROM input",
	"SELECT k, s, grouping(s, k), avg(v) FROM input GROUP BY CUBE (k, s)",
	"SELECT g, count(DISTINCT k), count(DISTINCT s), count(*) FROM input GROUP BY GROUPING SETS (g, g, ())",
	"SELECT k, count(*) FROM input WHERE id < 0 GROUP BY ROLLUP (k)",
	"SELECT x, w FROM b JOIN (SELECT id, count(*) OVER (PARTITION BY k % 3) + sum(v) OVER (PARTITION BY s) AS x FROM input) USING (id)",
	"SELECT count(DISTINCT v), count(DISTINCT w) FROM input a JOIN b USING (k) WHERE a.id NOT IN (SELECT w FROM b)",
	"SELECT s FROM input ORDER BY v DESC NULLS FIRST, id LIMIT 100000000 OFFSET 23",
	"SELECT DISTINCT k, g FROM input ORDER BY ALL OFFSET 7",
	"SELECT id FROM input WHERE k NOT IN (SELECT k FROM b WHERE k > 1) AND v > 3",
}

// TestDistribute_NeverBroadcastsLargeTables checks that no batch reads a large table whole, and that the results equal
// DuckDB's.
func TestDistribute_NeverBroadcastsLargeTables(t *testing.T) {
	longtest.Skip(t)
	f := openFakeCluster(t)
	f.useTables(map[string]int64{"input": 3e11, "b": 2e11}, "input", "b")
	for _, query := range largeQueries {
		stages, reason := f.distribute(f.split(query), ClusterConfig{Partitions: 3, LargeTableBytes: 1 << 20})
		if len(stages) == 0 {
			t.Fatalf("%s: %s", query, reason)
		}
		want, err := f.runQuery(t.Context(), query)
		if err != nil {
			t.Fatal(err)
		}
		if diff := diffResults(want, f.runStages(stages, 3), endsWithOrderBy(query)); diff != "" {
			t.Errorf("%s: %s", query, diff)
		}
		t.Log(query, "\n", summarizeStages(stages))
		for _, stage := range stages {
			for _, r := range append([]TableRead{stage.Input}, stage.OtherInputs...) {
				// A table may be read whole if it is tiny, with at most one row from each of the three batches.
				if r.Mode == readModeAll && !f.hasAtMostRows(3, r, stages) {
					t.Errorf("%s reads %s whole: %s", query, r.Name, summarizeStages(stages))
				}
			}
		}
	}
}

// hasAtMostRows reports whether a table is the output of a stage that has run, and has at most n rows.
func (f *fakeCluster) hasAtMostRows(n int, r TableRead, stages []*Stage) bool {
	if len(r.ProducerStages) != 1 {
		return false
	}
	got, err := f.runQuery(f.t.Context(), fmt.Sprint("FROM output", slices.Index(stages, r.ProducerStages[0])))
	return err == nil && len(got.rows) <= n
}

// TestDistribute_LargeDataPlansHandleCornerCases checks corner cases of the plans for large data, by forcing these
// plans on small tables.
func TestDistribute_LargeDataPlansHandleCornerCases(t *testing.T) {
	longtest.Skip(t)
	f := openFakeCluster(t)
	for _, query := range []string{
		"SELECT g FROM input ORDER BY g LIMIT 25 OFFSET 10",
		"SELECT id FROM input ORDER BY s, id LIMIT 0",
		"SELECT id FROM input ORDER BY s, id LIMIT 5 OFFSET 59",
		"SELECT id FROM input WHERE k NOT IN (SELECT k FROM e)",
		"SELECT count(DISTINCT k), count(DISTINCT s) FROM input WHERE COLUMNS(*)::VARCHAR <> '1'",
		"SELECT g, count(DISTINCT k) FILTER (v > 9) FROM input GROUP BY ROLLUP (g)",
		"SELECT list_transform([1], lambda k: k + v), sum(v) OVER (PARTITION BY k), sum(v) OVER (PARTITION BY g) FROM input",
	} {
		f.checkEveryStrategy(query, 3, 2)
	}
}

// TestDistribute_RewritesEvaluateNoExtraRows checks that a rewritten query evaluates its expressions only on the rows
// that DuckDB would. The expressions fail, or give different results, if they see any other row.
func TestDistribute_RewritesEvaluateNoExtraRows(t *testing.T) {
	longtest.Skip(t)
	f := openFakeCluster(t)
	const failing, rank = "if(id = 0, 'x', '1')::INTEGER", "rank() OVER (PARTITION BY s ORDER BY id)"
	for _, query := range []string{
		"SELECT * REPLACE (" + failing + " AS v), sum(id) OVER (PARTITION BY k) FROM input QUALIFY " + rank + " > 1",
		"FROM (SELECT " + failing + ", sum(id) OVER (PARTITION BY k), " + rank + " AS r FROM input) WHERE r > 1",
		"SELECT (SELECT w FROM b WHERE k = a.k), (SELECT h FROM c WHERE id = v) FROM input a WHERE id + 100 IN (SELECT id FROM c)",
		"SELECT id AS z FROM input JOIN (SELECT w FROM b) ON " + failing + " = w WHERE z > 0",
		"SELECT sum(DISTINCT id) + sum(DISTINCT -id) FROM input WHERE random() < 0.5",
		"SELECT count(DISTINCT [k, g]::INTEGER[2]), count(DISTINCT s) FROM input",
		"SELECT count(DISTINCT [k, g]::INTEGER[2]) FILTER (v > 9) FROM input",
	} {
		want, err := f.runQuery(t.Context(), query)
		if err != nil {
			t.Fatalf("%s: %v", query, err)
		}
		f.runWithoutBroadcasts(query, f.split(query), want)
	}
}

func TestDistribute_WindowOverRollupUsesPartials(t *testing.T) {
	f := openFakeCluster(t)
	d := f.split("SELECT k, rank() OVER (PARTITION BY g ORDER BY sum(v)) FROM input GROUP BY ROLLUP (k, g)")
	if stages, reason := f.distribute(d, ClusterConfig{Partitions: 2}); len(stages) == 0 || stages[0].IsOneBatch {
		t.Errorf("one batch reads the input: %s%s", reason, formatStages(stages))
	}
}

// If this test fails after an upgrade, DuckDB has changed approx_count_distinct, and addHyperLogLog must be changed to
// match.
func TestSplit_ApproxCountDistinctMatchesDuckDB(t *testing.T) {
	longtest.Skip(t)
	f := &fakeCluster{testDB: openTestDB(t)}
	f.exec("CREATE TABLE input AS SELECT nullif(i, 1) AS i, (8 * ln(i + 1))::INTEGER AS g FROM range(30000) t(i)")
	f.useTables(map[string]int64{"input": 1e6}, "input")
	const query = "SELECT g, approx_count_distinct(i), approx_count_distinct('v' || i) FILTER (i % 3 = 0), approx_count_distinct([i / 7]) FROM input GROUP BY ROLLUP (g)"
	if d := f.split(query); d.Kind != PartialMerge {
		t.Fatal(d.Reason)
	}
	f.checkEveryStrategy(query, 2)
}
