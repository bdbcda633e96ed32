package main

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

// The benchmarks' queries. Millrace, DuckDB and Polars all run the same SQL.
const (
	groupBy      = `SELECT key, count(*) AS n, sum(amount) AS total, min(price) AS low, max(price) AS high FROM input GROUP BY key ORDER BY key`
	threeColumns = `SELECT key, amount, price FROM input`
	threeFields  = `SELECT kind, count(*) AS n, sum(amount) AS total, max(price) AS high FROM input GROUP BY kind ORDER BY kind`
	byKind       = `SELECT kind, count(*) AS n FROM input GROUP BY kind ORDER BY kind`
	sumOfA       = `SELECT sum(a) AS s FROM input`
	tpchQ1       = `SELECT l_returnflag, l_linestatus, sum(l_quantity) AS sum_qty, sum(l_extendedprice) AS sum_base_price,
		sum(l_extendedprice * (1 - l_discount)) AS sum_disc_price, sum(l_extendedprice * (1 - l_discount) * (1 + l_tax)) AS sum_charge,
		avg(l_quantity) AS avg_qty, avg(l_extendedprice) AS avg_price, avg(l_discount) AS avg_disc, count(*) AS count_order
		FROM input WHERE l_shipdate <= DATE '1998-09-02'
		GROUP BY l_returnflag, l_linestatus ORDER BY l_returnflag, l_linestatus`
)

// textComparisons measure how fast text files are read. The argument "text" on the command line runs all
// of them.
var textComparisons = []comparison{
	{"csv16", "GROUP BY over 1 GB of CSV in 16 files", csvFiles(16, "csv", ""), query{sql: groupBy, reader: "csv"}.by(2.2, 1.4)},
	{"csv1", "the same, one file", csvFiles(1, "csv", ""), query{sql: groupBy, reader: "csv"}.by(1.8, 1.4)},
	{"quoted", "the same, 16 files, every text field quoted", csvFiles(16, "csv", `"`), query{sql: groupBy, reader: "csv"}.by(1.5, 1.2)},
	{"gzip", "the same, 16 .csv.gz files", csvFiles(16, "csv.gz", ""), query{sql: groupBy, reader: "csv"}.by(1, 1)},
	{"q1", "TPC-H query 1 over 860 MB of CSV in 16 files", (*bench).lineItems, query{sql: tpchQ1, reader: "csv"}.by(1.8, 1.5)},
	{"convert", "three columns of 1 GB of CSV to Parquet, in order", csvFiles(16, "csv", ""), query{sql: threeColumns, reader: "csv", parquet: true}.by(1.3, 1)},
	{"jsonl", "three fields of 500 MB of JSON lines", (*bench).jsonLines, query{sql: threeFields, reader: "ndjson"}.by(1.5, 2)},
	{"smalljson", "count by a field in 20,000 JSON files of 2 KB", (*bench).jsonFiles, query{sql: byKind, reader: "ndjson"}.by(3, 4)},
	{"words", "word count in a Go function, 1 GB, 3.5 million distinct words", (*bench).textFiles, []contender{
		{name: "Millrace", command: checksummed("functions", "run --quiet --function words --output-format lines")},
		{name: "plain Go", wanted: 0.85, command: checksummed("baseline", "words")},
	}},
}

var otherComparisons = []comparison{
	{"parquet", "GROUP BY over 16 Parquet files", (*bench).parquetFiles, query{sql: groupBy, reader: "parquet"}.by(0.8, 0)},
	{"rewrite", "5 million rows from Parquet to Parquet (wanted: 1.3 of DuckDB's CPU time, 1.1 of its size)", (*bench).orders,
		query{sql: "SELECT *, amount * quantity AS total FROM input", reader: "parquet", parquet: true}.by(0, 0)},
	{"start", "a job over one record, whole process", (*bench).oneLine, query{sql: sumOfA, reader: "csv"}.by(0.5, 0)},
	{"sha256", "a CPU-bound Go function over 2 million lines", (*bench).lineFiles, []contender{
		{name: "Millrace", command: checksummed("functions", "run --quiet --function sha")},
		{name: "plain Go", wanted: 0.95, command: checksummed("baseline", "sha")},
	}},
	{"runs", "2,000 invocations of true", func(b *bench) (string, error) { return b.numberFile(2000) }, []contender{
		{name: "Millrace", command: func(b *bench, files string) *exec.Cmd {
			return exec.Command(b.program("millrace"), "run", "--quiet", "--each-line", "--command", "true {}", files)
		}},
		{name: "parallel", wanted: 3, probe: []string{"parallel", "--version"}, install: "install GNU parallel", command: func(_ *bench, files string) *exec.Cmd {
			return exec.Command("sh", "-c", `parallel true :::: "$0"/*`, filepath.Dir(files))
		}},
	}},
	{"wc", "a program for each of 200 files", (*bench).smallTexts, []contender{
		{name: "Millrace", command: func(b *bench, files string) *exec.Cmd {
			return exec.Command(b.program("millrace"), "run", "--quiet", "--command", "wc -w", files)
		}},
		{name: "parallel", wanted: 1, probe: []string{"parallel", "--version"}, install: "install GNU parallel", command: func(_ *bench, files string) *exec.Cmd {
			return exec.Command("sh", "-c", `parallel -k 'wc -w < {}' ::: "$0"/*`, filepath.Dir(files))
		}},
	}},
}

// checksummed returns a command that runs a program built by bench, and pipes its long output through
// md5sum.
func checksummed(program, args string) func(*bench, string) *exec.Cmd {
	return func(b *bench, files string) *exec.Cmd {
		return exec.Command("bash", "-o", "pipefail", "-c", `"$0" `+args+` "$1" | md5sum`, b.program(program), files)
	}
}

// query is a SQL query that reads a table named input.
type query struct {
	sql     string
	reader  string // the format, such as "csv", which selects DuckDB's read_csv and Polars' scan_csv
	parquet bool   // write the result to a Parquet file, not to standard output
}

// by returns the programs that run the query: Millrace, DuckDB and Polars. The arguments are the goals. They say
// how many times faster than DuckDB and than Polars Millrace should be.
func (q query) by(duckdb, polars float64) []contender {
	return []contender{
		{name: "Millrace", command: q.millrace},
		{name: "DuckDB", wanted: duckdb, command: q.duckdb},
		{name: "Polars", wanted: polars, command: q.polars, probe: []string{"python3", "-c", "import polars"}, install: "python3 -m pip install polars"},
	}
}

func (q query) millrace(b *bench, files string) *exec.Cmd {
	cmd := exec.Command(b.program("millrace"), "run", "--quiet", "--sql", q.sql, files)
	if q.parquet {
		cmd.Args = append(cmd.Args, "--output", b.resultFile())
	}
	return cmd
}

// over returns the SQL with which DuckDB runs the query over the given files.
func (q query) over(files string) string {
	return strings.Replace(q.sql, "FROM input", fmt.Sprintf("FROM read_%s('%s')", q.reader, files), 1)
}

func (q query) duckdb(b *bench, files string) *exec.Cmd {
	sql := q.over(files)
	if q.parquet {
		sql = fmt.Sprintf("COPY (%s) TO '%s'", sql, b.resultFile())
	}
	return exec.Command(b.program("baseline"), "duckdb", sql)
}

func (q query) polars(b *bench, files string) *exec.Cmd {
	options := ""
	write := "collect(engine='streaming').write_csv(sys.stdout)"
	if q.reader == "csv" {
		options = ", try_parse_dates=True"
	}
	if q.parquet {
		write = "sink_parquet(sys.argv[3], compression='snappy')"
	}
	script := fmt.Sprintf("import sys, polars as pl; pl.scan_%s(sys.argv[1]%s).sql(sys.argv[2], table_name='input').%s", q.reader, options, write)
	return exec.Command("python3", "-c", script, files, q.sql, b.resultFile())
}
