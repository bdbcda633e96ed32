//go:build cgo

package sqlsplit

import (
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// TestBoundPlan_DecidesKindOfAmbiguousQueries runs queries whose meaning isn't clear from the parse tree, only from the
// bound plan. Each query must be split or not as the table says, and must return the same rows as DuckDB, in the same
// order.
func TestBoundPlan_DecidesKindOfAmbiguousQueries(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	w.fillInput(1, 30)
	const (
		few    = "(VALUES (2, 'x'), (3, 'y')) v(id, name)"
		nocase = "(SELECT k COLLATE NOCASE AS c, id FROM input)"
	)
	for kind, queries := range map[Kind][]string{
		PartialMerge: {
			"SELECT v.id FROM input LEFT JOIN " + few + " USING (id) ORDER BY id LIMIT 4",
			"SELECT -id, id FROM input ORDER BY #1 LIMIT 2",
			"SELECT g, id FROM input ORDER BY COLUMNS(* EXCLUDE g) LIMIT 2",
			"SELECT id FROM input ORDER BY COLUMNS('^[gt]$') DESC, id LIMIT 1 + 4",
			"SELECT -id AS z, id AS z FROM input ORDER BY z LIMIT 2",
			"SELECT -id AS id FROM input ORDER BY id + 0 LIMIT 2",
			"SELECT id AS __o0 FROM input ORDER BY -id LIMIT 2",
			"SELECT k, id FROM input ORDER BY k COLLATE NOCASE DESC NULLS FIRST, id",
			"SELECT k, count(*) FROM input GROUP BY k ORDER BY 1 COLLATE NOCASE, k",
			"SELECT count(*) AS n, g FROM input GROUP BY g ORDER BY #2 DESC",
			"SELECT list_transform([1], y -> y + 1), count(*) FROM input WHERE false GROUP BY ALL",
			"SELECT iv, count(*) FROM input GROUP BY ALL ORDER BY 1",
			"SELECT g % 2 AS g, count(*) FROM input GROUP BY g ORDER BY ALL",
			"SELECT g, sum(id) FROM input GROUP BY g QUALIFY rank() OVER (ORDER BY sum(id)) < 3 ORDER BY 1",
			"SELECT avg(id), mean(id), count() FROM input WHERE random() < 2",
			"WITH q AS (FROM input WHERE id > 2) SELECT v.id, k FROM " + few + " LEFT JOIN q USING (id) ORDER BY 1",
			"WITH q AS (SELECT id FROM input) FROM q UNION ALL FROM q",
			"FROM range((SELECT max(g) FROM input))",
		},
		PerBatch: {
			"SELECT id, (SELECT max(e) FROM unnest(l) t(e)) FROM input WHERE id = 3",
			"WITH RECURSIVE r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < 3) SELECT id FROM input WHERE id = (SELECT max(n) FROM r)",
			"SELECT n, id FROM range(1) t(n), LATERAL (SELECT id FROM input WHERE id = n)",
			"UNPIVOT (SELECT id, a, g FROM input) ON a, g",
		},
		OneBatch: {
			"SELECT (SELECT max(input.id)) FROM input",
			"SELECT g, (SELECT count(input.id) + 1) FROM input GROUP BY g ORDER BY 1",
			"SELECT id FROM " + nocase + " ORDER BY c, id",
			"SELECT count(*) FROM (SELECT DISTINCT c FROM " + nocase + ")",
			"SELECT count(*) FROM " + nocase + " GROUP BY c ORDER BY 1",
			"SELECT count(DISTINCT c) FROM " + nocase,
			"WITH unused AS (FROM input) SELECT 1",
		},
	} {
		for _, query := range queries {
			if got := w.compareWithDuckDB(2, query, true); got != kind.String() {
				t.Errorf("%s: got %s, want %s", query, got, kind)
			}
			w.dropSavedTables()
		}
	}
}

// TestVolatile_NondeterministicSubqueryPreventsSplit checks which subqueries each batch may recompute.
func TestVolatile_NondeterministicSubqueryPreventsSplit(t *testing.T) {
	f := openFakeCluster(t)
	for subquery, want := range map[string]string{
		"FROM range(1000) USING SAMPLE 500":                                             "a sample",
		"SELECT k FROM b TABLESAMPLE 4":                                                 "a sample",
		"SELECT k FROM b ORDER BY random() LIMIT 3":                                     "random()",
		"SELECT hash(uuid())":                                                           "uuid()",
		"FROM unnest([random()])":                                                       "random()",
		"WITH r AS (SELECT random() AS x) SELECT x + input.v FROM r":                    "random()",
		"SELECT count(*) FROM b":                                                        "",
		"SELECT k FROM b LIMIT 3":                                                       "a LIMIT without a total order",
		"SELECT k FROM b ORDER BY g LIMIT 3":                                            "a LIMIT without a total order",
		"FROM unnest((SELECT [k] FROM b LIMIT 1))":                                      "a LIMIT without a total order",
		"SELECT DISTINCT ON (g) k FROM b":                                               "DISTINCT ON without a total order",
		"SELECT k FROM b QUALIFY row_number() OVER (PARTITION BY g) = 1":                "a window function without a total order",
		"SELECT any_value(k) FROM b GROUP BY g":                                         "any_value without a total order",
		"SELECT k FROM b ORDER BY g, k LIMIT 3":                                         "",
		"SELECT max(k) FROM b GROUP BY g ORDER BY g LIMIT 2":                            "",
		"SELECT k FROM b QUALIFY rank() OVER (ORDER BY g) = 1":                          "",
		"SELECT first(k ORDER BY k) FROM b":                                             "",
		"SELECT (SELECT avg(k) FROM b) WHERE EXISTS (FROM c)":                           "",
		"FROM range(9) LIMIT 3":                                                         "",
		"SELECT w FROM b WHERE b.k = input.k ORDER BY g LIMIT 1":                        "",
		"SELECT b.k FROM b JOIN (SELECT iv, count(*) AS k FROM c GROUP BY 1) USING (k)": "",
	} {
		for _, items := range []string{"id", "count(*)"} {
			d := f.split("SELECT " + items + " FROM input WHERE k IN (" + subquery + ")")
			if once := d.Kind == OneBatch; once != (want != "") || once && d.Reason != "one batch: "+want+" could give each batch other rows" {
				t.Errorf("%s: %s", subquery, d.Reason)
			}
		}
	}
}

// DuckDB evaluates each side of a join condition once for each row of that side. So random() prevents a split only
// if it is on the side that every batch reads in full.
func TestVolatile_BroadcastSideJoinKeyPreventsSplit(t *testing.T) {
	f := openFakeCluster(t)
	for condition, want := range map[string]Kind{
		"input.k = if(random() < 0.5, b.k, NULL)": OneBatch,
		"b.k = if(random() < 0.5, input.k, NULL)": PerBatch,
	} {
		if d := f.split("SELECT v FROM input JOIN b ON " + condition); d.Kind != want {
			t.Errorf("%s: %s", condition, d.Reason)
		}
	}
}

// If a subquery reads a list value from the outer query, DuckDB joins the two by row numbers. No join condition
// then names the columns that the subquery reads, but an exchange must still keep them.
func TestExchange_KeepsColumnsReadBySubqueries(t *testing.T) {
	f := openFakeCluster(t)
	f.exec("CREATE OR REPLACE TABLE b AS SELECT *, [w, g] AS l FROM b")
	f.useTables(map[string]int64{"input": 60000, "b": 9000}, "input", "b")
	f.checkEveryStrategy("SELECT v, e FROM input JOIN b USING (k), unnest(l) t(e)", 2)
	f.checkEveryStrategy("SELECT count(*) FROM input JOIN b USING (k) WHERE (SELECT l[1] + v) > 40", 2)
}

func TestVolatile_StreamRejectsNondeterministicSubquery(t *testing.T) {
	w := openTestDB(t)
	_, err := Split(t.Context(), w.db, "FROM input WHERE g IN (FROM range(9) USING SAMPLE 3)", Input{Columns: w.columns, IsStream: true})
	if err == nil || !strings.Contains(err.Error(), "save the subquery's result") {
		t.Error(err)
	}
}

// TestVolatile_ListCoversDuckDBCatalog fails if an upgrade of DuckDB adds a volatile function, or a macro that calls
// one.
func TestVolatile_ListCoversDuckDBCatalog(t *testing.T) {
	rows, err := openTestDB(t).db.Rows(t.Context(), `SELECT DISTINCT function_name, coalesce(macro_definition, '') FROM duckdb_functions()
		WHERE stability = 'VOLATILE' AND function_name != 'error' OR function_type = 'macro'`)
	if err != nil {
		t.Fatal(err)
	}
	for _, r := range rows {
		name, words := r[0], strings.FieldsFunc(r[1], func(r rune) bool { return strings.ContainsRune(`"(), .`, r) })
		if volatile := len(words) == 0 || slices.ContainsFunc(words, logicalplan.IsVolatile); volatile && !logicalplan.IsVolatile(name) {
			t.Errorf("%s is volatile", name)
		}
	}
}

// TestBoundPlan_SameDetectsChangedMeaning tests the comparison of bound plans, which verifies that a rewrite keeps a
// query's meaning.
func TestBoundPlan_SameDetectsChangedMeaning(t *testing.T) {
	w := openTestDB(t)
	d := &splitter{querier: w.db, columns: w.columns}
	plan := func(query string) *logicalplan.Plan {
		root, err := parseQuery(t.Context(), w.db, query)
		if err != nil {
			t.Fatal(err)
		}
		plan, err := d.boundPlan(t.Context(), root)
		if err != nil {
			t.Fatal(err)
		}
		return plan
	}
	const twice = " FROM (WITH q AS (SELECT g FROM input) SELECT x.g AS x, y.g AS y FROM q x, q y)"
	for _, c := range []struct {
		one, other string
		same       bool
	}{
		{"SELECT g + 1, sum(a) FROM input GROUP BY g", "SELECT x + 1 AS y, s FROM (SELECT count(*), sum(a) AS s, g AS x FROM input GROUP BY 3)", true},
		{"SELECT sum(a) FROM input GROUP BY g", "SELECT sum(a) FROM input GROUP BY g, k", false},
		{"SELECT g FROM input GROUP BY ROLLUP (g, k)", "SELECT g FROM input GROUP BY ROLLUP (k, g)", false},
		{"SELECT sum(a) FROM input", "SELECT sum(DISTINCT a) FROM input", false},
		{"SELECT sum(a) FROM input", "SELECT sum(g) FROM input", false},
		{"SELECT a FROM input ORDER BY g", "SELECT a FROM input ORDER BY g DESC", false},
		{"SELECT b + 9007199254740992 FROM input", "SELECT b + 9007199254740993 FROM input", false},
		{"SELECT list_transform(l, y -> y + a) FROM input", "SELECT list_transform(l, y -> y + g) FROM input", false},
		{"SELECT {x: a} FROM input", "SELECT {y: a} FROM input", false},
		{"SELECT x" + twice, "SELECT y" + twice, false},
	} {
		if plan(c.one).IsEquivalent(plan(c.other)) != c.same {
			t.Errorf("%s and %s: want the same plan: %v", c.one, c.other, c.same)
		}
	}
}

// TestExchange_PushesFiltersDown checks which conditions are applied before a table is exchanged.
func TestExchange_PushesFiltersDown(t *testing.T) {
	f := openFakeCluster(t)
	f.useTables(map[string]int64{"input": 2e9, "b": 1e9}, "input", "b")
	for rest, want := range map[string]int{
		"JOIN b USING (k) WHERE w BETWEEN 7 AND 77":                  1,
		"LEFT JOIN b ON a.k = b.k AND w < 77":                        1,
		"LEFT JOIN b ON a.k = b.k AND w < 77 WHERE w < 77":           1,
		"LEFT JOIN b USING (k) WHERE coalesce(w, 0) < 77 AND v < 77": 1,
		"FULL JOIN b USING (k) WHERE coalesce(v, 0) < 77":            0,
	} {
		stages, _ := f.distribute(f.split("SELECT a.id, b.id FROM input a "+rest), ClusterConfig{Partitions: 4, LargeTableBytes: 1 << 20})
		if len(stages) != 3 || strings.Count(stages[0].Query+stages[1].Query, "77") != want {
			t.Errorf("%s:\n%s", rest, formatStages(stages))
		}
	}
}
