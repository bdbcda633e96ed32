package cli

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestSuggestions_OmitDissimilarNames(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for _, line := range []string{"run --rate", "run --cron", "run --param", "head", "sql"} {
		if got := w.run("", strings.Fields(line)...); got.exitStatus != 2 || strings.Contains(got.stderr, "did you mean") {
			t.Errorf("%s: %+v", line, got)
		}
	}
	w.want(w.run("", "run", "--folow"), 2, "", `did you mean "--follow"?`)
}

func TestRun_AcceptsQueryOrSQLFileAsArgument(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "n\n1\n2\n", "wrong.sql": "-- all of m\nSELECT n,\n  m\nFROM input;\n"})
	w.want(w.run("", "run", "-- a = comment\nSELECT sum(n) AS s FROM 'a.csv'"), 0, "s\n3\n")
	w.want(w.run("", "run", "wrong.sql", "a.csv"), 1, "", "wrong.sql:3:3: Binder Error")
	w.want(w.run("", "get", "--explain", "wrong.sql", "a.csv"), 2, "", "millrace run --explain")
	w.want(w.run("", "FROM 'a.csv'"), 2, "", "millrace run QUERY")
}

func TestSubmit_SuggestsUploadForUnreachableInput(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	elsewhere := newSerialWorkspace(t, map[string]string{"a.csv": "n\n1\n"}).dir
	c := newWorkspace(t, map[string]string{"b.csv": "n\n1\n", "q.sql": "SELECT n FROM input"}).startCluster()
	c.startWorker("w")
	c.want(c.runClient("submit", "--wait", "q.sql", elsewhere+"/a.csv"), 1, "", "--data-root", "--upload")
	c.want(c.runClient("submit", "--wait", "q.sql", elsewhere+"/a.csv", "--upload"), 0, "n\n1\n")
	if got := c.runClient("submit", "--wait", "q.sql", "b.csv", "-o", elsewhere+"/out/"); got.exitStatus != 1 || strings.Contains(got.stderr, "--upload") {
		t.Errorf("an upload doesn't help the output: %+v", got)
	}
}
