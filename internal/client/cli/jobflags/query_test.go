package jobflags

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

// chdirWithFiles creates a temporary folder with the given files, and makes it the test's working directory.
func chdirWithFiles(t *testing.T, files map[string]string) {
	t.Helper()
	t.Chdir(t.TempDir())
	for name, text := range files {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func TestQueryArgument_IsDetectedInFirstPosition(t *testing.T) {
	const saved = "-- saved\nFROM input;\n"
	chdirWithFiles(t, map[string]string{
		"q.sql": saved, "select all.SQL": "\uFEFF" + saved, "empty.sql": "\n", "from 2020.csv": "a\n", "a.json": "{}", "from here.yaml": queryJobYAML,
	})
	for _, test := range []struct {
		args []string
		want string // the query and the input, or a part of the error
	}{
		{[]string{"FROM input", "a.csv", "b.csv"}, "FROM input [a.csv b.csv]"},
		{[]string{"FROM'a.json'"}, "FROM'a.json' []"},
		{[]string{"SELECT * FROM a.json"}, "SELECT * FROM a.json []"},
		{[]string{"FROM input ORDER BY input.sql", "a.csv"}, "FROM input ORDER BY input.sql [a.csv]"},
		{[]string{"q.sql", "a.csv"}, saved + " [a.csv]"},
		{[]string{"select all.SQL", "a.csv"}, saved + " [a.csv]"},
		{[]string{"--sql", "q.sql", "a.csv"}, saved + " [a.csv]"},
		{[]string{"from here.yaml"}, "SELECT 1 FROM input [a.csv]"},
		{[]string{"--sql", "FROM input", "q.sql", "from 2020.csv"}, "FROM input [q.sql from 2020.csv]"},
		{[]string{"--command", "wc", "q.sql"}, " [q.sql]"},
		{[]string{"from 2020.csv"}, "nothing to do"},
		{[]string{"a.csv", "FROM input"}, "as the first argument"},
		{[]string{"my job.yaml"}, "job file: open my job.yaml"},
		{[]string{"--sql", "lost.sql"}, "query file: open lost.sql"},
		{[]string{"empty.sql"}, "empty.sql is empty"},
	} {
		job, err := parseCommandLine(test.args...)
		if err != nil {
			if !strings.Contains(err.Error(), test.want) {
				t.Errorf("%q: %v, want %q", test.args, err, test.want)
			}
		} else if got := fmt.Sprint(job.Spec.GetStages()[0].GetSql(), " ", job.Spec.GetSource().GetFiles()); got != test.want {
			t.Errorf("%q: got %q, want %q", test.args, got, test.want)
		}
	}
}

func TestErrorPosition_PointsIntoQueryFile(t *testing.T) {
	q := Query{File: "q.sql", Text: "SELECT 'é', a,\r\n  b, c, d\r\nFROM input"}
	for message, want := range map[string]string{
		"no a\n\nLINE 1: SELECT 'é', a,\n                    ^": "q.sql:1:13: ",
		"no c\n\nLINE 2: ...b, c...\n              ^":           "q.sql:2:6: ",
		"planned\n\nLINE 1: SELECT a FROM batch\n        ^":     "",
		"beyond\n\nLINE 4: FROM input\n        ^":               "",
		"no place": "",
	} {
		if got := (Queries{{}, q}).WithErrorPosition(message); got != want+message {
			t.Errorf("got %q, want it to begin with %q", got, want)
		}
	}
}

func TestCheckJobOrQuery_ReportsAllErrors(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("Python parses this test's modules:", err)
	}
	chdirWithFiles(t, map[string]string{"f.py": "def parse(line): pass\n", "job.yaml": `source: {files: [a.csv], encoding: latin-99}
retries: many
stages:
  - python: lost.py:parse
  - python: f.py:parse
  - repeat: {max_rounds: 2, stages: [{python: f.py:prase}]}
`})
	faults, err := AddParamFlag(&cobra.Command{}).CheckJobOrQuery("job.yaml")
	want := []string{
		`job.yaml:1:36: source.encoding is "latin-99"`, "job.yaml:2:10: retries",
		"job.yaml:4:13: stages[0].python names the file lost.py: no such file", "job.yaml:6:47: stages[2].repeat.stages[0].python names the function prase",
	}
	if err != nil || len(faults) != len(want) {
		t.Fatal(faults, err)
	}
	for i, fault := range faults {
		if !strings.HasPrefix(fault.String(), want[i]) {
			t.Errorf("got %s, want %s", fault, want[i])
		}
	}
}

func TestErrorPosition_IsCorrectAfterNonASCIIComment(t *testing.T) {
	q := Query{Text: "-- all\nSELECT n, /* ä */ m\nFROM input"}
	message := "LINE 2: SELECT n,          m\n" +
		"                           ^"
	if line, column := q.errorPosition(message); line != 2 || column != 19 {
		t.Errorf("got %d:%d, want 2:19", line, column)
	}
}
