//go:build cgo

package sqlsplit

import (
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// runWithoutBroadcasts runs a query on slots whose memory is too small to hold any table whole, and returns the
// query's stages.
func (f *fakeCluster) runWithoutBroadcasts(query string, d *SplitPlan, want *queryResult) []*Stage {
	f.t.Helper()
	stages, _ := f.distribute(d, ClusterConfig{Partitions: 2, SlotMemoryBytes: 1})
	if len(stages) > 0 {
		if diff := diffResults(want, f.runStages(stages, 2), endsWithOrderBy(query)); diff != "" {
			f.t.Errorf("%s\nwithout broadcasts: %s\n%s", query, diff, formatStages(stages))
		}
	}
	return stages
}

func TestSubjoins_AvoidBroadcastWithSeveralKeys(t *testing.T) {
	longtest.Skip(t)
	f := openFakeCluster(t)
	const chain = "input a JOIN b ON a.k = b.k JOIN c ON b.id = c.id"
	for _, query := range []string{
		"SELECT h, sum(v) FROM " + chain + " WHERE w > 3 GROUP BY h HAVING max(a.id) > 3 ORDER BY h",
		"SELECT * EXCLUDE (a.k) REPLACE (v + 1 AS v) RENAME (w AS x), b.*, a.v + 1, {'f': b.g} FROM " + chain,
		"SELECT COLUMNS('^[vw]$'), list_transform([1], lambda w: w + a.v) FROM " + chain,
		"SELECT a.id, u FROM " + chain + ", unnest([a.v, c.id]) t(u)",
		"FROM input JOIN b USING (k, g) NATURAL JOIN (SELECT id AS w, h FROM c)",
		"WITH j AS MATERIALIZED (FROM input JOIN b USING (k)) SELECT v, h FROM j JOIN c ON w = c.id WHERE v > 9",
		"SELECT x, count(*) FROM (SELECT v + w AS x, * FROM " + chain + ") WHERE v > 9 GROUP BY x",
		"SELECT v, w, h FROM input a LEFT JOIN b ON a.k = b.k AND w > 9 LEFT JOIN c ON c.id = coalesce(w, 1) WHERE h IS DISTINCT FROM 2",
		"SELECT v, w, h FROM input a JOIN b USING (k) RIGHT JOIN c ON c.id = w WHERE v IS NULL OR v > 20",
		"SELECT id, v, w, h FROM input FULL JOIN b USING (id) FULL JOIN c USING (id)",
		"SELECT v, w, h FROM input a JOIN b USING (k) LEFT JOIN c ON c.id = v AND v > 9",
		"SELECT v, w FROM input a FULL JOIN b ON b.k = a.k AND v > 9 AND a.g = a.k",
		"SELECT v FROM input SEMI JOIN b USING (k) ANTI JOIN c USING (id)",
		"SELECT v, w, h FROM input a ASOF JOIN b USING (s, id) JOIN c ON c.id = w",
		"SELECT v, w FROM input a JOIN b ON upper(a.s) = upper(b.s)",
		"SELECT v, coalesce(w, 0) FROM input a LEFT JOIN b ON v + 1 = coalesce(w, 0)",
		// In the next query, computing the join key fails for the rows that the first condition drops.
		"SELECT v, w FROM input a LEFT JOIN b ON b.s = 'v3' AND v = replace(b.s, 'v3', '3')::INTEGER",
		"SELECT v FROM input a ANTI JOIN b ON w > 9 AND v = w + 1",
		"SELECT v FROM input a SEMI JOIN b ON w > 9 AND v = w + 1",
		"FROM (SELECT v + 1 AS x FROM input) JOIN (SELECT w * 2 AS x FROM b) USING (x)",
		"SELECT v, w FROM input a JOIN b ON a.k = b.k AND v > 30 OR b.k = a.k AND w < 9",
		"SELECT id FROM input WHERE v + 1 IN (SELECT w * 2 FROM b)",
		"SELECT id FROM input a WHERE NOT EXISTS (FROM b WHERE w * 2 = v + 1)",
		"SELECT id FROM input a WHERE EXISTS (FROM b WHERE k = a.k) AND NOT EXISTS (FROM c WHERE id = v)",
		"SELECT id FROM input a WHERE EXISTS (FROM b WHERE k = a.k) OR EXISTS (FROM c WHERE id = v)",
		"SELECT (SELECT count(*) FROM b WHERE k = a.k), (SELECT max(h) FROM c WHERE id = v) FROM input a",
		"SELECT id FROM input a WHERE v > (SELECT min(w) FROM b JOIN c USING (id) WHERE b.k = a.k)",
		"SELECT v, rank() OVER (PARTITION BY w ORDER BY v) FROM input JOIN b USING (k)",
		"SELECT w % 3 AS x, median(v), list(v ORDER BY v) FROM input JOIN b USING (k) GROUP BY x",
		"SELECT id, count(*) OVER (PARTITION BY v % 4) FROM input",
		"SELECT v % 4, list(id) FROM input GROUP BY ALL",
	} {
		want, err := f.runQuery(t.Context(), query)
		if err != nil {
			t.Fatalf("%s: %v", query, err)
		}
		stages := f.runWithoutBroadcasts(query, f.split(query), want)
		if len(stages) == 0 || slices.ContainsFunc(stages, func(s *Stage) bool { return s.IsOneBatch || s.BroadcastBytes > 0 }) {
			t.Errorf("%s reads a table whole:\n%s", query, formatStages(stages))
		}
	}
}

func TestSubjoins_JoinSmallestResultFirst(t *testing.T) {
	longtest.Skip(t)
	f := openFakeCluster(t)
	f.useTables(map[string]int64{"input": 300e9, "b": 200e9, "c": 100e9}, "input", "b", "c")
	const (
		chain      = "SELECT v, h FROM input a, b, c WHERE a.k = b.k AND b.id = c.id"
		smallFirst = "split c; split b; hash(id) + hash(id); split input; hash(k) + hash(k)"
		largeFirst = "split b; split input; hash(k) + hash(k); split c; hash(id) + hash(id)"
	)
	for query, want := range map[string]string{
		chain:                              smallFirst,
		chain + " AND v = 1":               largeFirst,
		"FROM (" + chain + ") WHERE v = 1": largeFirst,
		// The two smaller tables share a key that may have few values, so they must not be joined first.
		"SELECT v FROM input a, b, c WHERE b.g = c.g AND a.k = b.k AND a.id = c.id": "split b; split input; hash(k) + hash(k); split c; hash(g, id) + hash(g, id)",
	} {
		stages, _ := f.distribute(f.split(query), ClusterConfig{Partitions: 4, LargeTableBytes: 1 << 20})
		if got := summarizeStages(stages); got != want {
			t.Errorf("%s:\n got %s\nwant %s\n%s", query, got, want, formatStages(stages))
		} else if scan := stages[1]; want == largeFirst && (!strings.Contains(scan.Query, "v = 1") || len(scan.ResultColumns) != 3) {
			t.Errorf("%s exchanges more than it needs: %s", query, scan.Query)
		}
	}
}

func TestBoundPlan_ComparesReorderedJoins(t *testing.T) {
	f := openFakeCluster(t)
	d := &splitter{querier: f.db, relationsByName: map[string]*Relation{"b": f.tables[1], "c": f.tables[2]}}
	const left = "SELECT coalesce(h, 0) FROM b LEFT JOIN c ON b.k = c.k WHERE w > 1 AND h IS NULL"
	for other, want := range map[string]bool{
		"SELECT coalesce(h, 0) FROM (FROM b WHERE 1 < w) LEFT JOIN c USING (k) WHERE h IS NULL":                true,
		"SELECT coalesce(h, 0) FROM (FROM b WHERE 1 > w) LEFT JOIN c USING (k) WHERE h IS NULL":                false,
		"SELECT coalesce(h, 0) FROM b LEFT JOIN (FROM c WHERE h IS NULL) USING (k) WHERE w > 1":                false,
		"SELECT coalesce(h, 0) FROM b LEFT JOIN c ON b.k = c.k AND w > 1 WHERE h IS NULL":                      false,
		"SELECT coalesce(h, 0) FROM b JOIN c USING (k) WHERE w > 1 AND h IS NULL":                              false,
		"SELECT x FROM b LEFT JOIN (SELECT *, coalesce(h, 0) AS x FROM c) USING (k) WHERE w > 1 AND h IS NULL": false,
	} {
		queries, err := parseStatements(t.Context(), f.db, left+"; "+other)
		if err != nil {
			t.Fatal(err)
		}
		a, err := d.boundPlan(t.Context(), queries[0].(node))
		b, failed := d.boundPlan(t.Context(), queries[1].(node))
		if err != nil || failed != nil || a.EqualIgnoringJoinOrder(b, []int{0, 1}) != want {
			t.Errorf("%s: want %t (%v, %v)", other, want, err, failed)
		}
	}
}
