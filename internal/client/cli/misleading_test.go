package cli

import (
	"strings"
	"testing"
)

func TestUnknownNamesGetNoFarFetchedGuess(t *testing.T) {
	w := newInProcessWorld(t, nil)
	for _, line := range []string{"run --rate", "run --cron", "run --param", "head", "sql"} {
		if got := w.run("", strings.Fields(line)...); got.status != 2 || strings.Contains(got.stderr, "did you mean") {
			t.Errorf("%s: %+v", line, got)
		}
	}
	w.want(w.run("", "run", "--folow"), 2, "", `did you mean "--follow"?`)
}

func TestQueriesAsArguments(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"a.csv": "n\n1\n2\n", "wrong.sql": "-- all of m\nSELECT n,\n  m\nFROM input;\n"})
	w.want(w.run("", "run", "-- a = comment\nSELECT sum(n) AS s FROM 'a.csv'"), 0, "s\n3\n")
	w.want(w.run("", "run", "wrong.sql", "a.csv"), 1, "", "wrong.sql:3:3: Binder Error")
	w.want(w.run("", "get", "--explain", "wrong.sql", "a.csv"), 2, "", "millrace run --explain")
	w.want(w.run("", "FROM 'a.csv'"), 2, "", "millrace run QUERY")
}

func TestFilesThatWorkersCannotSeeNameUpload(t *testing.T) {
	needSQL(t)
	elsewhere := newSerialWorld(t, map[string]string{"a.csv": "n\n1\n"}).dir
	c := newWorld(t, map[string]string{"b.csv": "n\n1\n", "q.sql": "SELECT n FROM input"}).cluster()
	c.worker("w")
	c.want(c.ask("submit", "--wait", "q.sql", elsewhere+"/a.csv"), 1, "", "--data-root", "--upload")
	c.want(c.ask("submit", "--wait", "q.sql", elsewhere+"/a.csv", "--upload"), 0, "n\n1\n")
	if got := c.ask("submit", "--wait", "q.sql", "b.csv", "-o", elsewhere+"/out/"); got.status != 1 || strings.Contains(got.stderr, "--upload") {
		t.Errorf("an upload doesn't help the output: %+v", got)
	}
}
