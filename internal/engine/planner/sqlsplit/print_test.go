//go:build cgo

package sqlsplit

import (
	"fmt"
	"maps"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
)

// misprintedQueriesByRepair lists queries that DuckDB prints wrongly, keyed by the name of the repair that they need.
var misprintedQueriesByRepair = map[string][]string{
	"names": {
		`SELECT "my t".* FROM input "my t"`,
		`SELECT "1 AS one, x".* FROM input "1 AS one, x", (SELECT 2) x`,
	},
	"numbers": {
		"SELECT count(*) FROM input WHERE g // 2. > 0",
		"SELECT id, typeof(007.50), typeof(-.5), -2. ** 2, typeof(1e3), 1e300 FROM input",
		"SELECT sum(g // 2e0) FROM input",
	},
	"operators": {"SELECT sum((~g) + 1), sum((@ t::INT) - 9) FROM input"},
	"tests":     {"SELECT count(*) FROM input WHERE (g > 2) IS NOT TRUE AND a IS FALSE"},
	"joins": {
		"SELECT count(*) FROM input NATURAL LEFT JOIN ((SELECT 1 AS g, 10 AS p) u JOIN (SELECT 10 AS p) w USING (p))",
		"SELECT count(*) FROM input LEFT JOIN (range(2) u(p) NATURAL JOIN (range(3) v(p) NATURAL FULL JOIN range(5) w(p))) ON g = p",
	},
	"cross joins": {"SELECT count(*) FROM range(2) a CROSS JOIN range(3) b(p) RIGHT JOIN input c ON g = p"},
	"values":      {"WITH v(g) AS (VALUES (1), (2) ORDER BY 1) SELECT count(*) FROM input JOIN v USING (g), (VALUES (1), (2))"},
}

// Each misprinted query is split if its repair is enabled, and runs as written otherwise. Both ways must give
// DuckDB's result.
func TestPrint_RepairsAllowSplitting(t *testing.T) {
	w := openTestDB(t)
	w.fillInput(5, 40)
	for name, repair := range maps.Clone(printRepairs) {
		if len(misprintedQueriesByRepair[name]) == 0 {
			t.Errorf("no query needs the repair of %s", name)
		}
		for _, query := range misprintedQueriesByRepair[name] {
			if d := w.checkResult(query); d.Kind == OneBatch {
				t.Errorf("%s: %s", query, d.Reason)
			}
			delete(printRepairs, name)
			if d := w.checkResult(query); d.WholeQuery != query || !strings.Contains(d.Reason, "as it is written, because DuckDB would change") {
				t.Errorf("%s, without the repair of %s: %s", query, name, d.Reason)
			}
			printRepairs[name] = repair
		}
	}
}

func TestPrint_PlainDecimalsNeedNoRepair(t *testing.T) {
	w := openTestDB(t)
	root, err := parseQuery(t.Context(), w.db, "SELECT 12.50, -12.5, 0.05, .5, 2., -02.5")
	if err != nil {
		t.Fatal(err)
	}
	if got, err := reprintWithRepairs(t.Context(), w.db, root); got != "SELECT 12.50, -12.5, 0.05, .5, (2.), (-02.5)" {
		t.Error(got, err)
	}
}

// checkResult compares the result of a query's SplitPlan with DuckDB's.
func (td *testDB) checkResult(query string) *SplitPlan {
	td.t.Helper()
	ctx := td.t.Context()
	d, err := Split(ctx, td.db, query, td.input())
	if err != nil {
		td.t.Fatalf("%s: %v", query, err)
	}
	td.verifySteps(d)
	want, failed := td.runQuery(ctx, query)
	got, err := td.runSplitPlan(ctx, d)
	if err != nil || failed != nil {
		td.t.Fatalf("%s: %v, %v", query, err, failed)
	} else if diff := diffResults(want, got, false); diff != "" {
		td.t.Errorf("%s: %s\nin %s", query, diff, d.WholeQuery)
	}
	return d
}

func TestPrint_BoundPlanCatchesDetailsLostInTree(t *testing.T) {
	w := openTestDB(t)
	w.fillInput(5, 40)
	for query, want := range map[string]Kind{
		"WITH r AS NOT MATERIALIZED (SELECT random() AS r) SELECT count(*) FROM input, r p, r q WHERE p.r = q.r":                                OneBatch,
		"WITH r AS MATERIALIZED (SELECT 1) SELECT count(*) FROM input, r":                                                                       PartialMerge,
		"SELECT en, count(*)::INT, max(k::JSON IS NULL) FILTER (false) FROM input WHERE k IS NULL GROUP BY en":                                  PartialMerge,
		"SELECT en::ENUM('hi', 'lo', 'it''s'), sum(a::int8)::text FROM input GROUP BY 1":                                                        PartialMerge,
		"WITH r AS (SELECT 1::DECIMAL(5, 1), apply([1], lambda x: x)) SELECT count(*) FROM input, r":                                            PartialMerge,
		"WITH r AS NOT MATERIALIZED (SELECT random() AS r) SELECT count(*) FROM input, r p, r q WHERE p.r = q.r GROUP BY ROLLUP (g), k":         OneBatch,
		"WITH r AS MATERIALIZED (SELECT rowid AS n, uuid() FROM input) SELECT count(*) FROM r NATURAL JOIN r q":                                 PartialMerge,
		"WITH r AS NOT MATERIALIZED (SELECT random() AS r) SELECT count(*) FROM input, r p, r q, (WITH r AS (SELECT 1) FROM r) WHERE p.r = q.r": OneBatch,
		"SELECT g, k, count(*) FROM input GROUP BY ROLLUP (g), k":                                                                               PartialMerge,
	} {
		if d := w.checkResult(query); d.Kind != want {
			t.Errorf("%s: %s", query, d.Reason)
		}
	}
}

func TestPrint_MisprintFailsOnlyIfRewriteIsNeeded(t *testing.T) {
	w := openTestDB(t)
	const part = `({'it''s': g})."it's"` // DuckDB misprints this by doubling the quote
	for query, want := range map[string]string{
		"SELECT %s FROM input":                          "as it is written",
		"SELECT %s FROM batch":                          "each micro-batch",
		"SELECT %s, nosuch FROM input":                  `"nosuch" not found`,
		"SELECT %s, rowid FROM input":                   "the column rowid",
		"PIVOT (SELECT k, %s AS n FROM input) ON k":     "a PIVOT without",
		"SELECT %s FROM input /* of a stream */ AS one": "a stream",
	} {
		in := w.input()
		in.IsStream = strings.Contains(query, "stream")
		if got := fmt.Sprint(Split(t.Context(), w.db, w.withPivotValues(fmt.Sprintf(query, part)), in)); !strings.Contains(got, want) {
			t.Errorf("%s: %s", query, got)
		}
	}
}

func TestParseColumns(t *testing.T) {
	w := openTestDB(t)
	for text, want := range map[string]string{
		`größe int, "a b" STRUCT(c text)[] -- two`:     `"größe" INTEGER, "a b" STRUCT(c VARCHAR)[]`,
		`e ENUM('a)', 'b')`:                            `"e" ENUM('a)', 'b')`,
		"a INT))), unnest(CAST(NULL AS STRUCT(b INT":   "more than names and types",
		"a INT))); SELECT (CAST(NULL AS STRUCT(b INT":  "more than names and types",
		"a INT)), recursive := CAST(1 AS DECIMAL(1":    "more than names and types",
		"a INT))) FROM (FROM (FROM read_text('/etc/x'": "read_text",
		"a INT))) --": "syntax error",
	} {
		columns, err := ParseColumns(t.Context(), w.db, text)
		if got := fmt.Sprint(duckdb.ColumnDefinitionsSQL(columns), err); !strings.Contains(got, want) {
			t.Errorf("%s: %s", text, got)
		}
	}
}
