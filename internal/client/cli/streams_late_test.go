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
