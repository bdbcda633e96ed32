package cli

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// newShopWorkspace creates a workspace with orders in folders of Parquet files, and with smaller tables in text files.
// It also returns a function that gives plain DuckDB's result for a query.
func newShopWorkspace(t *testing.T) (w *workspace, answer func(query string) string) {
	skipWithoutSQL(t)
	w = newWorkspace(t, map[string]string{
		"customers.csv": "id,country\n0,AT\n1,DE\n2,AT\n", "lands/a.csv.gz": gzipped("country;name\nAT;Austria\n"), "lands/b.csv": "country;name\nDE;Germany\n",
		"rates.dat": `{"country": "AT", "rate": 2}` + "\n",
	})
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { db.Close() })
	exec := func(statement string) {
		if err := db.Exec(t.Context(), statement); err != nil {
			t.Fatal(err)
		}
	}
	// Give DuckDB a simple path to the files, because it derives columns from the names of all parent folders.
	plain := filepath.Join(t.TempDir(), "shop")
	if err := os.Symlink(w.dir, plain); err != nil {
		t.Fatal(err)
	}
	exec(fmt.Sprintf("SET file_search_path = '%s'; COPY (SELECT i AS n, i %% 4 AS id, 2020 + i %% 3 AS year FROM range(300) r(i)) TO '%[1]s/orders' (FORMAT parquet, PARTITION_BY year)", plain))
	return w, func(query string) string {
		path := filepath.Join(t.TempDir(), "answer.csv")
		last := strings.LastIndexByte(query, ';') + 1 // the final statement follows any macros and views
		if !strings.HasPrefix(query, "CREATE") {
			last = 0
		}
		exec(query[:last] + "COPY (" + query[last:] + ") TO '" + path + "'")
		text, err := os.ReadFile(path)
		if err != nil || strings.Count(string(text), "\n") < 2 {
			t.Fatalf("%s: %q, %v", query, text, err)
		}
		return string(text)
	}
}

const salesByCountryQuery = `SELECT name, year, sum(o.n) AS total FROM 'orders/*/*.parquet' o JOIN 'customers.csv' ON o.id = customers.id
	JOIN read_csv('lands/*') l USING (country) WHERE year > 2020 GROUP BY ALL ORDER BY ALL`

func TestQueryTables_ReadFilesNamedInSQL(t *testing.T) {
	longtest.SkipCostly(t)
	w, answer := newShopWorkspace(t)
	for _, c := range []struct {
		query, duckdb string
		args          []string
	}{
		{query: salesByCountryQuery, args: []string{"--batch", "1/3"}},
		{query: `SELECT count(*) AS n, max(rate) AS r FROM read_json('rates.dat') FULL JOIN"customers.csv"USING (country)`},
		{query: salesByCountryQuery, args: []string{"--partitions", "3", "--batch", "50"}},
		{query: `PIVOT (FROM 'customers.csv' JOIN 'lands/b.csv' USING (country)) ON name USING sum(id)`},
		{
			query: `WITH o AS (FROM o WHERE n > 9) SELECT year, count(*) AS k FROM o JOIN c USING (id) GROUP BY ALL ORDER BY ALL`, args: []string{"--table", "o=orders", "--table", "c=customers.csv", "--table", "unused=missing"},
			duckdb: `SELECT year, count(*) AS k FROM 'orders/*/*.parquet' JOIN 'customers.csv' USING (id) WHERE n > 9 GROUP BY ALL ORDER BY ALL`,
		},
		{
			query: `SELECT country, min(year) AS y, count(*) AS k FROM input JOIN 'orders/' USING (id) GROUP BY ALL ORDER BY ALL`, args: []string{"customers.csv"},
			duckdb: `SELECT country, min(year) AS y, count(*) AS k FROM 'customers.csv' JOIN 'orders/*/*.parquet' USING (id) GROUP BY ALL ORDER BY ALL`,
		},
		{ // input flags apply to every table of a matching format
			query: `SELECT c.id || 'x' AS v, typeof(c.id) AS t, count(*) AS k FROM 'orders/' o, 'customers.csv' c, 'rates.dat' GROUP BY ALL ORDER BY ALL`, args: []string{"--types", "id VARCHAR", "--csv-delimiter", ","},
			duckdb: `SELECT id || 'x' AS v, 'VARCHAR' AS t, 300 AS k FROM 'customers.csv' ORDER BY ALL`,
		},
		{
			query: `SELECT column1 FROM input, 'lands/b.csv' WHERE id = 0`, args: []string{"customers.csv", "--table-option", "lands/b.csv.csv-header=false"},
			duckdb: `SELECT column1 FROM read_csv('lands/b.csv', header = false)`,
		},
	} {
		w.want(w.run("", append([]string{"run", "--sql", c.query}, c.args...)...), 0, answer(cmp.Or(c.duckdb, c.query)))
	}
	w.want(w.run("", "run", "--sql", "SELECT DISTINCT filename FROM 'lands/*' ORDER BY 1"), 0, "filename\nlands/a.csv.gz\nlands/b.csv\n")
	w.want(w.run("", "run", "--sql", "FROM 'customers.csv'", "-o", "c.arrow"), 0, "")
	w.want(w.run("", "run", "--sql", strings.Replace(salesByCountryQuery, "'customers.csv'", "'c.arrow' customers", 1)), 0, answer(salesByCountryQuery))
}

func TestQueryTables_MistakesGetHints(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.csv": "id\n1\n", "b.csv": "n\n1\n", "job.yaml": "stages: [{sql: FROM t}]\ntables: {t: a.csv}\ntable_options: {t: {files: [x], csv: {quote: ab}}}\n"})
	skipWithoutSQL(t)
	w.wantFailureWithHint("there is no table", "--sql", "FROM orders")
	w.wantFailureWithHint("iceberg_snapshots is not supported", "--sql", "FROM iceberg_snapshots('t')")
	w.wantFailureWithHint("no input", "--sql", "FROM input, 'a.csv'")
	w.wantFailureWithHint("no input", "--follow", "--sql", "FROM 'a.csv'")
	w.wantFailureWithHint("hdfs:// is not supported", "--sql", "FROM 'hdfs://b/a.csv'")
	w.wantFailureWithHint("--table-option 'b.FLAG=VALUE'", "--sql", "FROM input, b", "--table", "b=*.csv", "a.csv")
	w.wantFailureWithHint("only in case", "--sql", "FROM a", "--table", "a=a.csv", "--table", "A=b.csv")
	w.wantFailureWithHint("names no table", "--sql", "FROM 'a.csv'", "--table-option", "b.types=id INT")
	w.wantFailureWithHint("TABLE.FLAG=VALUE", "--sql", "FROM 'a.csv'", "--table-option", "a.csv.output=x")
	w.wantFailureWithHint("there is no column di", "--sql", "FROM 'a.csv'", "--types", "di INT")
	w.wantFailureWithHint("also an input", "--sql", "FROM 'a.csv'", "-o", "a.csv")
	w.want(w.run("", "run", "job.yaml"), 2, "", "can only be used with the job's source", "table_options.t.csv.quote")
}

func TestQueryTables_LateValueRestartsJob(t *testing.T) {
	skipWithoutSQL(t)
	const rows = 17_000 // more than a table's sample
	w := newWorkspace(t, map[string]string{"a.txt": "x\n", "t.csv": "v,pad\n" + strings.Repeat("1,"+strings.Repeat("x", 1000)+"\n", rows) + "0.5,x\n"})
	w.want(w.run("", "run", "--sql", "SELECT sum(v) AS s FROM input, 't.csv'", "a.txt"), 0, fmt.Sprintf("s\n%d.5\n", rows), "--table-option 't.csv.types=v DOUBLE'")
}

func TestQueryTables_AreUploadedOrConfinedOnCluster(t *testing.T) {
	longtest.Skip(t)
	w, answer := newShopWorkspace(t)
	c := w.startCluster()
	c.startWorker("w")
	c.want(c.runClient("submit", "--wait", "--sql", salesByCountryQuery), 0, answer(salesByCountryQuery))

	outside := t.TempDir() // outside the worker's data root
	for name, text := range map[string]string{"1.csv": "id,secret\n1,a\n", "k.csv": "id,secret\n2,b\n"} {
		if err := os.WriteFile(filepath.Join(outside, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.Symlink(outside, filepath.Join(w.dir, "link")); err != nil {
		t.Skip("no links here:", err)
	}
	joined := "SELECT secret, count(*) AS k FROM '" + outside + "/*.csv' JOIN 'orders/*/*.parquet' USING (id) GROUP BY ALL ORDER BY ALL"
	c.want(c.runClient("submit", "--wait", "--upload", "--sql", joined), 0, answer(joined))
	scanned := "SELECT secret, count(n) AS k FROM '" + outside + "/*.csv' FULL JOIN 'orders/*/*.parquet' USING (id) GROUP BY ALL ORDER BY ALL"
	c.want(c.runClient("submit", "--wait", "--upload", "--partitions", "2", "--sql", scanned), 0, answer(scanned))
	const defined = "CREATE MACRO twice(x) AS 2 * x; "
	called := "SELECT twice(n) AS k, s FROM read_csv(['" + outside + "/1.csv', '" + outside + "/k.csv'], names = ['n', 's'], header = true) ORDER BY ALL"
	c.want(c.runClient("submit", "--wait", "--upload", "--sql", defined+called), 0, "k,s\n2,a\n4,b\n")
	c.want(c.runClient("submit", "--wait", "--sql", defined+called), 1, "", "outside")
	c.want(c.runClient("submit", "--wait", "--sql", defined+"SELECT twice(21) AS n"), 0, "n\n42\n")
	// The worker has not kept the macro of the previous job.
	c.want(c.runClient("submit", "--wait", "--sql", "SELECT twice(21)"), 1, "", "twice does not exist")
	// The first file name has a Kelvin sign (U+212A) instead of k, and is declared as a table. DuckDB treats the
	// two names as different. So k.csv must not be mistaken for that table, but be refused as a file outside the
	// data root.
	hidden := "SELECT 1 FROM input, \"" + outside + "/\u212a.csv\", (FROM VALUES (1) v(x), \"" + outside + "/k.csv\") WHERE missing"
	c.want(c.runClient("submit", "--wait", "--table", outside+"/\u212a.csv=customers.csv", "--sql", hidden, "customers.csv"), 1, "", "outside")
	for _, query := range []string{joined, "FROM 'link/1.csv'", "FROM 'customers.csv', read_csv('" + outside + "/1.csv')"} {
		c.want(c.runClient("submit", "--wait", "--sql", query), 1, "", "outside")
	}
}
