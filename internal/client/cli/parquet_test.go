package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// queryDuckDB runs statements in plain DuckDB, and returns the last one's rows. DIR stands for the working folder.
func (w *workspace) queryDuckDB(statements ...string) string {
	w.Helper()
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		w.Fatal(err)
	}
	defer db.Close()
	var rows [][]string
	for _, statement := range statements {
		if rows, err = db.Rows(w.Context(), strings.ReplaceAll(statement, "DIR", filepath.ToSlash(w.dir))); err != nil {
			w.Fatal(err)
		}
	}
	return fmt.Sprint(rows)
}

func TestParquet_UsesRequestedCompressionAndRowGroups(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "n\n" + strings.Repeat("1\n", 5000)})
	const groups = "SELECT compression, row_group_num_rows FROM parquet_metadata('DIR/%s') ORDER BY row_group_id"
	w.want(w.run("", "run", "--sql", "FROM input", "a.csv", "-o", "a.parquet", "--compression", "zstd", "--row-group-size", "2100"), 0, "")
	w.want(w.run("", "run", "--sql", "FROM input", "a.csv", "-o", "out/", "--output-format=parquet", "--compression=none", "--row-group-size=4000"), 0, "")
	for path, want := range map[string]string{
		"a.parquet":     "[[ZSTD 2100] [ZSTD 2100] [ZSTD 800]]",
		"out/*.parquet": "[[UNCOMPRESSED 4000] [UNCOMPRESSED 1000]]",
	} {
		if got := w.queryDuckDB(fmt.Sprintf(groups, path)); got != want {
			t.Errorf("%s has %s, want %s", path, got, want)
		}
	}
	w.want(w.run("", "run", "--sql", "FROM input", "a.csv", "-o", "b.csv", "--compression=gzip"), 2, "", "-o out.csv.gz", "--input-compression")
}

func TestParquet_StatisticsDoNotHideNaN(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "x\n3.0\nnan\n3.0\n"})
	w.want(w.run("", "run", "--sql", "SELECT x, {'y': x::FLOAT} AS s FROM input", "a.csv", "-o", "a.parquet"), 0, "")
	if got := w.queryDuckDB("SELECT (SELECT count(*) FROM 'DIR/a.parquet' WHERE x != 3), (SELECT count(*) FROM 'DIR/a.parquet' WHERE s.y > 3)"); got != "[[1 1]]" {
		t.Errorf("DuckDB counts %s", got)
	}
}

func TestParquet_ReadsShreddedVariants(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	w.queryDuckDB("COPY (SELECT {'a': 1}::VARIANT AS v) TO 'DIR/a.parquet'", "COPY (SELECT {'b': [{'c': 'x'}]}::VARIANT AS v) TO 'DIR/b.parquet'")
	w.want(w.run("", "run", "-q", "--sql", "SELECT v, v.a AS a FROM input", "a.parquet", "b.parquet"), 0, "v,a\n{'a': 1},1\n{'b': [{'c': x}]},\n")
}

func TestHivePartitioning_ColumnsKeepTheirTypes(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "n,p\n1,9.5\n2,10.25\n"})
	const query = "SELECT max(p) AS p, any_value(typeof(k)) AS k FROM input"
	for format, want := range map[string]string{"parquet": "10.25,VARCHAR", "csv": "10.25,BIGINT"} {
		w.want(w.run("", "run", "--sql", "SELECT *, n::VARCHAR AS k FROM input", "a.csv", "-o", format, "--output-format", format, "--partition-by=p,k"), 0, "")
		w.want(w.run("", "run", "-q", "--sql", query, format), 0, "p,k\n"+want+"\n")
		w.want(w.run("", "run", "-q", "--sql", query, format, "--types", "p VARCHAR, k TINYINT"), 0, "p,k\n9.5,TINYINT\n")
	}
	w.want(w.run("", "run", "--sql", query, "parquet", "--types", "p INTEGER"), 1, "", `the column "p" has "10.25", which doesn't fit the type INTEGER`)
	w.want(w.run("", "run", "--sql", query, "parquet", "--types", "n DOUBLE"), 1, "", "the columns of folders, and n is not one of these")
}

// Workers encode the row groups of a single file, so the client gets little more than the file's bytes.
func TestParquet_WorkersEncodeRowGroupsOfSingleFile(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, nil).startCluster()
	c.startWorker("w1")
	c.queryDuckDB(`COPY (SELECT i, 'the key ' || hash(i) % 1000 AS key, CASE WHEN i % 7 > 0 THEN (hash(i, 2) % 500 / 100)::DECIMAL(5, 2) END AS price
		FROM range(300000) t(i)) TO 'DIR/a.parquet' (ROW_GROUP_SIZE 75_000)`)
	// save returns the job, and the number of its file's row groups.
	save := func(query string, flags ...string) (*pb.Job, string) {
		t.Helper()
		args := []string{"submit", "--wait", "--json", "--batch", "1/2", query, "a.parquet", "-o", "x.parquet", "--overwrite"}
		summary := &pb.Summary{}
		c.decodeProtoJSON(c.mustStdout(c.runClient(append(args, flags...)...)), summary)
		const sum = "SELECT count(*), bit_xor(hash(r)) FROM (SELECT *, row_number() OVER () FROM (%s)) r"
		want := c.queryDuckDB(fmt.Sprintf(sum, strings.Replace(query, "input", "'DIR/a.parquet'", 1)))
		if rows := c.queryDuckDB(fmt.Sprintf(sum, "FROM 'DIR/x.parquet'")); rows != want {
			t.Errorf("%s: the file has %s, want %s", query, rows, want)
		}
		return summary.GetJob(), c.queryDuckDB("SELECT num_row_groups FROM parquet_file_metadata('DIR/x.parquet')")
	}

	job, groups := save("FROM input")
	if groups != "[[2]]" {
		t.Errorf("two batches of 150,000 rows are in %s row groups", groups)
	}
	file, err := os.Stat(filepath.Join(c.dir, "x.parquet"))
	if err != nil || job.GetResultBytes() == 0 || job.GetResultBytes() > file.Size()*11/10 {
		t.Errorf("the client got %d bytes for the file %+v: %v", job.GetResultBytes(), file, err)
	}
	if c.mustStdout(c.runClient("result", job.GetId())) != c.mustStdout(c.run("", "run", "FROM input", "a.parquet")) {
		t.Error("the result differs as CSV")
	}
	if _, groups := save("FROM input WHERE i % 3 = 0"); groups != "[[1]]" {
		t.Errorf("100,000 rows are in %s row groups", groups)
	}
	if _, groups := save("FROM input", "--row-group-size", "200000"); groups != "[[2]]" {
		t.Errorf("there are %s row groups of 200,000 rows", groups)
	}
	save("FROM input LIMIT 130001")
}
