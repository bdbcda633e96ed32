//go:build cgo

package sqlsplit

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// TestSplit_ChoosesKindAndReason checks the Kind of each query, and the reason given for queries that run as one batch.
func TestSplit_ChoosesKindAndReason(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	for query, want := range map[string]string{
		"FROM input": "direct",
		"SELECT lower(k) AS k FROM Input AS t WHERE t.a > 1":       "direct",
		"SELECT random() FROM input":                               "direct",
		"SELECT unnest(l) FROM input":                              "direct",
		"WITH q AS (SELECT a FROM input) SELECT a + 1 FROM q":      "direct",
		"SELECT i.a FROM input i JOIN (VALUES (1)) v(n) ON n = a":  "direct",
		"SELECT max(a) FROM batch":                                 "direct",
		"SELECT a FROM input ORDER BY a":                           "partial+merge",
		"SELECT a FROM input LIMIT 3":                              "partial+merge",
		"SELECT DISTINCT a FROM input":                             "partial+merge",
		"SELECT count(*) FROM input":                               "partial+merge",
		"SELECT k, avg(a) FROM input GROUP BY k HAVING avg(a) > 1": "partial+merge",
		"SELECT count(DISTINCT a), sum(DISTINCT a) FROM input":     "partial+merge",
		"WITH q AS (SELECT k, sum(a) AS s FROM input GROUP BY k) SELECT * FROM q AS x JOIN q AS y USING (k)": "partial+merge",
		"SELECT n FROM (VALUES (1)) v(n) WHERE n IN (SELECT g FROM input)":                                   "partial+merge",
		"SELECT k, row_number() OVER (ORDER BY s) FROM (SELECT k, sum(a) AS s FROM input GROUP BY k)":        "partial+merge",
		"SELECT count(*) FROM input UNION ALL SELECT 1":                                                      "partial+merge",
		"SELECT count(*) FROM input, unnest(l) AS u(v) WHERE v > 1":                                          "partial+merge",
		"SELECT median(a) FROM input":                                                                        "one batch: median needs all records at once",
		"SELECT list(a ORDER BY a) FROM input":                                                               "one batch: list needs all records at once",
		"SELECT string_agg(k, ',' ORDER BY k) FROM input":                                                    "one batch: string_agg depends on the order of all records",
		"SELECT row_number() OVER () FROM input":                                                             "one batch: a window function needs all records at once",
		"SELECT a FROM input QUALIFY row_number() OVER () < 3":                                               "one batch: a window function needs all records at once",
		"SELECT a FROM input USING SAMPLE 10%":                                                               "one batch: a sample needs all records at once",
		"SELECT a FROM input TABLESAMPLE 10%":                                                                "one batch: a sample needs all records at once",
		"SELECT k, count(*) FROM input GROUP BY ROLLUP (k)":                                                  "partial+merge",
		"SELECT k, count(*) FROM input GROUP BY GROUPING SETS ((k), ())":                                     "partial+merge",
		"SELECT k, sum(a) / sum(sum(a)) OVER () FROM input GROUP BY k":                                       "partial+merge",
		"SELECT i.k, sum(n) FROM input i JOIN (VALUES (1)) v(n) ON n = a GROUP BY k":                         "partial+merge",
		"SELECT DISTINCT ON (k) k, a FROM input":                                                             "one batch: DISTINCT ON depends on the order of all records",
		"SELECT a FROM input LIMIT 10%":                                                                      "one batch: a LIMIT in percent needs all records at once",
		"SELECT x.a FROM input x JOIN input y USING (id)":                                                    "one batch: the query reads input more than once",
		"SELECT count(DISTINCT a), count(DISTINCT k) FROM input":                                             "one batch: distinct values of several expressions need all records at once",
		"SELECT count(DISTINCT a) FILTER (WHERE bo) FROM input":                                              "partial+merge",
		"SELECT avg(iv) FROM input":                                                                          "one batch: an average of INTERVAL needs all records at once",
		"SELECT avg(dt) FROM input":                                                                          "one batch: an average of DATE needs all records at once",
		"SELECT sum(random()) FROM input":                                                                    "one batch: random returns a different value on each call",
		"SELECT n FROM (VALUES (1)) v(n) LEFT JOIN input ON n = a":                                           "one batch: an outer join or a subquery needs all records of a table at once",
		"SELECT a FROM input FULL JOIN (VALUES (1)) v(n) ON n = a":                                           "one batch: a full join or a union needs all records of a table at once",
		"SELECT n FROM (VALUES (1)) v(n) ANTI JOIN input ON n = a":                                           "one batch: an outer join or a subquery needs all records of a table at once",
		"SELECT n, (SELECT count(*) FROM input WHERE g = n) FROM (VALUES (1)) v(n)":                          "one batch: its SELECT over input can't stand alone",
		"SELECT geomean(a) FROM input":                                                                       "one batch: avg is called through a macro, a subquery or another name, and so can't be computed in parts",
		"SELECT min(k COLLATE NOCASE) FROM input":                                                            "one batch: a collation can't be carried from batch to batch",
		"SELECT min(COLUMNS('^[ab]$')) FROM input":                                                           "one batch: it selects aggregates without listing its other columns",
		"WITH RECURSIVE r AS (SELECT g FROM input UNION SELECT g + 1 FROM r WHERE g < 5) SELECT * FROM r":    "one batch: input is read in a place that is not understood",
		"SELECT sum(n) FROM (SELECT unnest([g, a]) AS n FROM input) ":                                        "partial+merge",
	} {
		d, err := Split(t.Context(), w.db, w.withPivotValues(query), w.input())
		if err != nil {
			t.Errorf("%s: %v", query, err)
			continue
		}
		got := d.Kind.String()
		if d.Kind == OneBatch {
			got = d.Reason
		}
		if got != want {
			t.Errorf("%s:\n got %s\nwant %s", query, got, want)
		}
	}
}

// TestSplit_CornerCasesMatchDuckDB compares our results with DuckDB's for corner cases that the random query generator
// doesn't produce.
func TestSplit_CornerCasesMatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	for i, query := range []string{
		"WITH q(u, v) AS (SELECT k, a FROM input) SELECT u, count(v) FROM q GROUP BY u",
		"SELECT u, max(v) FROM input AS t(i, u, v) GROUP BY u",
		"SELECT t.k, count(*) FROM (SELECT * FROM (SELECT k, a FROM input WHERE a > 0) x) t GROUP BY t.k ORDER BY t.k",
		"SELECT 1 FROM input HAVING count(*) > 3",
		"SELECT 1 FROM input HAVING true",
		"SELECT g AS z, struct_pack(g, z, n := count(*)), to_json(struct_insert({n: count(*)}, input.g)) FROM input GROUP BY g",
		"SELECT coalesce(n, '07'), list_append(e, 'x') FROM (SELECT DISTINCT NULL AS n, [] AS e, g FROM input)",
		"SELECT sum(\"Ä\"), sum(\"ä\") FROM (SELECT g AS \"Ä\", id AS \"ä\" FROM input)",
		"SELECT g, i.g, count(*) FROM input i JOIN (VALUES (1)) v(g) USING (g) GROUP BY ROLLUP (g, i.g)",
		"SELECT k, g, grouping(g, k) AS level, count(*), sum(g), stddev(x), count(DISTINCT a) FROM input GROUP BY CUBE (k, g) HAVING grouping(k) = 0 OR count(*) > 1",
		"SELECT g, g + 1, max(k) FROM input GROUP BY GROUPING SETS ((g), (g + 1), (g), ())",
		"SELECT lower(k) AS l, count(*) FROM input GROUP BY GROUPING SETS ((l), (lower(k)), ())",
		"SELECT count(*) FROM input GROUP BY GROUPING SETS ((), ())",
		"SELECT k, g, rank() OVER (PARTITION BY grouping(g) ORDER BY sum(a)) AS r FROM input GROUP BY k, ROLLUP (g) ORDER BY r, k, g",
		"SELECT g, sum(g) OVER w, sum(count(*)) OVER w FROM input GROUP BY g WINDOW w AS (ORDER BY g) ORDER BY rank() OVER (ORDER BY g DESC)",
		"SELECT i.g, v.g, count(*) FROM input i LEFT JOIN (VALUES (1), (2)) v(g) USING (g) GROUP BY i.g, v.g",
		"SELECT i.g, v.g, max(i.a) FROM input i LEFT JOIN (VALUES (1), (2)) v(g) ON v.g > i.g GROUP BY i.g, v.g",
		"SELECT 'x' AS c, count(*) FROM input GROUP BY 'x'",
		"SELECT count(*) FROM input GROUP BY ()",
		"SELECT 'x' AS c, count(*), 1 + 1 FROM input GROUP BY ALL",
		"SELECT 'x' AS c, g, count(*) FROM input GROUP BY ALL",
		"SELECT 'x' AS c FROM input GROUP BY ALL",
		"SELECT k FROM input GROUP BY k, K, 1 ORDER BY k",
		"SELECT count(*) FROM input GROUP BY NULL",
		"SELECT sum(v) FROM input, unnest(l) AS u(v)",
		"SELECT g, sum(y) FROM input, LATERAL (SELECT g + 1 AS y) t GROUP BY g",
		"SELECT count(*) FROM input WHERE a = (SELECT max(n) FROM (VALUES (1), (7)) v(n) WHERE v.n >= input.g)",
		"SELECT g, (SELECT max(n) FROM (VALUES (1), (7)) v(n)) + count(*) FROM input GROUP BY g",
		"SELECT g IN (SELECT n FROM (VALUES (1), (7)) v(n)) AS has, count(*) FROM input GROUP BY g ORDER BY ALL",
		"SELECT count(*) FROM (SELECT * FROM input LIMIT 5)",
		"SELECT s, count(*) FROM (SELECT count(*) AS s FROM input GROUP BY k) GROUP BY s",
		"SELECT * FROM (SELECT k, count(*) AS c FROM input GROUP BY k) x JOIN (VALUES ('a', 1)) v(k, n) USING (k)",
		"(SELECT k FROM input) EXCEPT (SELECT 'a')",
		"SELECT k FROM (VALUES ('a'), ('zz')) v(k) INTERSECT SELECT k FROM input",
		"SELECT lower(k) AS k, upper(k) AS u, count(*) FROM input GROUP BY ALL ORDER BY k NULLS FIRST, u",
		"SELECT max(k) AS k, g FROM input GROUP BY g ORDER BY k, g",
		"SELECT lower(k) AS k, count(*) FROM input GROUP BY k ORDER BY ALL",
		"SELECT a AS g, count(*) AS n FROM input GROUP BY a HAVING g > 3",
		"SELECT a // 2 AS b, count(*) AS n FROM input GROUP BY ALL HAVING b > 0",
		"SELECT k AS b, count(*) AS k FROM input GROUP BY ALL HAVING k IS NOT NULL",
		"SELECT k AS b, count(*) AS n FROM input GROUP BY ALL HAVING b > 'a' AND n > 1",
		"SELECT g + 1 AS y, sum(g) FROM input WHERE y > 0 GROUP BY y",
		"SELECT g + 1 AS y, y * 2 AS z FROM input WHERE z > 4 ORDER BY z, id",
		"SELECT s.f AS f, sum(s.f) FROM input GROUP BY s.f ORDER BY 1",
		"SELECT input.s.f, input.k FROM input ORDER BY input.id DESC LIMIT 4",
		"SELECT * REPLACE (-id AS id) FROM input ORDER BY id LIMIT 4",
		"SELECT k || '!' AS k, id FROM input ORDER BY k || '?', id",
		"SELECT DISTINCT lower(k) FROM input ORDER BY lower(k)",
		"SELECT DISTINCT count(*) FROM input GROUP BY k",
		"SELECT mp['a'] AS m, count(*) FROM input GROUP BY mp['a']",
		"SELECT count(input) FROM input",
		"SELECT stddev(a) + avg(a), var_pop(x) FROM input",
		"SELECT stddev_samp(x) FILTER (WHERE id = 1), var_pop(x) FILTER (WHERE id = 1) FROM input",
		"SELECT arg_min(k, a) FILTER (WHERE k > 'A' AND bo), arg_max(id, (a, id)) FROM input",
		"SELECT sum(DISTINCT d), avg(DISTINCT d), count(DISTINCT d), count(*) FROM input",
		"SELECT g, count(DISTINCT s), max(a) FROM input GROUP BY g",
		"SELECT count(*) FILTER (WHERE k = 'a') * 100.0 / count(*) AS share FROM input",
		"SELECT id, __p0 FROM (SELECT id, a AS __p0, k AS __k0 FROM input) WHERE __k0 = 'a' ORDER BY __p0, id",
		"SELECT __k0, sum(__p0) AS __a0 FROM (SELECT a AS __p0, k AS __k0 FROM input) GROUP BY __k0 ORDER BY __a0, __k0",
		"SELECT count(*) FROM input AS batch",
		"SELECT min(ts), max(dt), min(tz), max(iv), min(u), max(bt), min(bl), max(l), min(s), max(mp) FROM input",
		"SELECT CASE WHEN grouping(k) = 0 THEN k END, count(*) FROM input GROUP BY k",
		"SELECT k AS \"a b\", \"Odd Name\" AS \"c\"\"d\" FROM input ORDER BY \"a b\", \"c\"\"d\"",
		"SELECT x FROM (SELECT x, id FROM input ORDER BY id DESC LIMIT 7) ORDER BY id",
		"SELECT list_sort(list_transform(l, lambda e: e + g)) FROM input WHERE id < 5",
		"SELECT list_transform([1, 2], lambda e: e + g) AS t, count(*) FROM input GROUP BY g",
		"SELECT sum(list_sum(list_transform(l, lambda e: e + 1))) AS s FROM input",
		"WITH a1 AS (SELECT 5 AS five), q AS (SELECT g, five FROM input, a1) SELECT five, sum(g) FROM q GROUP BY five",
		"WITH q AS MATERIALIZED (SELECT g FROM input WHERE g > 1) SELECT count(*), sum(g) FROM q",
		"SELECT (SELECT max(id) FROM input) AS m",
		"SELECT sum(c) FROM (SELECT g, count(*) AS c FROM (SELECT DISTINCT g, k FROM input) GROUP BY g)",
	} {
		for _, size := range []int{0, 30} {
			w.fillInput(uint64(i), size)
			ordered := strings.Contains(query, "ORDER BY ALL")
			if kind := w.compareWithDuckDB(uint64(i), query, ordered); kind == "refused" || kind == "failing" {
				t.Errorf("%s: %s", kind, query)
			}
			w.dropSavedTables()
		}
	}
}

func TestMergedSums_AreExactAtEveryMagnitude(t *testing.T) {
	f := openFakeCluster(t)
	f.checkDistributedResult(`SELECT n, sum(CASE WHEN id = 1 THEN n ELSE 0 END)::VARCHAR, sum(CASE WHEN id = 1 THEN -n END)::VARCHAR, sum(n)::VARCHAR
		FROM input, (VALUES (NULL), (0), (1), (999999999999999), (1000000000000000), (9007199254740993), (9223372036854775807)) v(n)
		GROUP BY n ORDER BY n`, ClusterConfig{Partitions: 2})
}

// TestSplit_AveragesMatchDuckDB checks that averages equal DuckDB's, except for the last digit.
func TestSplit_AveragesMatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	w.exec(`CREATE TABLE input AS SELECT i AS id, h % 37 AS g, (h % 1000003)::INTEGER AS a, ((h % 2000003) - 1000001)::BIGINT * 4000000007 AS b,
		((h % 200)::INTEGER - 100)::TINYINT AS t, (h % 99991)::UBIGINT * 180000000000001 AS u, ((h % 2000003)::HUGEINT - 1000001) * 90000000000000000000000007 AS hh,
		((h % 99999999)::INTEGER / 100)::DECIMAL(9, 2) AS d, ((h % 9999)::INTEGER / 10)::DECIMAL(4, 1) AS e,
		((h % 1000000007)::HUGEINT * 1000003)::DECIMAL(30, 5) AS f, (h % 3 = 0) AS z
		FROM (SELECT i, hash(i)::HUGEINT AS h FROM range(100000) r(i))`)
	w.rowCount = 100000
	w.r = newRand(1)
	w.columns = w.tableColumns("input")
	query := "SELECT g, avg(a), avg(b), avg(t), avg(u), avg(hh), avg(d), avg(e), avg(f), avg(a) FILTER (WHERE z), avg(-b), avg(b // 1000000000000000) FROM input GROUP BY g ORDER BY g"
	d, err := Split(t.Context(), w.db, w.withPivotValues(query), w.input())
	if err != nil || d.Kind != PartialMerge {
		t.Fatal(d, err)
	}
	want, err := w.runQuery(t.Context(), query)
	if err != nil {
		t.Fatal(err)
	}
	got, err := w.runSplitPlan(t.Context(), d)
	if err != nil {
		t.Fatal(err)
	}
	for i := range want.rows {
		for j := range want.rows[i] {
			if !withinRelativeError(4e-16, want.rows[i][j], got.rows[i][j]) {
				t.Errorf("group %d, %s: want %s, got %s", i, want.columns[j][0], want.rows[i][j], got.rows[i][j])
			}
		}
	}
}

// TestSplit_RejectsInvalidQueries checks the queries that can't be run at all.
func TestSplit_RejectsInvalidQueries(t *testing.T) {
	w := openTestDB(t)
	for query, want := range map[string]string{
		"SELEC 1":                          "syntax error",
		"SELECT 1 FROM input; SELECT 2":    "2 statements",
		"":                                 "empty",
		"COPY input TO 'x'":                "only a SELECT",
		"ATTACH 'x'":                       "only a SELECT",
		"SET threads = 1":                  "only a SELECT",
		"PRAGMA version":                   "only a SELECT",
		"SHOW TABLES":                      "tables can't be listed",
		"EXPLAIN FROM input":               "only a SELECT",
		"SELECT getenv('HOME') FROM input": "getenv is not allowed",
		"PIVOT read_text('x') ON content":  "read_text is not supported",
		`FROM input, (WITH "a.csv" AS (SELECT 1) SELECT 1), "a.csv"`: "there is no table",
		`WITH "a.csv" AS (FROM "a.csv") FROM input, "a.csv"`:         "there is no table",
		"PIVOT input ON nosuch":                                      "nosuch",
		"PIVOT batch ON k USING sum(a)":                              "write the values",
		"PIVOT input ON k; DROP TABLE input":                         "only a SELECT",
		"SELECT 1":                                                   "reads no data",
		"SELECT * FROM input, batch":                                 "reads both",
		"SELECT * FROM inptu":                                        `no table "inptu"`,
		"SELECT * FROM 'x.csv'":                                      `no table "x.csv"`,
		"SELECT * FROM main.input":                                   "no schema",
		"SELECT * FROM input, read_csv('x')":                         "read_csv is not supported",
		"SELECT * FROM input, glob('*')":                             "glob is not supported",
		"WITH batch AS (SELECT 1) FROM input":                        "is reserved",
		"SELECT nope FROM input":                                     "nope",
		"SELECT ? FROM input":                                        "needs a name",
		"SELECT a FROM input GROUP BY k":                             "GROUP BY",
		"SELECT nosuch(a) FROM input":                                "nosuch",
		"SELECT\n  k FRM input":                                      "syntax error at or near \"input\"\n\nLINE 2:   k FRM input\n                ^",
		"SELECT nope2 FROM input":                                    "LINE 1: SELECT nope2 FROM input\n               ^",
		"SELECT k + a FROM input":                                    "No function matches",
	} {
		_, err := Split(t.Context(), w.db, w.withPivotValues(query), w.input())
		var refused *QueryError
		if !errors.As(err, &refused) || !strings.Contains(refused.Message, want) {
			t.Errorf("%s: want a refusal with %q, got %v", query, want, err)
		}
	}
	_, err := Split(t.Context(), w.db, "SELECT a FROM nowhere", w.input())
	var refused *QueryError
	if !errors.As(err, &refused) || refused.Position != 14 || !strings.Contains(refused.Message, "nowhere\n              ") {
		t.Errorf("position of %v", err)
	}
}

// forbiddenQueries are queries that would access more than their own data. %s is replaced by the path of an existing
// file.
var forbiddenQueries = []string{
	"SELECT * FROM '%s'",
	"SELECT * FROM read_csv('%s')",
	"SELECT * FROM read_text('%s')",
	"SELECT * FROM read_blob(['%s'])",
	"SELECT * FROM sniff_csv('%s')",
	"SELECT * FROM query_table('%s')",
	"SELECT * FROM query('FROM read_text(''%s'')')",
	"SELECT * FROM glob('/*')",
	"SELECT * FROM read_text('/proc/self/environ')",
	"SELECT * FROM read_blob('/proc/self/fd/0')",
	"SELECT (SELECT content FROM read_text('%s'))",
	"WITH x AS (FROM read_csv('%s')) FROM x",
	"FROM batch WHERE n IN (SELECT length(content) FROM read_text('%s'))",
	"SELECT getenv('HOME') FROM batch",
	"FROM duckdb_secrets()",
	"FROM duckdb_settings()",
	"SELECT current_setting('temp_directory')",
	"FROM enable_logging(storage:='file', storage_path:='%s.log')",
	"FROM enable_profiling()",
	"FROM checkpoint()",
	"SELECT write_log('x')",
	"FROM other_table",
	"FROM information_schema.tables",
	"FROM pg_catalog.pg_class",
	"SHOW TABLES",
	"ATTACH '%s.db'",
	"ATTACH ':memory:' AS x",
	"COPY (SELECT 1) TO '%s.out'",
	"COPY batch FROM '%s'",
	"EXPORT DATABASE '%s.dir'",
	"INSTALL httpfs",
	"LOAD httpfs",
	"PRAGMA database_list",
	"SET threads = 4",
	"RESET threads",
	"SET VARIABLE x = 1",
	"CREATE TABLE t AS SELECT 1",
	"DROP VIEW batch",
	"INSERT INTO batch VALUES (1)",
	"CALL pragma_version()",
	"EXPLAIN SELECT 1",
	"FROM (PIVOT (FROM read_text('%s')) ON content)",
	"PIVOT input ON k IN (FROM read_text('%s'))",
	"FROM (PIVOT input ON k), duckdb_settings()",
	"SELECT json_serialize_plan('FROM read_csv(''%s'')') FROM input",
	"BEGIN",
	"SELECT 1; SELECT 2",
	"FROM input; DROP VIEW batch",
	"",
	";",
	"-- nothing",
}

// TestAccessCheck_RejectsForbiddenQueries checks that the forbidden queries are rejected during planning, before
// anything runs.
func TestAccessCheck_RejectsForbiddenQueries(t *testing.T) {
	w := openTestDB(t)
	file := filepath.Join(t.TempDir(), "secret.csv")
	if err := os.WriteFile(file, []byte("a,b\n1,secret\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, query := range forbiddenQueries {
		query = strings.ReplaceAll(query, "%s", file)
		var refused *QueryError
		if d, err := Split(t.Context(), w.db, w.withPivotValues(query), w.input()); !errors.As(err, &refused) {
			t.Errorf("%s: was not refused: %v, %v", query, d, err)
		} else if strings.Contains(refused.Message, "secret\n") {
			t.Errorf("%s: %s", query, refused.Message)
		}
	}
	if entries, _ := os.ReadDir(filepath.Dir(file)); len(entries) != 1 {
		t.Errorf("a query wrote files: %v", entries)
	}
}

// TestSplit_ComputesLeadingRowLimit checks how many leading rows each query needs.
func TestSplit_ComputesLeadingRowLimit(t *testing.T) {
	w := openTestDB(t)
	for query, want := range map[string]int64{
		"SELECT a FROM input LIMIT 3":            3,
		"SELECT a FROM input LIMIT 3 OFFSET 4":   7,
		"SELECT a FROM input ORDER BY a LIMIT 3": -1,
		"SELECT count(*) FROM input LIMIT 3":     -1,
		"SELECT DISTINCT a FROM input LIMIT 3":   -1,
		"SELECT a FROM input OFFSET 3":           -1,
	} {
		d, err := Split(t.Context(), w.db, w.withPivotValues(query), w.input())
		if err != nil {
			t.Fatal(err)
		}
		got := int64(-1)
		if d.LeadingRowLimit != nil {
			got = *d.LeadingRowLimit
		}
		if got != want {
			t.Errorf("%s: %d, want %d", query, got, want)
		}
	}
}

// TestWireTypes_MapLossyTypesToText checks the types in which values are passed between stages.
func TestWireTypes_MapLossyTypesToText(t *testing.T) {
	for kind, want := range map[string]string{
		"BIGINT":                "BIGINT",
		"DECIMAL(38,10)":        "DECIMAL(38,10)",
		"HUGEINT":               "VARCHAR",
		"ENUM('a, b', 'it''s')": "VARCHAR",
		"UUID[]":                "VARCHAR[]",
		"INTEGER[3][]":          "INTEGER[3][]",
		`STRUCT("a b" HUGEINT, "c""d" BIT[], e DATE)`: `STRUCT("a b" VARCHAR, "c""d" VARCHAR[], e DATE)`,
		"MAP(UUID, STRUCT(f TIME WITH TIME ZONE))":    "MAP(VARCHAR, STRUCT(f VARCHAR))",
		"STRUCT(INTEGER, INTEGER)":                    "",
		"UNION(a INTEGER)":                            "",
		"ENUM('a')[]":                                 "",
		`"NULL"`:                                      "",
	} {
		wire, err := withWireTypes([]*workpb.Column{{Type: kind}})
		got, ok := wire[0].GetType(), err == nil
		if ok != (want != "") || ok && got != want {
			t.Errorf("%s crosses as %q, %v; want %q", kind, got, ok, want)
		}
	}
}

// TestWireTypes_NextQueryReadsOriginalValues checks that a query can read the result of another query.
func TestWireTypes_NextQueryReadsOriginalValues(t *testing.T) {
	w := openTestDB(t)
	w.fillInput(3, 40)
	first := "SELECT h, u, iv, bt, tz, k, k, hs FROM input"
	d, err := Split(t.Context(), w.db, first, w.input())
	if err != nil {
		t.Fatal(err)
	}
	query, seen, wire, err := CastToWireTypes(d.WholeQuery, d.ResultColumns)
	if err != nil {
		t.Fatal(err)
	}
	if err := w.createBatchTable("SELECT * FROM input"); err != nil {
		t.Fatal(err)
	}
	kept, err := w.saveResult(query, wire)
	if err != nil {
		t.Fatal(err)
	}
	for _, second := range []string{
		"SELECT h + 1 AS h, u, iv, bt, tz, k_1, hs.f FROM input WHERE k IS NOT NULL ORDER BY ALL",
		"SELECT max(h), min(u), max(iv), count(DISTINCT bt), max(tz), max(hs) FROM input",
		"SELECT h, count(*) FROM input GROUP BY h ORDER BY h",
		"SELECT max(h) FROM batch",
	} {
		d, err := Split(t.Context(), w.db, second, Input{Columns: seen})
		if err != nil {
			t.Fatal(second, err)
		}
		if err := w.createBatchTable("SELECT " + castSelectList(wire, seen) + " FROM (" + kept + ")"); err != nil {
			t.Fatal(err)
		}
		last := d.WholeQuery
		if d.Kind == PartialMerge {
			p, err := w.saveResult(d.PartialQuery, d.PartialColumns)
			if err != nil {
				t.Fatal(err)
			}
			if err := w.createBatchTable(p); err != nil {
				t.Fatal(err)
			}
			last = d.MergeQuery
		}
		got, err := w.runQuery(t.Context(), last)
		if err != nil {
			t.Fatal(second, err)
		}
		over := strings.NewReplacer("FROM input", "FROM q", "FROM batch", "FROM q").Replace(second)
		want, err := w.runQuery(t.Context(), "WITH q AS (SELECT h, u, iv, bt, tz, k, k AS k_1, hs FROM input) "+over)
		if err != nil {
			t.Fatal(err)
		}
		if diff := diffResults(want, got, strings.Contains(second, "ORDER")); diff != "" {
			t.Errorf("%s: %s", second, diff)
		}
	}
}

func BenchmarkDerive(b *testing.B) {
	w := openTestDB(b)
	for b.Loop() {
		if _, err := Split(b.Context(), w.db, "SELECT k, count(*), avg(a) FROM input WHERE a > 1 GROUP BY k ORDER BY 2", w.input()); err != nil {
			b.Fatal(err)
		}
	}
}

// The test gets the names from DuckDB's catalog, so it notices any names that an upgrade adds.
func TestAccessCheck_RejectsCatalogViewsAndMacros(t *testing.T) {
	w := openTestDB(t)
	for _, c := range []struct{ names, query, want string }{
		{`SELECT DISTINCT view_name FROM duckdb_views() WHERE internal AND schema_name != 'information_schema'`,
			`FROM input, (WITH @ AS (FROM @) FROM @)`, "is reserved"},
		{`SELECT DISTINCT function_name FROM duckdb_functions()
		  WHERE function_type = 'macro' AND regexp_matches(macro_definition, 'duckdb_|pragma_|FROM pg_|current_setting')`,
			`SELECT @(1) FROM input`, "is not allowed"},
	} {
		names, err := w.db.Rows(t.Context(), c.names)
		if err != nil || len(names) == 0 {
			t.Fatal(names, err)
		}
		for _, name := range names {
			query := strings.ReplaceAll(c.query, "@", name[0])
			if _, err := Split(t.Context(), w.db, w.withPivotValues(query), w.input()); err == nil || !strings.Contains(err.Error(), c.want) {
				t.Errorf("%s: %v", query, err)
			}
		}
	}
}
