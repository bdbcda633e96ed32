//go:build cgo

package sqlsplit

import (
	"context"
	"errors"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// TestSplit_PivotAndUnusualSelectsMatchDuckDB runs statements that DuckDB treats as a SELECT, but that it can't
// serialize as a parse tree or can't print back as equivalent SQL.
func TestSplit_PivotAndUnusualSelectsMatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	for _, query := range []string{
		"PIVOT input ON k USING sum(a) GROUP BY g ORDER BY g",
		"PIVOT input ON k, g % 2 IN (0, 1) USING count(*) AS n, max(b) GROUP BY bo ORDER BY bo",
		"FROM (PIVOT input ON g USING count(*) GROUP BY k) ORDER BY ALL",
		"WITH p AS (PIVOT input ON g USING count(*) GROUP BY k) SELECT * FROM p ORDER BY ALL",
		"FROM (PIVOT (SELECT g, k, current_date = today() AS now FROM input) ON g) ORDER BY ALL",
		"SELECT * FROM (SELECT k, a FROM input) PIVOT (sum(a) FOR k IN ('a', 'b'))",
		"UNPIVOT (SELECT id, a, g FROM input) ON a, g ORDER BY ALL",
		"FROM (SUMMARIZE SELECT id, a FROM input)",
		"FROM (DESCRIBE input)",
		"PIVOT (SELECT g // 2. AS half, k FROM input) ON half USING count(*) GROUP BY k ORDER BY k",
		"WITH q AS (SELECT g, k FROM input), p AS (PIVOT q ON g GROUP BY k) PIVOT p ON k USING sum(\"1\") GROUP BY \"2\"",
		"WITH q AS (SELECT g, k FROM input) PIVOT q ON g IN (WITH r AS (FROM input) SELECT DISTINCT g FROM r WHERE g > 1 ORDER BY g DESC)",
		"PIVOT (PIVOT input ON g GROUP BY k, bo) ON bo USING sum(\"1\") GROUP BY k",
		"TABLE input",
		"FROM input SELECT en::ENUM('lo', 'hi', 'it''s')[] WHERE false",
		"SELECT 1e400 AS x, -1e400 AS y, '\"value\":Infinity' AS s FROM input WHERE a < 1e400",
		"SELECT 1e3, a * 1e3 AS x, 1e3 AS y FROM input",
		"SELECT ['lo']::ENUM('lo', 'hi')[] AS e, id FROM input ORDER BY id",
	} {
		w.fillInput(11, 40)
		if err := w.db.Exec(t.Context(), "CREATE OR REPLACE TABLE want AS "+query); err != nil {
			t.Errorf("%s: DuckDB: %v", query, err)
			continue
		}
		want, err := w.runQuery(t.Context(), "FROM want")
		if err != nil {
			t.Fatal(err)
		}
		d, err := Split(t.Context(), w.db, w.withPivotValues(query), w.input())
		if err != nil {
			t.Errorf("%s: %v", query, err)
			continue
		}
		w.verifySteps(d)
		if unknown := d.ResultColumns == nil; unknown != (len(d.SetupStatements) > 0 && strings.Contains(query, "PIVOT")) {
			t.Errorf("%s: columns %v", query, d.ResultColumns)
		}
		if err := w.createBatchTable("FROM input"); err != nil {
			t.Fatal(err)
		}
		err = w.db.Exec(t.Context(), strings.Join(append(d.SetupStatements, "CREATE OR REPLACE TABLE got AS "+d.WholeQuery), ";"))
		if err != nil {
			t.Errorf("%s: %v\nin %s", query, err, d.WholeQuery)
			continue
		}
		got, err := w.runQuery(t.Context(), "FROM got")
		if err != nil {
			t.Fatal(err)
		}
		if diff := diffResults(want, got, strings.Contains(query, "ORDER BY")); diff != "" {
			t.Errorf("%s: %s\nin %s", query, diff, d.WholeQuery)
		}
		w.exec("DROP VIEW IF EXISTS temp.input; DROP TABLE want; DROP TABLE got")
	}
}

// nonPrintingDB is a DuckDB that can't print a parse tree as SQL.
type nonPrintingDB struct{ duckdb.DB }

func (q nonPrintingDB) Rows(ctx context.Context, query string, args ...string) ([][]string, error) {
	if strings.Contains(query, "json_deserialize_sql") {
		return nil, errors.New("no text for this tree")
	}
	return q.DB.Rows(ctx, query, args...)
}

// TestPrint_UnprintableQueryRunsAsWritten checks that a query that can't be printed runs as written, in one batch.
func TestPrint_UnprintableQueryRunsAsWritten(t *testing.T) {
	w := openTestDB(t)
	w.fillInput(3, 10)
	d, err := Split(t.Context(), nonPrintingDB{w.db}, "SELECT input.id, h FROM input WHERE a > 0;", Input{Columns: w.columns})
	if err != nil {
		t.Fatal(err)
	}
	w.verifySteps(d)
	if d.Kind != OneBatch || len(d.ResultColumns) != 2 {
		t.Errorf("%v of %v", d.Kind, d.ResultColumns)
	}
	want, err := w.runQuery(t.Context(), "SELECT id, h FROM input WHERE a > 0")
	if err != nil {
		t.Fatal(err)
	}
	if err := w.createBatchTable("SELECT " + castSelectList(w.columns, d.BatchColumns) + " FROM input"); err != nil {
		t.Fatal(err)
	}
	w.exec(strings.Join(append(d.SetupStatements, "CREATE TABLE got AS "+d.WholeQuery), ";"))
	got, err := w.runQuery(t.Context(), "FROM got")
	if err != nil {
		t.Fatal(err)
	}
	if diff := diffResults(want, got, false); diff != "" {
		t.Error(diff)
	}
}

// ReadScript returns a query as package sqlscript would rewrite it. It is set in script_test.go.
var ReadScript func(ctx context.Context, db Querier, sql string) (string, error)

// withPivotValues adds a call of PivotValuesFunction to each PIVOT in a query that has no list of values.
func (td *testDB) withPivotValues(query string) string {
	if edited, _ := ReadScript(td.t.Context(), td.db, query); strings.Contains(edited, PivotValuesFunction) {
		return edited
	}
	return query
}
