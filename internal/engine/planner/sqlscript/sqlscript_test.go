package sqlscript

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// openTestDB returns a DuckDB with two tables, which both have a column named a.
func openTestDB(t *testing.T) duckdb.DB {
	t.Helper()
	if !drivers.DuckDB.IsLinked() {
		t.Skip("this build has no SQL")
	}
	db, err := duckdb.OpenUnrestricted()
	if err == nil {
		t.Cleanup(func() { db.Close() })
		err = db.Exec(t.Context(), `CREATE TABLE t AS FROM (VALUES (1, 'x', [1, 2]), (2, 'Y', [3]), (3, 'x', [])) v(a, s, l);
			CREATE TABLE u AS FROM (VALUES (2, 'two'), (3, 'three'), (4, 'four')) v(a, name)`)
	}
	if err != nil {
		t.Fatal(err)
	}
	return db
}

// formatQueryResult returns the column names and the rows of a query, or its error.
func formatQueryResult(t *testing.T, db duckdb.DB, query string) string {
	columns, err := db.Describe(t.Context(), "("+query+"\n)")
	if err != nil {
		return err.Error()
	}
	var names []string
	for _, c := range columns {
		names = append(names, c.GetName()+" "+c.GetType())
	}
	rows, err := db.Rows(t.Context(), query)
	return fmt.Sprintf("%q %q %v", names, rows, err)
}

func TestParse_FindsTableRefs(t *testing.T) {
	db := openTestDB(t)
	// In the wanted results, paths are shown in angle brackets.
	for query, want := range map[string]string{
		`FROM a, "B c" x JOIN d AS y ON f(1, 'n.o') IN ('p.q', e), g WHERE h`:              "a B c d g",
		`SELECT 'x.y', a FROM 'o/*.pq' o LEFT JOIN'd/c.csv.gz'USING (id, k), 'orders'`:     "<o/*.pq> <d/c.csv.gz> <orders>",
		`FROM read_csv('a''b') SEMI JOIN READ_CSV('c', x = 1) USING (k), range(3), "u.v"`:  "read_csv read_csv <u.v>",
		`SELECT extract(year FROM d), a IS DISTINCT FROM 'x.y', t.from FROM a`:             "a",
		"FROM /* /* */ FROM x; */ a -- FROM y;\nWHERE e'\\'; FROM z' = $t$ FROM w;$t$; --": "a",
		`WITH a AS (FROM a), b(x) AS MATERIALIZED (FROM a, b) FROM a, b, c`:                "a b c",
		`FROM (WITH RECURSIVE a AS (FROM a UNION ALL FROM a) FROM a) x, a`:                 "a a",
		`FROM a.csv JOIN B.json.gz b USING (k), main.t, memory.main.u, query_table('v')`:   "<a.csv> <B.json.gz> t u <v>",
		`SELECT CASE (FROM 'é.csv') WHEN 1 THEN 1 WHEN 2 THEN 2 END`:                       "<é.csv>",
		"SELECT\u00a0a\u2003FROM\u00a0'a.csv'":                                             "<a.csv>",
		`INSTALL httpfs; LOAD 'httpfs'; FROM a`:                                            "a",
		`SUMMARIZE 'a.csv'`:                                                                "<a.csv>",
		`PIVOT 'a.csv' ON b, c || 'x' USING sum(d) GROUP BY e`:                             "<a.csv>",
		`FROM (PIVOT a JOIN b ON p = q ON k IN (FROM c), m IN (1, 2)), d ORDER BY 1`:       "a b c d",
		`WITH p AS (PIVOT a ON k) FROM p PIVOT (sum(n) FOR m IN (1)) JOIN b ON x WHERE y`:  "a b",
	} {
		q, err := Parse(t.Context(), db, query)
		if err != nil {
			t.Errorf("%s: %v", query, err)
			continue
		}
		var got []string
		for _, r := range q.TableRefs {
			if got = append(got, r.Name); r.IsPath {
				got[len(got)-1] = "<" + r.Name + ">"
			}
		}
		if strings.Join(got, " ") != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
}

// DuckDB first runs each script as written. The expanded query must then give the same result, although the
// script's macros and views don't exist and its table has been renamed.
func TestMacroExpansion_MatchesDuckDBResult(t *testing.T) {
	db := openTestDB(t)
	if err := db.Exec(t.Context(), "CREATE TABLE renamed AS FROM t"); err != nil {
		t.Fatal(err)
	}
	for _, c := range [][2]string{
		{"", "SELECT (SELECT max(a) FROM t), EXISTS(SELECT EXISTS(FROM t)), 1 + (FROM t SELECT min(t.a)) * 2, 2 IN (SELECT a FROM t), ARRAY(SELECT a FROM t ORDER BY a)"},
		{"", "SELECT DISTINCT ON (a) CAST((SELECT count(*) FROM t) AS TEXT), a, NOT(a > ALL(SELECT a FROM t)) FROM u ORDER BY a"},
		{"", "FROM (FROM u SELECT ALL (SELECT max(s) FROM t), *) ORDER BY a"},
		{"", "SELECT main.t.a, memory.main.t.s FROM main.t"},
		{"", "TABLE t"},
		{"", "DESCRIBE t"},
		{"", "SELECT x.a FROM x: t"},
		{"CREATE MACRO plus(a, b := 10) AS a + b", "SELECT plus(a), 2 * PLUS(a, 1), plus(b := 2, a => 3), plus(plus(a, a), -1) AS n, main.plus(1) FROM t"},
		{"CREATE MACRO twice(x) AS x * 2", "SELECT a.twice(), t.a.twice(), (a + 1).twice(), 1 + abs(a).twice().twice(), (l[1]).twice() FROM t"},
		{"CREATE OR REPLACE TEMP FUNCTION half(x DOUBLE) AS x // 2 -- a comment\n", "SELECT half(a) FROM t"},
		{"CREATE MACRO m(a) AS a, (a, b) AS a * b; CREATE MACRO IF NOT EXISTS m() AS 0", "SELECT m(2), m(2, 3)"},
		{"CREATE MACRO m() AS 1; CREATE OR REPLACE MACRO m() AS 2; CREATE MACRO n() AS m() + 1", "SELECT n()"},
		{"CREATE MACRO mean2(x) AS sum(x) / count(*); CREATE MACRO norm(x) AS x.lower()", "SELECT norm(s), mean2(a) FROM t GROUP BY norm(s) ORDER BY mean2(a), 1"},
		{"CREATE MACRO field(p) AS p.k; CREATE MACRO pack(k) AS {k: k}", "SELECT field(pack(a)) FROM t"},
		{"CREATE MACRO member(j) AS j -> 'k'", `SELECT member('{"k": 1}'::JSON)`},
		{"CREATE MACRO name_of(i) AS (SELECT name FROM u WHERE a = i)", "SELECT a, name_of(a), name_of(a + 1), name_of(4) FROM t ORDER BY a"},
		{"CREATE MACRO names(i) AS ARRAY(SELECT name FROM u WHERE a > i ORDER BY name)", "SELECT names(a) FROM t ORDER BY a"},
		{"CREATE MACRO known(i) AS i IN (SELECT a FROM u WHERE a <= i) OR EXISTS (FROM u WHERE a = 4 * i)", "SELECT a, known(a) FROM t ORDER BY a"},
		{"CREATE MACRO add_all(v, n) AS list_transform(v, a -> a + n)", "SELECT add_all(l, a) FROM t"},
		{"CREATE MACRO add_all(v, n) AS list_transform(v, lambda a: {a: a + n})", "SELECT add_all(l, a) FROM t"},
		{"CREATE MACRO add_all(v, n) AS [a + n FOR a IN v IF a > 1]", "SELECT add_all(l, a) FROM t"},
		{"CREATE MACRO add_all(v, n) AS v.list_transform(a -> a + n)", "SELECT add_all(l, a) FROM t"},
		{"CREATE MACRO shadow(v, x) AS v.apply(lambda x: x + 1)", "SELECT shadow(l, 10) FROM t"},
		{"CREATE MACRO one() AS 1", "SELECT a FROM t ORDER BY one() DESC, a"},
		{"CREATE MACRO one() AS 1", "SELECT count(*), one() FROM t GROUP BY one()"},
		{"CREATE MACRO one() AS 1", "SELECT count(*) FROM (SELECT DISTINCT ON (one()) a FROM t)"},
		{"CREATE MACRO same(x) AS x", "SELECT -a AS a FROM t ORDER BY same(a)"},
		{"CREATE MACRO same(x) AS x", "SELECT DISTINCT same(s) FROM t GROUP BY same(s) ORDER BY same(s)"},
		{"CREATE MACRO same(x) AS x", "SELECT string_agg(DISTINCT same(s) ORDER BY same(s)) FROM t"},
		{"CREATE MACRO upper(x) AS system.main.upper(x) || '!'", "SELECT upper('a')"},
		{"CREATE MACRO largest(u, x) AS (SELECT max(u.a) + min(x.a) FROM u, t AS x)", "SELECT largest(1, 2)"},
		{"CREATE MACRO total(c) AS TABLE SELECT sum(c) FROM t", "FROM total(a + 1)"},
		{"CREATE MACRO pick(name, c) AS TABLE SELECT c FROM query_table(name)", "FROM pick(t, s)"},
		{"CREATE MACRO shadow(x) AS list_transform([x], x -> x + 1)", "SELECT shadow(a) FROM t"},
		{"CREATE MACRO top(n, least := 0) AS TABLE SELECT a, n AS k FROM t WHERE a > least ORDER BY a DESC LIMIT n", "SELECT a, b.* FROM top(1), top(2, least := 1) b(x, y) ORDER BY ALL"},
		{"CREATE MACRO above(n) AS TABLE (SELECT name FROM u WHERE a > n), (n, m) AS TABLE (SELECT m AS name)", "SELECT a, name FROM t, above(t.a) UNION ALL SELECT 0, name FROM above(1, 'z') ORDER BY ALL"},
		{"CREATE MACRO rows_of(name) AS TABLE SELECT count(*) FROM query_table(name)", "FROM rows_of(t), rows_of('u') other"},
		{"CREATE VIEW v(n) AS SELECT a, s FROM t WHERE a > 1; CREATE TEMP VIEW w AS FROM v JOIN u ON n = a", "SELECT v.n, (SELECT count(*) FROM w) FROM v ORDER BY 1"},
		{"CREATE VIEW v AS WITH c AS (FROM t) SELECT a FROM c", "WITH c AS (SELECT 7), v2 AS (FROM main.v) FROM v2, c ORDER BY ALL"},
		{"CREATE VIEW v AS FROM t", "WITH v AS (SELECT 7) FROM v"},
	} {
		q, err := Parse(t.Context(), db, c[0]+";\n"+c[1])
		if err != nil {
			t.Errorf("%s: %v", c, err)
			continue
		}
		query, err := q.ReplaceTableRefs(t.Context(), db, func(r *TableRef) string { return map[string]string{"t": "renamed"}[r.Name] })
		got := formatQueryResult(t, db, query)
		if err != nil || db.Exec(t.Context(), "BEGIN; "+c[0]) != nil {
			t.Fatal(c, err)
		}
		if want := formatQueryResult(t, db, c[1]); got != want || strings.Contains(want, "Error") {
			t.Errorf("%s became %s:\n got %s\nwant %s", c, query, got, want)
		}
		if err := db.Exec(t.Context(), "ROLLBACK"); err != nil {
			t.Fatal(err)
		}
		if strings.Count(query, "\n") != strings.Count(c[0], "\n")+1 {
			t.Errorf("%s became %q, which has other lines", c, query)
		}
	}
}

func TestMacroExpansion_KeepsMultilineStringsJoined(t *testing.T) {
	db := openTestDB(t)
	q, err := Parse(t.Context(), db, "CREATE MACRO m(x) AS 'a'\n'b' || x; SELECT m('c'\n'd') AS s")
	if err != nil {
		t.Fatal(err)
	}
	if got, want := formatQueryResult(t, db, q.tree.text), formatQueryResult(t, db, "SELECT 'abcd' AS s"); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestParse_RejectsInvalidScripts(t *testing.T) {
	db := openTestDB(t)
	growing := "CREATE MACRO m(x) AS " + strings.Repeat("x || ", 99) + "x; SELECT m(m('" + strings.Repeat("x", 200) + "'))"
	for sql, want := range map[string]string{
		"SELEC 1":                                 `syntax error at or near "SELEC"`,
		"SELECT 'éé' FROM":                        "LINE 1: SELECT 'éé' FROM\n" + strings.Repeat(" ", 24) + "^",
		"SELECT 1 'a":                             "unterminated",
		"SELECT 1 /* a":                           "unterminated",
		" ; -- nothing":                           "the query is empty",
		"SELECT 1; SELECT 2":                      "2 statements",
		".mode csv\nSELECT 1; SELECT 2":           "dot commands",
		"SET VARIABLE a = 1; SELECT 1":            "CREATE MACRO",
		"SET threads = 1; SELECT 1":               "SET is not supported: use --time-zone",
		"install excel; SELECT 1":                 "INSTALL is not supported",
		"EXPLAIN ANALYZE SELECT 1":                "--explain",
		"CREATE OR REPLACE TABLE x AS FROM t":     "CREATE TABLE is not supported",
		"CREATE SECRET (TYPE s3); FROM t":         "CREATE SECRET is not supported",
		"FROM parquet.`a/b`":                      "backticks",
		"COPY t TO 'x'":                           "sink",
		"WITH a AS (FROM t) DELETE FROM u":        "only a SELECT",
		"FROM other.t":                            "there is no schema other",
		"WITH t AS (SELECT 1) FROM main.t":        "hidden by the WITH query",
		"CREATE VIEW v AS FROM t":                 "a query must follow",
		"CREATE MACRO m AS 1; SELECT 1":           "write CREATE MACRO name(",
		"CREATE MACRO m(":                         "write CREATE MACRO name(",
		"CREATE VIEW":                             "write CREATE MACRO name(",
		"\nCREATE MACRO m() AS\n1 AND ; SELECT 1": "LINE 3:",
		"CREATE MACRO m() AS 1; CREATE MACRO M() AS 2; SELECT 1":     "exists already",
		"CREATE MACRO m(a, b := 1) AS a; SELECT m(c := 1)":           "call it as m(a, b := 1)",
		"CREATE MACRO m(a INT) AS a, (a TEXT) AS a; SELECT m(1)":     "several overloads",
		"CREATE MACRO m(a) AS sum(a); SELECT m(DISTINCT a) FROM t":   "can't have DISTINCT",
		"CREATE MACRO m(a) AS m(a); SELECT m(1)":                     "one uses itself",
		"CREATE VIEW v AS FROM v; FROM v":                            "one uses itself",
		"CREATE VIEW v AS FROM t; WITH t AS (SELECT 1) FROM v":       "a WITH query hides",
		"CREATE MACRO m() AS getenv('HOME'); SELECT m()":             "getenv is not allowed",
		"CREATE VIEW v AS SELECT current_setting('threads'); FROM v": "current_setting is not allowed",
		growing: "too often",
	} {
		if _, err := Parse(t.Context(), db, sql); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.100s: got %.300v, want %q", sql, err, want)
		}
	}
}

func TestCutCopy(t *testing.T) {
	for sql, want := range map[string]string{
		"FROM t -- COPY": `"FROM t -- COPY" <nil>`,
		"CREATE VIEW v AS FROM t;\ncopy\n(\nFROM v) TO 'a''b' ;":           `"CREATE VIEW v AS FROM t;\n\n\nFROM v" &{a'b []}`,
		`COPY t TO 'x' WITH (FORMAT csv, HEADER, PARTITION_BY (a, "B"))`:   `"FROM t" &{x [{format csv []} {header true []} {partition_by  [{ a []} { B []}]}]}`,
		`COPY main.t (a, b) TO STDOUT (DELIMITER E'\t', ROW_GROUP_SIZE 9)`: `"SELECT a, b FROM main.t" &{/dev/stdout [{delimiter ` + "\t" + ` []} {row_group_size 9 []}]}`,
		`COPY t TO E'\x41\101\q\''`:                                        `"FROM t" &{AAq' []}`,
		"COPY (SELECT $day) TO 'a/' || $day (FORMAT $f)":                   `"SELECT $day" &{a/it's [{format csv []}]}`,
		"COPY t TO ($day || '.csv')":                                       `"FROM t" &{it's.csv []}`,
		"COPY t TO ($day":                                                  "write COPY (query) TO",
		"COPY t TO $day ||":                                                "write COPY (query) TO",
		"COPY t TO 'x'; COPY t TO 'y'":                                     "a job has one output",
		"COPY t TO 'x'; FROM t":                                            "a job has one output",
		"COPY t TO ''":                                                     "write COPY (query) TO",
		"COPY t FROM 'x'":                                                  "COPY … FROM is not supported",
		"COPY t TO 'x' CSV HEADER":                                         "options in brackets",
		"COPY (FROM t TO 'x'":                                              "write COPY (query) TO",
		"COPY":                                                             "write COPY (query) TO",
		"COPY t TO 'x' (FORMAT = csv)":                                     "the option FORMAT of COPY needs one value",
	} {
		query, c, err := CutCopy(sql, map[string]string{"day": "it's", "f": "csv"})
		if got := fmt.Sprintf("%q %v", query, c); err == nil && got != want || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %s, %v, want %s", sql, got, err, want)
		}
	}
}
