//go:build unix

package main_test

import (
	"os"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// A query is refused before any batch runs if it is invalid, or if it accesses anything other than its input.
func TestQueriesThatAreRefused(t *testing.T) {
	t.Parallel()
	needSQL(t)
	for query, said := range map[string][]string{
		"SELEC * FROM input":                       {`syntax error at or near "SELEC"`, "LINE 1: SELEC * FROM input", "^"},
		"SELECT * FROM input WHERE":                {"syntax error", "LINE 1"},
		"SELECT nope FROM input":                   {`"nope" not found`, `"k"`, "LINE 1: SELECT nope FROM input", "               ^"},
		"SELECT k\nFROM input\nWHERE nope > 1":     {"LINE 3: WHERE nope > 1"},
		"SELECT nofunction(k) FROM input":          {"nofunction", "does not exist"},
		"SELECT sum(k) FROM input":                 {"sum(VARCHAR)"},
		"SELECT k, count(*) FROM input":            {`"k" must appear in the GROUP BY`},
		"SELECT * FROM other":                      {`no table "other"`},
		"SELECT 1":                                 {"reads no data", "FROM input"},
		"SELECT * FROM input, batch":               {"both input and batch"},
		"SELECT * FROM input WHERE k = $1":         {"parameter"},
		"SELECT 1 FROM input; SELECT 2 FROM input": {"2 statements"},
		"SELECT 1 FROM input; DROP TABLE input":    {"2 statements"},
		";":                                        {"the query is empty"},
		"ATTACH 'stolen'":                          {"is not supported"},
		"INSTALL httpfs":                           {"is not supported"},
		"LOAD httpfs":                              {"is not supported"},
		"PRAGMA database_list":                     {"is not supported"},
		"SET threads = 4":                          {"is not supported"},
		"CREATE TABLE x AS SELECT * FROM input":    {"is not supported"},
		"INSERT INTO input VALUES (1)":             {"is not supported"},
		"EXPORT DATABASE 'stolen'":                 {"is not supported"},
		"EXPLAIN (FORMAT json) FROM input":         {"is not supported"},
		"CALL pragma_version()":                    {"is not supported"},
		"CREATE MACRO m() AS getenv('HOME'); SELECT m() FROM input": {"function getenv is not allowed"},
		"SELECT * FROM input, secret.txt":                           {"there is no schema"},
		"SELECT (FROM read_text('secret')) FROM input":              {"function read_text is not supported"},
		"SELECT * FROM input, glob('*')":                            {"function glob is not supported"},
		"SELECT * FROM input, query('SELECT 1')":                    {"function query is not supported"},
		"SELECT * FROM input, duckdb_settings()":                    {"function duckdb_settings is not supported"},
		"SELECT * FROM information_schema.tables, input":            {"there is no schema"},
		"SELECT getenv('HOME') FROM input":                          {"function getenv is not allowed"},
		"WITH x AS (FROM read_blob('secret')) FROM x, input":        {"function read_blob is not supported"},
	} {
		t.Run(query, func(t *testing.T) {
			w := parallel(t, map[string]string{"a.csv": "k,v\nx,1\n", "secret": "secret\n", "secret.csv": "s\nsecret\n"})
			got := w.run("run", "--sql", query, "--json", "--output", "out", "a.csv")
			w.want(got, 1, got.stdout, said...)
			if s := w.summary(got.stdout).GetJob(); s.GetStats().GetBatchesDone() != 0 || s.GetStats().GetRetries() != 0 || s.GetState() != pb.JobState_JOB_STATE_FAILED {
				t.Errorf("%+v", s)
			}
			if left := strings.Join(w.list("."), " "); left != "a.csv secret secret.csv" {
				t.Errorf("in the folder: %s", left)
			}
		})
	}
}

// When a query fails on a value, the error names the value, the file and the position.
func TestQueriesThatFailOnAValue(t *testing.T) {
	needSQL(t)
	w := parallel(t, map[string]string{"a.csv": "k,v\nx,1\n"})
	w.fails(w.run("run", "--sql", "SELECT CAST(k AS INTEGER) AS i FROM input", "a.csv"), "Could not convert string 'x'", w.path("a.csv"))
	w.fails(w.run("run", "--sql", "SELECT error('no such ' || k) FROM input", "a.csv"), "no such x", w.path("a.csv"))
	w.fails(w.run("run", "--sql", "SELECT v + 9223372036854775807 AS s FROM input", "a.csv"), "Overflow", w.path("a.csv"))
}

// A query that exceeds the memory limit spills to disk, or fails with a clear error.
func TestLittleMemory(t *testing.T) {
	needSQL(t)
	w := parallel(t, map[string]string{"a.csv": "k,v\nx,1\n"})
	got := w.run("run", "-q", "--max-memory", "96MiB", "--sql",
		"SELECT count(*) AS n, max(s) AS m FROM (SELECT r, row_number() OVER (ORDER BY hash(r)) AS s FROM input, range(4000000) t(r))", "a.csv")
	w.done(got, "n,m\n4000000,4000000\n")
}

func TestOutputFolders(t *testing.T) {
	w := parallel(t, map[string]string{"in/a.txt": "a\n", "file": "dear\n", "full/x": "x\n"})
	run := func(args ...string) outcome {
		return w.run(append([]string{"run", "--command", "cat", "in/a.txt", "--output"}, args...)...)
	}
	if err := os.Mkdir(w.path("empty"), 0o755); err != nil {
		t.Fatal(err)
	}
	w.fails(run("full"), "full is not empty (it holds x)")
	for _, more := range [][]string{nil, {"--overwrite"}} {
		w.fails(run(append([]string{"file"}, more...)...), "file is a file")
		w.fails(run(append([]string{"file/below"}, more...)...), "file")
	}
	w.fails(run("in", "--overwrite"), "in holds", "a.txt", "is input")
	w.fails(run(".", "--overwrite"), "is input")
	for name, text := range map[string]string{"file": "dear\n", "in/a.txt": "a\n", "full/x": "x\n"} {
		if got := w.read(name); got != text {
			t.Errorf("%s holds %q now", name, got)
		}
	}
	w.fails(w.run("run", "--command", "false", "--retries", "0", "--output", "empty", "in/a.txt"), "exited with status 1")
	w.fails(w.run("run", "--command", "sh -c 'cat; exit 1'", "--retries", "0", "--output", "none", "in/a.txt"), "exited with status 1")
	if got := strings.Join(w.list("."), " "); got != "empty file full in" {
		t.Errorf("in the folder: %s", got)
	}
	w.done(run("empty"), "")
	w.done(run("full", "--overwrite"), "")
	w.done(run("deep/er/out"), "")
	for _, folder := range []string{"empty", "full", "deep/er/out"} {
		if got := w.written(folder); !slices.Equal(got, []string{"a\n"}) {
			t.Errorf("%s holds %q", folder, got)
		}
	}
}

// A job that fails late leaves the output folder's old content unchanged.
func TestOverwritingWaitsForSuccess(t *testing.T) {
	w := parallel(t, map[string]string{"in/a.txt": "a\n", "in/b.txt": "b\n", "out/old.csv": "old\n", "out/_SUCCESS": ""})
	w.fails(w.run("run", "--retries", "0", "--overwrite", "--output", "out", "--command", "grep a", "in"), "exited with status 1", "b.txt")
	// Ignore the staging folder, which is kept for a retry if a.txt finished before the failure.
	isStaging := func(name string) bool { return strings.HasPrefix(name, "_millrace-") }
	if got := strings.Join(slices.DeleteFunc(w.list("out"), isStaging), " "); got != "_SUCCESS old.csv" {
		t.Errorf("out holds %s", got)
	}
	w.done(w.run("run", "-q", "--overwrite", "--output", "out", "--command", "grep .", "in"), "")
	if got := w.written("out"); !slices.Equal(got, []string{"a\n", "b\n"}) {
		t.Errorf("out holds %q", got)
	}
}
