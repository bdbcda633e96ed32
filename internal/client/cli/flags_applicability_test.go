package cli

import (
	"strings"
	"testing"
)

func TestFlags_TakeEffectOrAreRejected(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"a.csv": "k\n1\n", "a.json": `{"k":1}`, "a.txt": "a\nb\nc\n"})
	w.want(w.run("", "run", "FROM input", "a.csv", "-o", "a.parquet"), 0, "")
	w.want(w.run("", "run", "FROM input", "a.csv", "-o", "b.parquet"), 0, "")
	const join = "'FROM a.parquet NATURAL JOIN "
	for _, c := range []struct {
		args           string
		status         int
		stdout, stderr string
	}{
		{"'FROM input' a.parquet --max-record 1MB", 1, "", "--max-record"},
		{"--command cat a.parquet --max-record 1MB", 0, "k\n1\n", ""},
		{"'FROM input' a.parquet --record-start x", 1, "", "leave out --record-start"},
		{"'FROM a.parquet' --encoding latin-1", 1, "", "--encoding"},
		{"'SELECT 1' --encoding latin-1", 1, "", "--encoding"},
		{join + "b.parquet' --encoding latin-1", 1, "", "--encoding"},
		{join + "b.parquet' --all-text", 1, "", "--all-text"},
		{join + "a.json j' --csv-header", 1, "", "only be used with CSV"},
		{join + "a.json j' --record-start x", 1, "", "--record-start"},
		{join + "t' --table t=a.csv --encoding latin-1 --csv-header --max-record 1MB", 0, "k\n1\n", ""},
		{"'FROM input, t' a.csv --table t=a.parquet --table-option t.encoding=latin-1", 1, "", "the table t"},
		{"--command cat a.csv --table t=a.txt", 0, "k\n1\n", ""},
		{"--command cat a.csv --key k --keep 0", 2, "", "keeps nothing"},
		{"--command cat a.csv --if-changed keep", 2, "", "add --key"},
		{"--command 'printenv TZ' a.txt --time-zone UTC", 0, "UTC\n", ""},
		{"--command 'grep -c .' a.txt --follow --until now --batch 2B", 0, "1\n1\n1\n", ""},
		{"'SELECT count(*) n FROM batch' a.txt --follow --until now --batch 4B --output-format csv", 0, "n\n2\n1\n", ""},
	} {
		got := w.run("", w.splitArgs("run "+c.args)...)
		if got.exitStatus != c.status || got.stdout != c.stdout || !strings.Contains(got.stderr, c.stderr) || strings.Contains(got.stderr, "no stage reads") {
			t.Errorf("%s: %+v", c.args, got)
		}
	}
}
