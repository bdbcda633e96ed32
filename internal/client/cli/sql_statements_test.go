package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestReaderFunctions_MatchDuckDB(t *testing.T) {
	longtest.Skip(t)
	w, answer := newShopWorkspace(t)
	if err := os.Mkdir(filepath.Join(w.dir, "k=7"), 0o700); err != nil {
		t.Fatal(err)
	}
	for name, text := range map[string]string{
		"de.txt": "made today\n#x\nn|d|p\n'1|a'|31.01.2026|1.234,5\nNA|01.02.2026|2,5\n", "bare.csv": "1,a\n2,b\n", "latin.csv": "k\n\xe4\n",
		"k=7/h.csv": "a\n1\n", "short.csv": "a,b,c\n1,2,3\n4,5\n", "bad.csv": "a,b\n1,2\nx,3\n4,5,6\n7,8\n", "more.csv": "country,size\nFR,3\n",
		"e.jsonl": `{"a": 1, "b": {"c": 2}}` + "\n" + `{"a": 2, "z": 0}` + "\n", "list.json": `[{"a": 1}, {"a": 2}]`,
	} {
		w.writeFile(name, text)
	}
	for _, query := range []string{
		`SELECT n, d + 1 AS d, p FROM read_csv('de.txt', skip = 1, comment = '#', sep = '|', quote = '''', nullstr = ['NA'], header = true,
			dateformat = '%d.%m.%Y', decimal_separator = ',', thousands = '.', sample_size = -1)`,
		`SELECT *, typeof(id) AS t FROM read_csv('bare.csv', columns = {'id': 'TINYINT', 'the name': 'VARCHAR'}, auto_detect = false)
			JOIN read_csv_auto('bare.csv', names = ['id'], header := false, types = ['TINYINT']) USING (id), read_csv('latin.csv', encoding = 'latin-1') ORDER BY id`,
		`SELECT *, typeof(s.a) AS t FROM read_csv('short.csv', null_padding = true, all_varchar = true) s,
			read_csv('bad.csv', ignore_errors = true, dtypes = {'a': 'INT'}, delim = ',', escape = '', header = 1) b(x, y) ORDER BY ALL`,
		`SELECT * REPLACE (parse_filename(filename) AS filename) FROM read_csv(['more.csv', 'customers.csv'], union_by_name = true, filename = true) ORDER BY ALL`,
		`SELECT * REPLACE (parse_filename(f) AS f) FROM read_json('e.jsonl', columns = {a: 'DOUBLE'}, format = 'newline_delimited', filename = 'f')
			JOIN read_json_auto('list.json', format = 'array', records = true) USING (a), read_csv('lands/a.csv.gz', compression = 'gzip') ORDER BY ALL`,
		`SELECT count(*) AS n, count(DISTINCT a.filename) AS a, count(DISTINCT b.filename) AS b, max(year) AS y
			FROM read_parquet(['orders/year=2020/*', 'orders/year=2021/*'], filename = true, hive_partitioning = false) a
			JOIN parquet_scan('orders/*/*.parquet', filename = true) b USING (n)`,
		`SELECT (SELECT max(id) FROM 'customers.csv'), count(*) FROM 'more.csv'`,
		`SELECT *, parse_filename(h.filename) AS f FROM read_csv('k=7/h.csv', columns = {n: 'INT'}, header = true, hive_partitioning = true) h`,
		`SELECT 42, 'é', sum(i) FROM range(10) r(i)`,
		`PIVOT (VALUES ('a', 1), ('b', 2)) v(k, n) ON k USING sum(n)`,
	} {
		w.want(w.run("", "run", "--sql", query), 0, answer(query))
	}
	w.want(w.run("", "run", "--batch", "1/3", "--partitions", "2", "FROM range(2)"), 0, "range\n0\n1\n")
	w.want(w.run("", "run", "SELECT count(*) AS n FROM 'orders'"), 0, "n\n300\n")
	w.want(w.run("", "run", "--table", "t=bare.csv", "--partitions", "2", "SELECT EXISTS(SELECT EXISTS(FROM main.t))"), 0,
		"EXISTS(SELECT EXISTS(SELECT * FROM main.t))\ntrue\n")
	w.want(w.run("1;2\n", "run", "FROM read_csv('/dev/stdin', delim = ';', names = ['a', 'b'])"), 0, "a,b\n1,2\n")
}

func TestReaderFunctions_IgnoreErrorsStillWidensTypes(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "v,pad\n" + strings.Repeat("1,"+strings.Repeat("x", 1000)+"\n", 2200) + "0.5,x\n7,x,x\n"})
	w.want(w.run("", "run", "SELECT sum(v) AS s FROM read_csv('a.csv', ignore_errors = true)"), 0, "s\n2200.5\n")
}

func TestSQL_SplitsAggregatesInMacrosAndViews(t *testing.T) {
	w, answer := newShopWorkspace(t)
	const definitions = `CREATE MACRO mean(x) AS sum(x) / count(*); CREATE MACRO land(i) AS (SELECT country FROM 'customers.csv' WHERE id = i);
		CREATE MACRO orders(y) AS TABLE FROM read_parquet('orders/year=' || y || '/*.parquet'); CREATE VIEW late AS FROM orders('2021') WHERE n > 9;`
	for _, query := range []string{
		"SELECT id, mean(n) FROM late GROUP BY ALL ORDER BY ALL",
		"SELECT land(id), count(*) FROM late GROUP BY ALL ORDER BY ALL",
		"PIVOT late ON id USING sum(n) GROUP BY year",
	} {
		defined := strings.ReplaceAll(definitions, "CREATE", "CREATE OR REPLACE")
		w.want(w.run("", "run", "--batch", "1/3", definitions+query), 0, answer(defined+query))
	}
	if got := w.run("", "run", "--explain", "--batch", "1/3", definitions+"SELECT mean(n) FROM late"); !strings.Contains(got.stdout, "partial results are merged") {
		t.Errorf("the aggregate in the macro is not split: %+v", got)
	}
}

func TestSQL_CopyAppliesOrRejectsOptions(t *testing.T) {
	w, answer := newShopWorkspace(t)
	copied := func(statement, file, want string) {
		t.Helper()
		w.want(w.run("", "run", statement), 0, "")
		if got, err := os.ReadFile(filepath.Join(w.dir, file)); string(got) != want {
			t.Errorf("%s: got %q, %v, want %q", statement, got, err, want)
		}
	}
	copied("COPY (SELECT 'a;b' AS s, 1 AS n) TO 'out' (DELIMITER ';', HEADER false)", "out", "\"a;b\";1\n")
	copied("CREATE VIEW v AS SELECT 1 AS n; COPY v TO 'out' (FORMAT json)", "out", `{"n":1}`+"\n")
	w.want(w.run("", "run", "COPY 'customers.csv' TO 'c.csv.gz' (COMPRESSION gzip)"), 0, "")
	w.want(w.run("", "run", "COPY (FROM range(5000)) TO 'r.parquet' (COMPRESSION zstd, ROW_GROUP_SIZE 2_000)"), 0, "")
	const partition = "COPY (FROM input) TO 'by' (FORMAT parquet, PARTITION_BY (country)"
	w.want(w.run("", "run", partition+")", "customers.csv"), 0, "")
	w.wantFailureWithHint("overwrite", partition+")", "customers.csv")
	w.want(w.run("", "run", partition+", OVERWRITE)", "customers.csv"), 0, "")
	customers := answer("FROM 'customers.csv'")
	for query, want := range map[string]string{
		"FROM 'c.csv.gz'": customers, "SELECT id, country FROM 'by/*/*.parquet' ORDER BY id": customers,
		"SELECT count(*) AS n, min(compression) AS c FROM parquet_metadata('r.parquet')": "n,c\n3,ZSTD\n",
	} {
		if got := answer(query); got != want {
			t.Errorf("%s: got %q, want %q", query, got, want)
		}
	}
	for statement, help := range map[string]string{
		"COPY (SELECT 1) TO 'x.csv' (DATEFORMAT '%d')":         "the option DATEFORMAT is not supported",
		"COPY (SELECT 1) TO 'x.csv' (COMPRESSION gzip)":        "end it with .gz",
		"COPY (SELECT 1) TO 'x.csv' (FORMAT xlsx)":             "write csv, json",
		"COPY (SELECT 1) TO 'x/' (DELIMITER '|')":              "always have a header and commas",
		"COPY (SELECT 1) TO 'ftp://b/x.csv'":                   "ftp:// is not supported",
		"COPY (SELECT 1) TO './' (OVERWRITE)":                  "would remove all files",
		"COPY (SELECT 1) TO 'out' (OVERWRITE false)":           "already exists",
		"COPY (FROM read_csv(['c.csv.gz'])) TO './c.csv.gz'":   "also an input",
		"COPY (SELECT 1) TO 'x' (FORMAT parquet, APPEND true)": "add files to a folder",
	} {
		w.wantFailureWithHint(help, statement)
	}
	w.wantFailureWithHint("remove --output", "COPY (SELECT 1) TO 'x.csv'", "-o", "y.csv")
}

func TestCheck_ReportsQueryErrors(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"job.yaml": `stages:
  - {name: first, sql: "FROM read_csv('missing.csv', delim = ';')"}
  - sql: SELEC 1
  - repeat: {max_rounds: 2, stages: [{sql: FROM frist}], until: SELECT no_such(1)}
  - sql: COPY (FROM first) TO 'x.csv' (LEVEL 3)
`})
	w.want(w.run("", "check", "job.yaml"), 2, "",
		"job.yaml:3:10: stages[1].sql is wrong: Parser Error", "stages[2].repeat.stages[0].sql is wrong: there is no table \"frist\"",
		"stages[2].repeat.until is wrong: Catalog Error", "stages[3].sql is wrong: COPY: the option LEVEL")
	for query, help := range map[string]string{
		"FROM read_csv('a', delimm = ';')":                                    "the option delimm is not supported: did you mean",
		"FROM read_json('a', columns = {a: 'INT'}, hive_partitioning = true)": "hide the folder columns",
		"FROM read_parquet('a', header = true)":                               "the options are filename,",
		"FROM read_csv('a', quote = 'ab')":                                    "read_csv: quote",
		"FROM read_csv('a', header = 'maybe')":                                "the option header is \"maybe\"",
		"FROM read_csv('a', types = {'a': 'INT) --'})":                        "no type",
		"FROM read_csv(upper('a'))":                                           "must be a constant",
		"FROM read_csv([])":                                                   "must be a path",
		"FROM read_json('hdfs://x/a.json')":                                   "hdfs:// is not supported",
		"FROM read_json('a', records = false)":                                "the option records",
		"FROM ducklake_snapshots('a')":                                        "ducklake_snapshots is not supported: export",
		"FROM iceberg_scan('a', version = '2')":                               "the option version is not supported",
		"FROM postgres_scan('a', 'b', 'c')":                                   "?table=name",
		"FROM sqlite_scan('a', 'b')":                                          "sqlite_scan is not supported",
		"FROM parquet_metadata('a')":                                          "millrace describe",
		"FROM read_xlsx('a')":                                                 "read_xlsx is not supported",
		"FROM histogram_values(t, a)":                                         "SELECT histogram(x)",
		"CREATE VIEW v AS FROM glob('/*'); FROM v":                            "glob is not supported",
	} {
		w.want(w.run("", "check", query), 2, "", help)
	}
	w.want(w.run("", "check", "CREATE MACRO m(x) AS x + 1; COPY (SELECT m(a) FROM input, 'b.csv') TO 'c.csv'"), 0, "")
}
