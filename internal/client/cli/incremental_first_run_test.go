package cli

import (
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

func TestIncremental_RejectsConditionOnCurrentTime(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"a.csv": "id,ts\n1,2020-01-01\n2,2999-01-01\n", "l.csv": "k,localtime\n1,5\n"})
	args := func(query string) []string {
		return append(w.splitArgs("run --incremental -o out/ --overwrite"), query, "a.csv")
	}
	for _, query := range []string{
		"FROM input WHERE ts < now()",
		"FROM batch WHERE ts < current_date",
		"FROM input LEFT JOIN 'l.csv' ON id = k AND ts < today()",
		"SELECT id, age(ts) AS old FROM input WHERE old > INTERVAL 1 DAY",
		"WITH c AS (SELECT current_date AS ts) FROM input JOIN c USING (ts)",
		"FROM (SELECT *, ago(INTERVAL 1 DAY) AS t FROM input) JOIN 'l.csv' ON id = k WHERE ts < t",
		"FROM input WHERE len([t FOR t IN [ts] IF t < now()]) > 0",
	} {
		t.Log(query)
		w.runAndWantNotes(args(query), note.ClockCondition)
	}
	for _, query := range []string{
		"SELECT id, now() AS t FROM input JOIN 'l.csv' ON id = k WHERE localtime = 5",
		"FROM (SELECT *, now() AS loaded_at FROM input) WHERE id > 0",
	} {
		w.want(w.run("", args(query)...), 0, "")
	}
	w.want(w.runLine("run 'SELECT id FROM input WHERE ts < now()' out"), 0, "id\n1\n")
	// Each run filters all totals again, so a condition on totals may read the clock.
	w.want(w.runLine("run --incremental --key k a.csv --sql 'SELECT ts, count(*) n FROM input GROUP BY ts' "+
		"--sql 'SELECT n FROM input WHERE ts < now()'"), 0, "n\n1\n")
}

func TestIncremental_RequiresDeclaredProgramOutput(t *testing.T) {
	skipWithoutSQL(t)
	const count = " --sql 'SELECT count(*) n FROM input'"
	for _, c := range []struct{ query, flag, value, want string }{
		{count, "--columns", "'k VARCHAR, v INT'", "n\n2\n"},
		{count, "--command-output lines", "", "n\n4\n"},
		{"", "--output-format csv", "", "k,v\nx,1\ny,2\n"},
	} {
		w := newInProcessWorkspace(t, map[string]string{"in/a.csv": "k,v\nx,1\n", "p.sh": "touch called; cat $1"})
		const run = "run --incremental --key k in -o all.csv --command 'sh p.sh {}' "
		w.want(w.runLine(run+c.query), 1, "", "can't detect the format", c.flag)
		w.changeFiles("test ! -e called")
		declared := run + c.flag + " " + c.value + c.query
		w.want(w.runLine(declared), 0, "")
		w.writeFile("in/b.csv", "k,v\ny,2\n")
		w.want(w.runLine(declared), 0, "")
		w.wantFileContentOrAbsent("all.csv", c.want)
	}
}

func TestIncremental_RejectsRowsInSingleBinaryFile(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"in/a.csv": "n\n1\n", "p.sh": "touch called; cat $1", "out/old.txt": "old\n"})
	const run = "run --incremental --key k in --command 'sh p.sh {}' --columns 'n INT' "
	refusal := w.runAndWantNotes(w.splitArgs(run+"-o all.parquet"), note.RowsNeedFolder)
	for _, flags := range []string{
		"-o all.arrow", "-o all.parquet --row-group-size 5000000", "-o all.txt --output-format table",
		"-o all.parquet --sql 'SELECT DISTINCT n FROM input'",
	} {
		w.runAndWantNotes(w.splitArgs(run+flags), note.RowsNeedFolder)
	}
	w.changeFiles("test ! -e called")
	for _, name := range []string{"in/b.csv", "in/c.csv"} {
		w.writeFile(name, "n\n2\n")
		w.rerunWithRemedy(w.splitArgs(run), refusal, 0, remedyCase{flagValue: "all/*.parquet"})
		w.mustStdout(w.runLine("run --incremental --key printed 'FROM input' in --output-format parquet"))
		for _, file := range []string{"sum.parquet", "sum.arrow"} {
			w.want(w.runLine("run --incremental 'SELECT sum(n)::INT n FROM input' in --key "+file+" -o "+file), 0, "")
		}
	}
	for _, output := range []string{"all", "sum.parquet", "sum.arrow"} {
		w.want(w.runLine("run 'SELECT sum(n) n FROM input' "+output), 0, "n\n5\n")
	}
}
