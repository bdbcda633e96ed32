package cli

import (
	"fmt"
	"strings"
	"testing"
)

func TestLateRecords_DecideExitStatus(t *testing.T) {
	skipWithoutSQL(t)
	const query = "SELECT time_bucket(INTERVAL '1 minute', ts) AS t, count(*) AS n FROM input GROUP BY t"
	const late = "2020-01-01 00:00:30,whole"
	files := map[string]string{"drop.yaml": `{source: {stdin: true}, follow: {keep_late: false}, stages: [{sql: "` + query + `"}]}`}
	for _, c := range []struct {
		args   []string
		status int
		isKept bool
	}{
		{[]string{"--follow", query, "-"}, 1, true},
		{[]string{"--follow", query, "-", "--max-bad=0"}, 1, true},
		{[]string{"--follow", query, "-", "--max-bad=1"}, 0, true},
		{[]string{"--follow", query, "-", "--keep-late=false"}, 0, false},
		{[]string{"drop.yaml"}, 0, false},
	} {
		t.Run(c.args[len(c.args)-1], func(t *testing.T) {
			w := newWorkspace(t, files)
			cmd := w.newCommand(append([]string{"run", "-q", "--format=csv", "--dead-letters=dead.json"}, c.args...)...)
			in, _ := cmd.StdinPipe() // StdinPipe can fail only after Start
			got := w.runWithOutputHooks(cmd, func() { fmt.Fprint(in, "ts,x\n2020-01-01 00:00:00,1\n2020-01-01 00:05:00,2\n") }, func() {
				fmt.Fprint(in, late+"\n2020-01-01 00:05:01,3\n")
				in.Close()
			})
			w.want(got, c.status, "t,n\n2020-01-01 00:00:00,1\n2020-01-01 00:05:00,2\n")
			if letters := w.readFile("dead.json"); strings.Contains(letters, `"`+late+`"`) != c.isKept {
				t.Errorf("%q: got the dead letters %q", c.args, letters)
			}
			if strings.Count(got.stderr, "came too late") != 1 || strings.Contains(got.stderr, "--idle") {
				t.Errorf("%q: want one note that names only --late:\n%s", c.args, got.stderr)
			}
		})
	}
}

func TestRunningTotals_IgnoreBadValuesInUnreadColumns(t *testing.T) {
	skipWithoutSQL(t)
	for _, c := range []struct{ format, first, later, query, want, deadLetter string }{
		{"csv", "k,x\n1,7\n", "2,n/a\n", "SELECT sum(k) AS n FROM input", "n\n1\n3\n", ""},
		{"csv", "k,x\n1,7\n", "b,n/a\n", "SELECT count(*) AS n FROM input", "n\n1\n2\n", ""},
		{"json", `{"k":1,"x":7}` + "\n", `{"k":2,"x":"n/a"}` + "\n", "SELECT sum(k) AS n FROM input", "n\n1\n3\n", ""},
		{"json", `{"k":1}` + "\n", `{"k":{"a":1}}` + "\n", "SELECT count(*) AS n FROM input", "n\n1\n2\n", ""},
		{"lines", "a\n", "b\n", "SELECT count(*) AS n FROM input", "n\n1\n2\n", ""},
		{"csv", "k,x\n1,7\n", "300,n/a\n", "SELECT sum(k::TINYINT) AS n FROM input", "n\n1\n", "300,n/a"},
	} {
		t.Run(c.format+" "+c.query, func(t *testing.T) {
			w := newWorkspace(t, nil)
			cmd := w.newCommand("run", "-q", "--follow", "--format", c.format, "--output-format=csv", "--dead-letters=dead.json", c.query, "-")
			in, _ := cmd.StdinPipe() // StdinPipe can fail only after Start
			got := w.runWithOutputHooks(cmd, func() { fmt.Fprint(in, c.first) }, func() {
				fmt.Fprint(in, c.later)
				in.Close()
			})
			if c.deadLetter == "" {
				w.want(got, 0, c.want)
				return
			}
			w.want(got, 1, c.want)
			if letters := w.readFile("dead.json"); !strings.Contains(letters, `"`+c.deadLetter+`"`) {
				t.Errorf("got the dead letters %q, want the whole record %q", letters, c.deadLetter)
			}
		})
	}
}
