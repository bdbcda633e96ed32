//go:build cgo

package derive

import (
	"cmp"
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/planner/bound"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func (w *world) carried(query string) (*Derivation, *Carried) {
	w.t.Helper()
	table := w.table()
	table.Grows = true
	d, err := Derive(w.t.Context(), w.db, query, table)
	if err != nil {
		w.t.Fatalf("%s: %v", query, err)
	} else if d.Kind == Direct {
		return d, nil
	}
	c, reason, err := d.Carried(w.t.Context(), w.db)
	if err != nil || (c == nil) == (reason == "") {
		w.t.Fatalf("%s: %q, %v", query, reason, err)
	}
	return d, c
}

// checkRuns answers a query as an incremental job would, in three runs with two batches each. It compares the
// output with DuckDB's answer over all input.
func (w *world) checkRuns(query string, d *Derivation, c *Carried) {
	w.t.Helper()
	defer w.forget()
	ctx := w.t.Context()
	must := func(err error) {
		if err != nil {
			w.t.Fatalf("%s: %v", query, err)
		}
	}
	over := func(batch, step string, result []*workpb.Column) string {
		must(cmp.Or(w.batch(batch), Verify(ctx, w.db, &workpb.SqlStep{Query: step, Tables: []*workpb.Table{{Name: Earlier}}})))
		kept, err := w.keep(step, result)
		must(err)
		return kept
	}
	w.virtual(d)
	partial := func(n int) string {
		return over(fmt.Sprintf("SELECT %s FROM input WHERE id * 6 // %d = %d", w.star, w.rows, n), c.Partial, c.Columns)
	}
	update, next, err := c.Update(ctx, w.db, c.State)
	must(err)
	state, output := emptyTable(c.Stored), []string{}
	for run := range 3 {
		w.exec(fmt.Sprintf("CREATE OR REPLACE TABLE %s AS SELECT %s FROM (%s)", Earlier, castList(c.Stored, c.State), state))
		updated := over(partial(2*run)+" UNION ALL "+partial(2*run+1), update, c.Columns)
		if c.HasTotals() {
			state, output = updated, []string{updated}
		} else {
			state, output = over(updated, next, c.Stored), append(output, updated)
		}
	}
	must(w.batch(strings.Join(output, " UNION ALL ")))
	want, failed := w.ask(ctx, query)
	got, err := w.ask(ctx, c.Merge)
	must(cmp.Or(failed, err))
	if diff := differ(want, got, false); diff != "" {
		w.t.Errorf("%s: %s", query, diff)
	}
}

func TestCarriedQueriesGiveTheAnswerOverAllRuns(t *testing.T) {
	longtest.Skip(t)
	w := openWorld(t)
	w.fill(3, 60)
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
		d, c := w.carried(query)
		if c == nil || c.HasTotals() != hasTotals {
			t.Fatalf("%s is carried as %+v", query, c)
		}
		w.checkRuns(query, d, c)
	}
}

func TestRandomQueriesOverRuns(t *testing.T) {
	longtest.Skip(t)
	w, carried := openWorld(t), 0
	for seed := range uint64(cmp.Or(*queries, longtest.Size(15, 60))) {
		w.fill(seed, 40)
		query := (&generator{r: newRand(seed)}).query()
		if _, err := w.ask(t.Context(), query); err != nil {
			continue
		}
		if d, c := w.carried(query); c != nil {
			carried++
			w.checkRuns(query, d, c)
		}
	}
	if carried == 0 {
		t.Error("no query was carried")
	}
}

func TestQueriesThatCannotBeCarried(t *testing.T) {
	w := openWorld(t)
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
		if d, c := w.carried(query); d.Kind == Direct || c != nil || d.OnlySorts(t.Context(), w.db) != (query == sorts) {
			t.Errorf("%s is allowed", query)
		}
	}
}

func TestLastingColumnsOfTotals(t *testing.T) {
	w := openWorld(t)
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
		_, c := w.carried(query)
		if got := fmt.Sprint(c.Lasting(t.Context(), w.db)); got != want {
			t.Errorf("%s: %s, want %s", query, got, want)
		}
	}
}

func TestWhatAStateDependsOn(t *testing.T) {
	w := openWorld(t)
	// Each wanted text has the number of Inputs, followed by the fields Typed, TimeZone and Clock.
	for query, want := range map[string]string{
		"SELECT s.f, round(avg(x * 2)), stddev(x), now() FROM input WHERE w > 1 GROUP BY 1": "3 [] false false",
		"SELECT x::VARCHAR, sum(w // 2), approx_count_distinct(s.f) FROM input GROUP BY 1":  "3 [x w s.f] false false",
		"SELECT to_timestamp(x)::DATE, count(*) FROM input GROUP BY 1":                      "1 [x] true false",
		"SELECT count(*) FROM input WHERE dt > current_date":                                "1 [] false true",
		"SELECT DISTINCT ON (k) * FROM input":                                               "1 [] false false",
	} {
		d, c := w.carried(query)
		on := &Dependence{}
		err := on.Add(t.Context(), w.db, c.Source, d.BatchColumns, bound.Copied)
		if got := fmt.Sprint(len(on.Inputs), on.Typed, on.TimeZone, on.Clock); err != nil || got != want {
			t.Errorf("%s: %s, %v; want %s", query, got, err, want)
		}
	}
}
