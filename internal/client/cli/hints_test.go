package cli

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// wantFailureWithHint runs a job that fails because of a mistake in its definition, and not because of bad records. It
// checks that the error has the given advice.
func (w *workspace) wantFailureWithHint(hint string, args ...string) {
	w.Helper()
	got := w.run("", append([]string{"run", "-q", "--retries", "0"}, args...)...)
	if got.exitStatus == 0 || !strings.Contains(got.stderr, hint) || strings.Contains(got.stderr, "--max-bad") {
		w.Errorf("%q: want a failure that names %q and not --max-bad, got status %d:\n%s", args, hint, got.exitStatus, got.stderr)
	}
}

func TestHints_ExplainCommandMistakes(t *testing.T) {
	// This test must not be parallel, because a script can't be executed while a child process of another test holds it
	// open for writing.
	w := newInProcessWorkspace(t, map[string]string{
		"a.txt": "one\n", "private.sh": "#!/bin/sh\ncat\n",
		"dos.sh": "#!/bin/sh\r\ncat\r\n", "env.sh": "#!/usr/bin/env sh\r\ncat\r\n", "lost.sh": "#!/no/such/shell\n",
	})
	for name, mode := range map[string]os.FileMode{"private.sh": 0o644, "dos.sh": 0o755, "env.sh": 0o755, "lost.sh": 0o755} {
		if err := os.Chmod(filepath.Join(w.dir, name), mode); err != nil {
			t.Fatal(err)
		}
	}
	for command, help := range map[string]string{
		"grep two": "--ok-exit 0,1", "wc | sort": "add --shell", "{} -l": "first word", "wc --nope": "arguments", "A=1 wc": "--env",
		"./private.sh": "chmod +x", "./dos.sh": "carriage return", "./env.sh": "carriage return", "./lost.sh": "interpreter",
	} {
		w.wantFailureWithHint(help, "--command", command, "a.txt")
	}
}

func TestHints_ExplainPathMistakes(t *testing.T) {
	w := newInProcessWorkspace(t, map[string]string{"a.txt": "one\n", "a.txt.gz": "this is plain text\n", "job.yaml": "input: a.txt\nsql: FROM input\n"})
	for path, help := range map[string]string{"a.txt.gz": "--input-compression none", "s3a://b/x": "write s3://", "::::": "--each-line", "~/*.txt": "$HOME"} {
		w.wantFailureWithHint(help, "--command", "cat", path)
	}
	w.wantFailureWithHint("ftp:// is not supported", "--command", "cat", "a.txt", "-o", "ftp://b/out")
	w.wantFailureWithHint("AWS_ENDPOINT_URL", "--command", "cat", "s3://b/x", "--endpoint-url", "http://host")
	w.wantFailureWithHint("it belongs under stages", "job.yaml")
}

func TestHints_ExplainQueryMistakes(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"a.csv": "id\n1\n"})
	w.wantFailureWithHint("customers.csv: no such file", "--sql", "FROM input JOIN 'customers.csv' USING (id)", "a.csv")
	w.wantFailureWithHint("--table orders=FILE", "--sql", "FROM orders", "a.csv")
	w.wantFailureWithHint("write gs://", "--sql", "FROM input, t", "--table", "t=gcs://b/t.csv", "a.csv")
}

func TestHints_OmitCredentialsInQueries(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	w.want(w.run("", "submit", "--server", "127.0.0.1:1", "CREATE SECRET (TYPE s3); SELECT 1"), 2, "", "AWS_PROFILE")
	for query, help := range map[string]string{
		"LOAD httpfs; CREATE SECRET (TYPE s3, SECRET 'hush'); SELECT 1": "AWS_SECRET_ACCESS_KEY",
		"CREATE PERSISTENT SECRET s (TYPE s3, SECRET 'hush'); SELECT 1": "AWS_SECRET_ACCESS_KEY",
		"SET s3_region = 'a'; SET s3_secret_access_key = 'hush'":        "AWS_REGION",
		"ATTACH 'dbname=a password=hush' AS p (TYPE postgres)":          "postgres://",
		"FROM 'https://host/a.csv?X-Amz-Signature=hush'":                "curl",
		"FROM read_csv('s3://id:hush@b/a.csv')":                         "environment",
	} {
		if got := w.run("", "run", query); !strings.Contains(got.stderr, help) || strings.Contains(got.stderr, "hush") {
			t.Errorf("%s: want %q and no secret, got:\n%s", query, help, got.stderr)
		}
	}
}

func TestCSV_ReportsSkippedPreambleAndComments(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "Sales of May\na,b\n1,2\n# checked\n3,4\n"})
	w.want(w.run("", "run", "--max-bad", "1", "--sql", "FROM input", "a.csv"), 0, "a,b\n1,2\n3,4\n",
		`skipped a preamble of 1 line in each file, starting with "Sales of May" in a.csv`, "skipped lines that begin with # as comments")
}

// Column types are guessed from a sample. If a later value could be misread in the guessed type, the job fails
// with an error that names the flag to use.
func TestSchemaInference_AmbiguousLateValueFailsJob(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	many := "a,b\n# checked\n" + strings.Repeat("x,1\n", 700_000)
	w := newWorkspace(t, map[string]string{"hash.csv": many + "#f00,2\n", "plus.csv": many + "y,+43\n"})
	w.want(w.run("", "run", "--sql", "SELECT sum(b) FROM input", "hash.csv"), 1, "", "--csv-comment '' reads them)\n  --max-bad")
	w.want(w.run("", "run", "--csv-comment", "#", "--sql", "SELECT sum(b) AS s FROM input", "hash.csv"), 0, "s\n700000\n")
	w.want(w.run("", "run", "--sql", "SELECT sum(b) FROM input", "plus.csv"), 1, "", "--types 'b VARCHAR'")
}

func TestHints_SuggestMaxBadOnlyIfSomeCallsSucceed(t *testing.T) {
	longtest.SkipCostly(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	w := newWorkspace(t, map[string]string{"a.txt": "1\nx\n", "f.py": "def parse(line):\n    int(line)\ndef typo(line):\n    lien\n"})
	w.want(w.run("", "run", "--python", "f.py:parse", "a.txt"), 1, "", "a.txt at line 2: ValueError", "line 2, in parse", `a.txt at line 2: "x"`, "--max-bad N")
	w.want(w.run("", "run", "--python", "f.py:typo", "a.txt", "--retries", "1", "--max-bad", "9"), 1, "", "no call succeeded", "NameError")
}
