//go:build cgo

package sqlsplit

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func (td *testDB) planIncremental(query string) (*SplitPlan, *IncrementalPlan) {
	td.t.Helper()
	table := td.input()
	table.IsIncremental = true
	d, err := Split(td.t.Context(), td.db, query, table)
	if err != nil {
		td.t.Fatalf("%s: %v", query, err)
	} else if d.Kind == PerBatch {
		return d, nil
	}
	c, reason, err := d.PlanIncremental(td.t.Context(), td.db)
	if err != nil || (c == nil) == (reason == "") {
		td.t.Fatalf("%s: %q, %v", query, reason, err)
	}
	return d, c
}

// checkIncrementalRuns runs a query as an incremental job would, in three runs with two batches each. It compares the
// output with DuckDB's result over all input.
func (td *testDB) checkIncrementalRuns(query string, d *SplitPlan, c *IncrementalPlan) {
	td.t.Helper()
	defer td.dropSavedTables()
	ctx := td.t.Context()
	must := func(err error) {
		if err != nil {
			td.t.Fatalf("%s: %v", query, err)
		}
	}
	over := func(batch, step string, result []*workpb.Column) string {
		must(cmp.Or(td.createBatchTable(batch), VerifyStep(ctx, td.db, &workpb.SqlStep{Query: step, Tables: []*workpb.Table{{Name: PreviousStateTable}}})))
		kept, err := td.saveResult(step, result)
		must(err)
		return kept
	}
	td.includeVirtualColumns(d)
	partial := func(n int) string {
		return over(fmt.Sprintf("SELECT %s FROM input WHERE id * 6 // %d = %d", td.batchSelectList, td.rowCount, n), c.PartialQuery, c.PartialColumns)
	}
	update, next, err := c.StateUpdateQueries(ctx, td.db, c.StateColumns)
	must(err)
	state, output := emptyTableQuery(c.StoredStateColumns), []string{}
	for run := range 3 {
		td.exec(fmt.Sprintf("CREATE OR REPLACE TABLE %s AS SELECT %s FROM (%s)", PreviousStateTable, castSelectList(c.StoredStateColumns, c.StateColumns), state))
		updated := over(partial(2*run)+" UNION ALL "+partial(2*run+1), update, c.PartialColumns)
		if c.OutputsFullResult() {
			state, output = updated, []string{updated}
		} else {
			state, output = over(updated, next, c.StoredStateColumns), append(output, updated)
		}
	}
	must(td.createBatchTable(strings.Join(output, " UNION ALL ")))
	want, failed := td.runQuery(ctx, query)
	got, err := td.runQuery(ctx, c.MergeQuery)
	must(cmp.Or(failed, err))
	if diff := diffResults(want, got, false); diff != "" {
		td.t.Errorf("%s: %s", query, diff)
	}
}

func TestIncremental_MatchesResultOverAllInput(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	w.fillInput(3, 60)
	for query, hasTotals := range map[string]bool{
		"SELECT count(*), sum(b), avg(d), stddev(x), approx_count_distinct(k) FROM input":                  true,
		"SELECT count(*), max(a) FROM input WHERE id < 0":                                                  true,
		"SELECT u, iv, sum(h), arg_max(k, id) FROM input GROUP BY ALL HAVING count(*) < 5":                 true,
		"SELECT g, count(DISTINCT k), count(DISTINCT a), count(DISTINCT id), sum(t) FROM input GROUP BY g": true,
		"SELECT g, bo, count(DISTINCT k) FROM input GROUP BY ROLLUP (g, bo)":                               true,
		"SELECT date_trunc('day', tz) AS p, count(*) AS n FROM input GROUP BY p ORDER BY n, p LIMIT 2":     true,
		"SELECT median(n) FROM (SELECT count(*) AS n FROM input JOIN range(4) ON g = range GROUP BY k)":    true,
		"SELECT DISTINCT k FROM input ORDER BY k LIMIT 3":                                                  true,
		"SELECT DISTINCT g, iv, en FROM input":                                                             false,
		"SELECT DISTINCT hs, l FROM input":                                                                 false,
		"SELECT DISTINCT ON (lower(k), 2) id, bo FROM input":                                               false,
	} {
		d, c := w.planIncremental(query)
		if c == nil || c.OutputsFullResult() != hasTotals {
			t.Fatalf("%s is carried as %+v", query, c)
		}
		w.checkIncrementalRuns(query, d, c)
	}
}

func TestIncremental_RandomQueriesMatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	w, carried := openTestDB(t), 0
	for seed := range uint64(cmp.Or(*randomQueryCount, longtest.Size(15, 60))) {
		w.fillInput(seed, 40)
		query := (&queryGenerator{r: newRand(seed)}).query()
		if _, err := w.runQuery(t.Context(), query); err != nil {
			continue
		}
		if d, c := w.planIncremental(query); c != nil {
			carried++
			w.checkIncrementalRuns(query, d, c)
		}
	}
	if carried == 0 {
		t.Error("no query was carried")
	}
}

func TestIncremental_RejectsUnsupportedQueries(t *testing.T) {
	w := openTestDB(t)
	const sorts = "SELECT k FROM input ORDER BY a"
	for _, query := range []string{
		sorts, sorts + " LIMIT 3", "SELECT k FROM input LIMIT 3", "SELECT count(*) FROM (FROM input LIMIT 3)",
		"SELECT median(a) FROM input", "SELECT DISTINCT lag(a) OVER () FROM input", "SELECT k FROM input USING SAMPLE 3",
		"SELECT DISTINCT ON (k) a FROM input ORDER BY a", "SELECT DISTINCT k COLLATE nocase FROM input",
		"SELECT DISTINCT k FROM input WHERE a IN (SELECT g FROM input)",
		"WITH i AS (SELECT a FROM input) SELECT count(*) FROM i, i j",
		"SELECT count(*) FROM range(3) LEFT JOIN input ON g = range",
		"SELECT a FROM input UNION ALL SELECT 1", "FROM range(3) WHERE range IN (SELECT g FROM input)",
		"SELECT count(DISTINCT a), count(DISTINCT k) FROM input GROUP BY ROLLUP (g)",
	} {
		if d, c := w.planIncremental(query); d.Kind == PerBatch || c != nil || d.OnlySorts(t.Context(), w.db) != (query == sorts) {
			t.Errorf("%s is allowed", query)
		}
	}
}

func TestIncremental_FindsStableColumns(t *testing.T) {
	w := openTestDB(t)
	for query, want := range map[string]string{
		"SELECT upper(k), 1, sum(a), now(), rank() OVER (ORDER BY k) FROM input GROUP BY k ORDER BY 3": "[true true false false false]",
		"SELECT k, grouping(k) FROM input GROUP BY ROLLUP (k) HAVING k > 'a'":                          "[true true]",
		"SELECT n, count(*) FROM (SELECT count(*) AS n FROM input GROUP BY k) GROUP BY n":              "[false false]",
		"FROM (SELECT g FROM input GROUP BY g) LEFT JOIN range(3) ON g = range":                        "[true false]",
		"FROM range(3) LEFT JOIN (SELECT g FROM input GROUP BY g) ON g = range":                        "[]",
		"SELECT k FROM input GROUP BY k HAVING count(*) < 3":                                           "[]",
		"SELECT dt FROM input GROUP BY dt HAVING dt > today()":                                         "[]",
		"SELECT k FROM input GROUP BY k ORDER BY k LIMIT 3":                                            "[]",
	} {
		_, c := w.planIncremental(query)
		if got := fmt.Sprint(c.StableColumns(t.Context(), w.db)); got != want {
			t.Errorf("%s: %s, want %s", query, got, want)
		}
	}
}

func TestIncremental_FindsStateDependencies(t *testing.T) {
	w := openTestDB(t)
	// Each wanted text has the number of InputColumns, followed by TypeSensitiveColumns, UsesTimeZone and UsesClock.
	for query, want := range map[string]string{
		"SELECT s.f, round(avg(x * 2)), stddev(x), now() FROM input WHERE w > 1 GROUP BY 1": "3 [] false false",
		"SELECT x::VARCHAR, sum(w // 2), approx_count_distinct(s.f) FROM input GROUP BY 1":  "3 [x w s.f] false false",
		"SELECT to_timestamp(x)::DATE, count(*) FROM input GROUP BY 1":                      "1 [x] true false",
		"SELECT count(*) FROM input WHERE dt > current_date":                                "1 [] false true",
		"SELECT DISTINCT ON (k) * FROM input":                                               "1 [] false false",
	} {
		d, c := w.planIncremental(query)
		on := &Dependencies{}
		err := on.AddQuery(t.Context(), w.db, c.SourceQuery, d.BatchColumns, logicalplan.UseCopied)
		if got := fmt.Sprint(len(on.InputColumns), on.TypeSensitiveColumns, on.UsesTimeZone, on.UsesClock); err != nil || got != want {
			t.Errorf("%s: %s, %v; want %s", query, got, err, want)
		}
	}
}
