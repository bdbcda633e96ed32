//go:build unix

package e2e

import (
	"os"
	"slices"
	"strings"
	"testing"
)

// When a query fails on a value, the error names the value, the file and the position.
func TestQuery_ErrorNamesValueAndFile(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"a.csv": "k,v\nx,1\n"})
	w.wantFailure(w.run("run", "--sql", "SELECT CAST(k AS INTEGER) AS i FROM input", "a.csv"), "Could not convert string 'x'", w.path("a.csv"))
	w.wantFailure(w.run("run", "--sql", "SELECT error('no such ' || k) FROM input", "a.csv"), "no such x", w.path("a.csv"))
	w.wantFailure(w.run("run", "--sql", "SELECT v + 9223372036854775807 AS s FROM input", "a.csv"), "Overflow", w.path("a.csv"))
}

// A query that exceeds the memory limit spills to disk, or fails with a clear error.
func TestQuery_SpillsToDiskUnderMemoryLimit(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"a.csv": "k,v\nx,1\n"})
	got := w.run("run", "-q", "--max-memory", "96MiB", "--sql",
		"SELECT count(*) AS n, max(s) AS m FROM (SELECT r, row_number() OVER (ORDER BY hash(r)) AS s FROM input, range(4000000) t(r))", "a.csv")
	w.wantSuccess(got, "n,m\n4000000,4000000\n")
}

func TestSink_ProtectsExistingFilesAndInput(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"in/a.txt": "a\n", "file": "dear\n", "full/x": "x\n"})
	run := func(args ...string) runResult {
		return w.run(append([]string{"run", "--command", "cat", "in/a.txt", "--output"}, args...)...)
	}
	if err := os.Mkdir(w.path("empty"), 0o755); err != nil {
		t.Fatal(err)
	}
	w.wantFailure(run("full"), "full is not empty (it holds x)")
	for _, more := range [][]string{nil, {"--overwrite"}} {
		w.wantFailure(run(append([]string{"file"}, more...)...), "file is a file")
		w.wantFailure(run(append([]string{"file/below"}, more...)...), "file")
	}
	w.wantFailure(run("in", "--overwrite"), "in holds", "a.txt", "is input")
	w.wantFailure(run(".", "--overwrite"), "is input")
	for name, text := range map[string]string{"file": "dear\n", "in/a.txt": "a\n", "full/x": "x\n"} {
		if got := w.read(name); got != text {
			t.Errorf("%s holds %q now", name, got)
		}
	}
	w.wantFailure(w.run("run", "--command", "false", "--retries", "0", "--output", "empty", "in/a.txt"), "exited with status 1")
	w.wantFailure(w.run("run", "--command", "sh -c 'cat; exit 1'", "--retries", "0", "--output", "none", "in/a.txt"), "exited with status 1")
	if got := strings.Join(w.listFolder("."), " "); got != "empty file full in" {
		t.Errorf("in the folder: %s", got)
	}
	w.wantSuccess(run("empty"), "")
	w.wantSuccess(run("full", "--overwrite"), "")
	w.wantSuccess(run("deep/er/out"), "")
	for _, folder := range []string{"empty", "full", "deep/er/out"} {
		if got := w.readCommittedOutput(folder); !slices.Equal(got, []string{"a\n"}) {
			t.Errorf("%s holds %q", folder, got)
		}
	}
}

// A job that fails late leaves the output folder's old content unchanged.
func TestSink_FailedOverwriteKeepsOldFiles(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"in/a.txt": "a\n", "in/b.txt": "b\n", "out/old.csv": "old\n", "out/_SUCCESS": ""})
	w.wantFailure(w.run("run", "--retries", "0", "--overwrite", "--output", "out", "--command", "grep a", "in"), "exited with status 1", "b.txt")
	// Ignore the staging folder, which is kept for a retry if a.txt finished before the failure.
	isStaging := func(name string) bool { return strings.HasPrefix(name, "_millrace-") }
	if got := strings.Join(slices.DeleteFunc(w.listFolder("out"), isStaging), " "); got != "_SUCCESS old.csv" {
		t.Errorf("out holds %s", got)
	}
	w.wantSuccess(w.run("run", "-q", "--overwrite", "--output", "out", "--command", "grep .", "in"), "")
	if got := w.readCommittedOutput("out"); !slices.Equal(got, []string{"a\n", "b\n"}) {
		t.Errorf("out holds %q", got)
	}
}
