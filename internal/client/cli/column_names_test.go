package cli

import (
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// The names that Millrace adds don't hide the user's names, and all batches see the same current time.
func TestColumnNames_AreNotHiddenAndClockIsConstant(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"t.csv": "a,b\n1,30\n2,20\n3,10\n4,1000\n5,1000\n6,1000\n7,1000\n", "u.csv": "a,today\n2,2020-01-01\n3,2020-01-01\n",
		"days/day=2020-01-01/x.csv": "n\n1\n", "days/day=2999-01-01/x.csv": "n\n2\n",
		"own/1.csv": "filename\nx\n", "own/2.csv": "filename\nx\n",
		"i.csv": "d,h\n0,30\n0,50\n1,0\n1,1\n",
	})
	for _, c := range []struct{ input, query, want, note string }{
		{"t.csv", "SELECT count(*) AS n FROM input JOIN 'u.csv' USING (a) WHERE today < DATE '2021-01-01'", "n\n2\n", ""},
		{"t.csv", `SELECT a*100 AS "offset" FROM input WHERE "offset" BETWEEN 50 AND 250`, "offset\n100\n200\n", ""},
		{"own", "SELECT count(*) AS n FROM input WHERE filename = 'x'", "n\n2\n", ""},
		{"t.csv", "SELECT count(DISTINCT (a > 0, now(), current_localtimestamp(), ago(INTERVAL 1 DAY))::VARCHAR) AS n FROM input", "n\n1\n", ""},
		{"days", "SELECT n FROM input WHERE day > current_date", "n\n2\n", ": 1 record,"},
		{"i.csv", "SELECT h FROM input ORDER BY to_days(d::INT) + to_hours(h)", "h\n0\n1\n30\n50\n", ""},
		{"t.csv", "WITH RECURSIVE r(n) AS (SELECT 1 UNION SELECT a + 1 FROM r, input WHERE a = n) SELECT max(n) AS n FROM r", "n\n8\n", ""},
	} {
		w.want(w.run("", "run", "--batch", "1/3", "--partitions", "2", "--sql", c.query, c.input), 0, c.want, c.note)
	}
}

// DuckDB ignores case only for ASCII letters, so Ö and ö are different column names.
func TestColumnNames_NonASCIILettersAreCaseSensitive(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "Ö,ö\n1,2\n"})
	w.want(w.run("", "run", "-q", "--types", "ö DOUBLE", "--sql", "FROM input", "a.csv"), 0, "Ö,ö\n1,2.0\n")
	w.want(w.run("", "run", "-q", "--partition-by", "ö", "--sql", "FROM input", "a.csv", "-o", "out"), 0, "")
	w.want(w.run("", "run", "-q", "--sql", "FROM input", "out"), 0, "Ö,ö\n1,2\n")
}

// A file may have columns with the names that DuckDB and Millrace use internally.
func TestColumnNames_MayEqualInternalNames(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "file_index,filename_1,d\n1,x,1\n1,y,2\n"})
	w.want(w.run("", "run", "-q", "--sql", "FROM input", "a.csv", "--partition-by", "d", "--output-format", "parquet", "-o", "o[1]"), 0, "")
	w.want(w.run("", "run", "-q", "--batch", "1/1", "--sql", "SELECT *, filename[6:8] AS f FROM input", "o[1]"), 0, "file_index,filename_1,d,f\n1,x,1,d=1\n1,y,2,d=2\n")
	w.want(w.run("__time,__window\n2026-01-01 10:00:01,5\n2026-01-01 10:00:02,7\n", "run", "-q", "--follow", "--format", "csv", "--output-format", "csv",
		"--sql", "SELECT median(__window) AS m FROM input GROUP BY time_bucket(INTERVAL 1 HOUR, __time, current_date::TIMESTAMP)", "-"), 0, "m\n6.0\n")
}

// If a query scans its input twice, the batch is stored first. Only the columns that the query reads are stored.
func TestSQL_MaterializedBatchIgnoresUnreadColumns(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "a,b\n1,x\n"})
	query := "SELECT count(*) AS n FROM (FROM input) x JOIN input y USING (a)"
	w.want(w.run("", "run", "-q", "--types", "b BIGINT", "--sql", query, "a.csv"), 0, "n\n1\n")
}
