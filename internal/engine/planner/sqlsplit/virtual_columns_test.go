//go:build cgo

package sqlsplit

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// TestVirtualColumns_MatchDuckDB checks that queries over files give the same results as in DuckDB, whose readers have
// the virtual column `filename`. In the queries, $ stands for the files.
func TestVirtualColumns_MatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	w := openTestDB(t)
	dir := t.TempDir()
	for name, text := range map[string]string{"1.csv": "id,k,n\n1,a,10\n2,b,20\n", "2.csv": "id,k,n\n3,a,30\n4,c,40\n"} {
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	files := "read_csv('" + dir + "/*.csv')"
	w.exec("CREATE TABLE input AS FROM " + files)
	in := Input{Columns: w.tableColumns("input"), VirtualColumns: []*workpb.Column{{Name: "filename", Type: "VARCHAR"}, {Name: "offset", Type: "BIGINT"}}}
	w.exec("CREATE TABLE z AS SELECT '" + dir + "/1.csv' AS filename, 1 AS one")
	z := "(SELECT '" + dir + "/1.csv' AS filename, 1 AS one) z"
	for _, query := range []string{
		"SELECT *, filename FROM $",
		"SELECT i.filename, i.* FROM $ i",
		"SELECT FileName FROM $",
		"SELECT COLUMNS(*), filename FROM $",
		"SELECT COLUMNS('[a-z]'), filename FROM $",
		"SELECT COLUMNS(lambda c: length(c) < 3), filename FROM $",
		"SELECT * LIKE '%', filename FROM $",
		"SELECT * EXCLUDE (id), filename FROM $",
		"SELECT * REPLACE (upper(k) AS k), filename FROM $",
		"SELECT * RENAME (k AS q), filename FROM $",
		"SELECT count(COLUMNS(*)), max(filename) FROM $",
		"SELECT i, filename FROM $ i",
		"SELECT unnest(i), filename FROM $ i",
		"SELECT i, filename FROM $ i(a, b)",
		"SELECT i, max(filename) FROM $ i GROUP BY i ORDER BY i DESC",
		"SELECT id, (SELECT i), filename FROM $ i WHERE i::VARCHAR NOT LIKE '%csv%'",
		"SELECT x, filename FROM $ i, LATERAL (SELECT to_json(i) AS x)",
		"SELECT filename FROM $ i JOIN (SELECT 1) ON i::VARCHAR NOT LIKE '%csv%'",
		"SELECT -id AS i, filename FROM $ i ORDER BY i",
		"SELECT list_transform([id], lambda i: i + 1), (SELECT i FROM range(1) r(i)), filename FROM $ i",
		"SELECT i, filename FROM $ i UNION ALL SELECT j, '' FROM $ j",
		"PIVOT (SELECT i, k, filename FROM $ i) ON k",
		"SELECT i, filename FROM $ i JOIN (VALUES (1)) v(i) ON v.i = id",
		"SELECT i.k, i, filename FROM $ i JOIN (VALUES (1)) v(j) ON v.j = id",
		"SELECT count(DISTINCT i), count(DISTINCT filename) FROM $ i",
		"SELECT filename, count(*) FROM $ GROUP BY ALL ORDER BY ALL",
		"SELECT DISTINCT filename FROM $ ORDER BY ALL",
		"SELECT id FROM $ ORDER BY filename DESC, id",
		"SELECT * FROM $ WHERE filename LIKE '%1.csv' ORDER BY ALL",
		"SELECT * FROM $ ORDER BY COLUMNS(*), filename",
		"SELECT * FROM (SELECT *, filename FROM $)",
		"WITH q AS (SELECT *, filename FROM $) SELECT filename, sum(n) FROM q GROUP BY filename",
		"SELECT filename, * FROM $ UNION ALL BY NAME SELECT * FROM $",
		"SELECT * FROM $ a JOIN $ b USING (filename)",
		"SELECT filename FROM $ a JOIN $ b USING (filename)",
		"SELECT a.*, b.filename FROM $ a NATURAL JOIN $ b",
		"SELECT * FROM $ i JOIN " + z + " USING (filename)",
		"SELECT * FROM " + z + " JOIN $ i USING (filename)",
		"SELECT * FROM " + z + " NATURAL JOIN $ i",
		"WITH q AS (SELECT * FROM $ i NATURAL JOIN (SELECT 'a' AS k, 1 AS one) z WHERE filename > '') SELECT count(*) FROM q",
		"SELECT i.*, i.filename, z.one FROM $ i NATURAL JOIN (SELECT 'a' AS k, 1 AS one) z",
		"SELECT * FROM $ i LEFT JOIN " + z + " USING (filename)",
		"SELECT * FROM $ i FULL JOIN " + z + " USING (filename)",
		"SELECT filename FROM $ i LEFT JOIN " + z + " USING (filename)",
		"SELECT * FROM $ i JOIN " + z + " ON i.filename = z.filename",
		"SELECT * FROM $ SEMI JOIN " + z + " USING (filename)",
		"SELECT x.filename, x.* FROM $ AS x(a, b)",
		"SELECT (SELECT filename), * FROM $",
		"SELECT *, list_transform([id], lambda v: v + 1), filename, (SELECT 5) FROM $",
		"SELECT * FROM $ WHERE EXISTS (SELECT 1 FROM (VALUES ('1')) v(c) WHERE filename LIKE '%' || c || '.csv')",
		"SELECT * FROM $ PIVOT (sum(n) FOR filename IN ('x', 'y'))",
		"SELECT * FROM $ PIVOT (sum(n) FOR k IN ('a', 'b') GROUP BY filename)",
		"SELECT * FROM (SELECT filename, * FROM $) PIVOT (sum(n) FOR k IN ('a', 'b'))",
		"PIVOT $ ON filename USING sum(n)",
		"PIVOT $ ON k USING sum(n) GROUP BY filename ORDER BY ALL",
		"PIVOT (SELECT *, filename FROM $) ON k USING sum(n)",
		"FROM (SUMMARIZE SELECT *, filename FROM $)",
	} {
		err := w.db.Exec(t.Context(), "CREATE OR REPLACE TABLE want AS "+strings.ReplaceAll(query, "$", files))
		want, failed := w.runQuery(t.Context(), "FROM want")
		if err = cmp.Or(err, failed); err != nil {
			t.Errorf("%s: DuckDB: %v", query, err)
			continue
		}
		d, err := Split(t.Context(), w.db, w.withPivotValues(strings.ReplaceAll(query, "$", "input")), in)
		if err != nil {
			t.Errorf("%s: %v", query, err)
			continue
		}
		if names := fmt.Sprint(d.BatchColumns); !strings.Contains(names, "filename") || strings.Contains(names, "offset") {
			t.Errorf("%s: needs %s", query, names)
		}
		if err := w.createBatchTable("SELECT *, filename FROM " + files); err != nil {
			t.Fatal(err)
		}
		err = w.db.Exec(t.Context(), strings.Join(append(d.SetupStatements, "CREATE OR REPLACE TABLE got AS "+d.WholeQuery), ";"))
		got, failed := w.runQuery(t.Context(), "FROM got")
		err = cmp.Or(err, failed)
		if err != nil {
			t.Errorf("%s: %v\nin %s", query, err, d.WholeQuery)
		} else if diff := diffResults(want, got, strings.Contains(query, "ORDER")); diff != "" {
			t.Errorf("%s: %s\nin %s", query, diff, d.WholeQuery)
		}
	}
	w.exec("DROP TABLE z; DROP TABLE want; DROP TABLE got")
}

func TestVirtualColumns_RejectPositionalReference(t *testing.T) {
	in := Input{Columns: []*workpb.Column{{Name: "a", Type: "BIGINT"}}, VirtualColumns: []*workpb.Column{{Name: "filename", Type: "VARCHAR"}}}
	_, err := Split(t.Context(), openTestDB(t).db, "SELECT #2, filename FROM input, range(1)", in)
	if err == nil || !strings.Contains(err.Error(), "write its name") {
		t.Error(err)
	}
}

// If DuckDB can run a query without a virtual column, the virtual column must not change that result.
func TestVirtualColumns_DoNotShadowOtherNames(t *testing.T) {
	w := openTestDB(t)
	w.exec(`CREATE TABLE input AS FROM (VALUES (1, 'x'), (2, 'y')) t(a, k); CREATE TABLE u AS SELECT 1 AS a, 'x' AS filename`)
	virtual := []*workpb.Column{{Name: "filename", Type: "VARCHAR"}, {Name: "offset", Type: "BIGINT"}}
	in := Input{Columns: w.tableColumns("input"), VirtualColumns: virtual, PerFileColumns: []string{"filename"}, OtherTables: []string{"u"}}
	// If a query does need a virtual column, the map's value is an equivalent query without virtual columns.
	// Otherwise it is empty.
	for query, same := range map[string]string{
		`SELECT a * 100 AS "offset" FROM input WHERE "offset" > 150`:                                          "",
		`SELECT a * 100 AS "offset", "offset" + 1 FROM input`:                                                 "",
		"SELECT k AS filename FROM input WHERE filename = 'x'":                                                "",
		"SELECT k AS filename, count(*) FROM input GROUP BY filename":                                         "",
		"SELECT filename.k, filename FROM input filename":                                                     "",
		"SELECT filename FROM input JOIN u USING (a) WHERE filename = 'x'":                                    "",
		"FROM u NATURAL JOIN input":                                                                           "",
		"SELECT (SELECT max(a) FROM input WHERE k = filename) FROM u":                                         "",
		"SELECT list_transform([k], lambda filename: filename || '!') FROM input":                             "",
		"PIVOT (SELECT a, k AS filename FROM input WHERE filename = 'x') ON a":                                "",
		`SELECT a * 100 AS "offset", filename FROM input WHERE "offset" > 150`:                                "SELECT 200 AS offset, 'f' AS filename",
		"SELECT input.filename AS f, u.filename AS g FROM input JOIN u USING (a)":                             "SELECT 'f' AS f, 'x' AS g",
		`SELECT -a AS "offset" FROM input WHERE "offset" < -1 UNION ALL SELECT max("offset")::INT FROM input`: "FROM (VALUES (-2), (7)) t(\"offset\")",
	} {
		d, err := Split(t.Context(), w.db, w.withPivotValues(query), in)
		if err != nil || d.FileCondition != "" || same == "" && len(d.BatchColumns) > len(in.Columns) {
			t.Errorf("%s: %+v, %v", query, d, err)
			continue
		}
		w.exec("CREATE OR REPLACE TABLE batch AS SELECT " + duckdb.ColumnNamesSQL(d.BatchColumns) + ` FROM input, (SELECT 'f' AS filename, 7::BIGINT AS "offset")`)
		w.exec(strings.Join(append(d.SetupStatements, "CREATE OR REPLACE TABLE got AS "+d.WholeQuery, "CREATE OR REPLACE TABLE want AS "+cmp.Or(same, query)), ";"))
		got, _ := w.runQuery(t.Context(), "FROM got")
		want, _ := w.runQuery(t.Context(), "FROM want")
		if diff := diffResults(want, got, false); diff != "" {
			t.Errorf("%s: %s\nin %s", query, diff, d.WholeQuery)
		}
	}
}
