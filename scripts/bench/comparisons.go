package main

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"strings"
)

// This file defines the comparisons that compare.go runs. Each has a name for the command line, a description, a
// generator of its input, and the programs to compare. For example, programsWithTargets(2.2, 1.4) sets the goal that
// Millrace is 2.2 times as fast as DuckDB, and 1.4 times as fast as Polars.

// The benchmarks' queries. Millrace, DuckDB and Polars all run the same SQL.
const (
	groupByKeySQL         = `SELECT key, count(*) AS n, sum(amount) AS total, min(price) AS low, max(price) AS high FROM input GROUP BY key ORDER BY key`
	selectThreeColumnsSQL = `SELECT key, amount, price FROM input`
	totalsByKindSQL       = `SELECT kind, count(*) AS n, sum(amount) AS total, max(price) AS high FROM input GROUP BY kind ORDER BY kind`
	countByKindSQL        = `SELECT kind, count(*) AS n FROM input GROUP BY kind ORDER BY kind`
	sumOneColumnSQL       = `SELECT sum(a) AS s FROM input`
	tpchQ1SQL             = `SELECT l_returnflag, l_linestatus, sum(l_quantity) AS sum_qty, sum(l_extendedprice) AS sum_base_price,
		sum(l_extendedprice * (1 - l_discount)) AS sum_disc_price, sum(l_extendedprice * (1 - l_discount) * (1 + l_tax)) AS sum_charge,
		avg(l_quantity) AS avg_qty, avg(l_extendedprice) AS avg_price, avg(l_discount) AS avg_disc, count(*) AS count_order
		FROM input WHERE l_shipdate <= DATE '1998-09-02'
		GROUP BY l_returnflag, l_linestatus ORDER BY l_returnflag, l_linestatus`
)

// textComparisons measure how fast text files are read. The argument "text" on the command line runs all
// of them.
var textComparisons = []comparison{
	{"csv16", "GROUP BY over 1 GB of CSV in 16 files", csvGenerator(16, "csv", ""),
		comparedQuery{sql: groupByKeySQL, inputFormat: "csv"}.programsWithTargets(2.2, 1.4)},
	{"csv1", "the same, one file", csvGenerator(1, "csv", ""),
		comparedQuery{sql: groupByKeySQL, inputFormat: "csv"}.programsWithTargets(1.8, 1.4)},
	{"quoted", "the same, 16 files, every text field quoted", csvGenerator(16, "csv", `"`),
		comparedQuery{sql: groupByKeySQL, inputFormat: "csv"}.programsWithTargets(1.5, 1.2)},
	{"gzip", "the same, 16 .csv.gz files", csvGenerator(16, "csv.gz", ""),
		comparedQuery{sql: groupByKeySQL, inputFormat: "csv"}.programsWithTargets(1, 1)},
	{"q1", "TPC-H query 1 over 860 MB of CSV in 16 files", (*bench).ensureLineItemFiles,
		comparedQuery{sql: tpchQ1SQL, inputFormat: "csv"}.programsWithTargets(1.8, 1.5)},
	{"convert", "three columns of 1 GB of CSV to Parquet, in order", csvGenerator(16, "csv", ""),
		comparedQuery{sql: selectThreeColumnsSQL, inputFormat: "csv", writesParquet: true}.programsWithTargets(1.3, 1)},
	{"jsonl", "three fields of 500 MB of JSON lines", (*bench).ensureLargeJSONFile,
		comparedQuery{sql: totalsByKindSQL, inputFormat: "ndjson"}.programsWithTargets(1.5, 2)},
	{"smalljson", "count by a field in 20,000 JSON files of 2 KB", (*bench).ensureSmallJSONFiles,
		comparedQuery{sql: countByKindSQL, inputFormat: "ndjson"}.programsWithTargets(3, 4)},
	{"words", "word count in a Go function, 1 GB, 3.5 million distinct words", (*bench).ensureWordFiles, []comparedProgram{
		{name: "Millrace", command: checksummedCommand("functions", "run --quiet --function words --output-format lines")},
		{name: "plain Go", targetSpeedup: 0.85, command: checksummedCommand("baseline", "words")},
	}},
}

var otherComparisons = []comparison{
	{"parquet", "GROUP BY over 16 Parquet files", (*bench).ensureParquetFiles,
		comparedQuery{sql: groupByKeySQL, inputFormat: "parquet"}.programsWithTargets(0.8, 0)},
	{"rewrite", "5 million rows from Parquet to Parquet (wanted: 1.3 of DuckDB's CPU time, 1.1 of its size)", (*bench).ensureOrdersTable,
		comparedQuery{sql: "SELECT *, amount * quantity AS total FROM input", inputFormat: "parquet", writesParquet: true}.programsWithTargets(0, 0)},
	{"start", "a job over one record, whole process", (*bench).ensureOneRowCSV,
		comparedQuery{sql: sumOneColumnSQL, inputFormat: "csv"}.programsWithTargets(0.5, 0)},
	{"sha256", "a CPU-bound Go function over 2 million lines", (*bench).ensureHexLineFiles, []comparedProgram{
		{name: "Millrace", command: checksummedCommand("functions", "run --quiet --function sha")},
		{name: "plain Go", targetSpeedup: 0.95, command: checksummedCommand("baseline", "sha")},
	}},
	{"gomap", "a Go function from structs to structs over 500 MB of JSON lines", (*bench).ensureLargeJSONFile, []comparedProgram{
		{name: "Millrace", command: checksummedCommand("functions", "run --quiet --function events --output-format json")},
	}},
	{"runs", "2,000 invocations of true", func(b *bench) (string, error) { return b.ensureNumberFile(2000) }, []comparedProgram{
		{name: "Millrace", command: func(b *bench, files string) *exec.Cmd {
			return exec.Command(b.binaryPath("millrace"), "run", "--quiet", "--each-line", "--command", "true {}", files)
		}},
		{name: "parallel", targetSpeedup: 3, installCheckCommand: []string{"parallel", "--version"}, installHint: "install GNU parallel",
			command: func(_ *bench, files string) *exec.Cmd {
				return exec.Command("sh", "-c", `parallel true :::: "$0"/*`, filepath.Dir(files))
			}},
	}},
	{"wc", "a program for each of 200 files", (*bench).ensureSmallTextFiles, []comparedProgram{
		{name: "Millrace", command: func(b *bench, files string) *exec.Cmd {
			return exec.Command(b.binaryPath("millrace"), "run", "--quiet", "--command", "wc -w", files)
		}},
		{name: "parallel", targetSpeedup: 1, installCheckCommand: []string{"parallel", "--version"}, installHint: "install GNU parallel",
			command: func(_ *bench, files string) *exec.Cmd {
				return exec.Command("sh", "-c", `parallel -k 'wc -w < {}' ::: "$0"/*`, filepath.Dir(files))
			}},
	}},
}

// checksummedCommand returns a command that runs a program built by bench, and pipes its long output through
// md5sum.
func checksummedCommand(program, args string) func(*bench, string) *exec.Cmd {
	return func(b *bench, files string) *exec.Cmd {
		return exec.Command("bash", "-o", "pipefail", "-c", `"$0" `+args+` "$1" | md5sum`, b.binaryPath(program), files)
	}
}

// comparedQuery is a SQL query that reads a table named input.
type comparedQuery struct {
	sql           string
	inputFormat   string // the format, such as "csv", which selects DuckDB's read_csv and Polars' scan_csv
	writesParquet bool   // write the result to a Parquet file, not to standard output
}

// programsWithTargets returns the programs that run the query: Millrace, DuckDB and Polars. The arguments are the
// goals. They say how many times faster than DuckDB and than Polars Millrace should be.
func (q comparedQuery) programsWithTargets(duckDBTarget, polarsTarget float64) []comparedProgram {
	return []comparedProgram{
		{name: "Millrace", command: q.millraceCommand},
		{name: "DuckDB", targetSpeedup: duckDBTarget, command: q.duckDBCommand},
		{name: "Polars", targetSpeedup: polarsTarget, command: q.polarsCommand,
			installCheckCommand: []string{"python3", "-c", "import polars"}, installHint: "python3 -m pip install polars"},
	}
}

func (q comparedQuery) millraceCommand(b *bench, files string) *exec.Cmd {
	cmd := exec.Command(b.binaryPath("millrace"), "run", "--quiet", "--sql", q.sql, files)
	if q.writesParquet {
		cmd.Args = append(cmd.Args, "--output", b.resultFilePath())
	}
	return cmd
}

// duckDBSQL returns the SQL with which DuckDB runs the query over the given files.
func (q comparedQuery) duckDBSQL(files string) string {
	return strings.Replace(q.sql, "FROM input", fmt.Sprintf("FROM read_%s('%s')", q.inputFormat, files), 1)
}

func (q comparedQuery) duckDBCommand(b *bench, files string) *exec.Cmd {
	sql := q.duckDBSQL(files)
	if q.writesParquet {
		sql = fmt.Sprintf("COPY (%s) TO '%s'", sql, b.resultFilePath())
	}
	return exec.Command(b.binaryPath("baseline"), "duckdb", sql)
}

func (q comparedQuery) polarsCommand(b *bench, files string) *exec.Cmd {
	options := ""
	write := "collect(engine='streaming').write_csv(sys.stdout)"
	if q.inputFormat == "csv" {
		options = ", try_parse_dates=True"
	}
	if q.writesParquet {
		write = "sink_parquet(sys.argv[3], compression='snappy')"
	}
	script := fmt.Sprintf("import sys, polars as pl; pl.scan_%s(sys.argv[1]%s).sql(sys.argv[2], table_name='input').%s", q.inputFormat, options, write)
	return exec.Command("python3", "-c", script, files, q.sql, b.resultFilePath())
}
