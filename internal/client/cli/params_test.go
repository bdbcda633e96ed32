package cli

import (
	"context"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/worker"
)

// dayParamPythonModule is a function that fails for Monday's second record, until the file ok exists. It reads the
// parameter when it is imported.
const dayParamPythonModule = `import os
day = os.environ["DAY"]
def f(r):
    assert (r["id"], day) != (2, "mon") or os.path.exists("ok")
    return {**r, "day": day}
`

// emitDayParam is a Go function that emits the parameter day.
func emitDayParam(_ context.Context, batch *worker.Input[string], emit func(string)) error {
	day, _ := batch.Param("day")
	emit(day)
	return nil
}

func TestParams_AreSubstitutedAndValidated(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{
		"in/mon.csv": "n\n1\n2\n", "q.sql": "SELECT 1,\n  $day AS d\n",
		"job.yaml": "params: {day: 2026-01-31, n: '1'}\nstages: [{sql: 'SELECT $day::DATE + $n::INT AS d'}]\n",
		"rounds.yaml": "stages:\n- sql: SELECT 1 AS n\n- repeat:\n    max_rounds: 9\n    until: SELECT max(n) >= $end::INT FROM input\n" +
			"    stages: [{sql: 'SELECT n * $by::INT AS n FROM input'}]\n",
	})
	const run = "run -q --output-format csv "
	for _, c := range []struct {
		line           string
		status         int
		stdout, stderr string
	}{
		{run + `'SELECT $day AS d' --param "day=' OR 1=1 --"`, 0, "d\n' OR 1=1 --\n", ""},
		{run + `"FROM read_csv('in/' || \$day || '.csv') WHERE n > \$N" --param day=mon --param n=1`, 0, "n\n2\n", ""},
		{run + `'FROM $path LIMIT $n' --param path=in/mon.csv --param n=1`, 0, "n\n1\n", ""},
		{run + `'SELECT DATE $day + INTERVAL $n DAY AS d' --param day=2026-01-31 --param n=1`, 0, "d\n2026-02-01 00:00:00\n", ""},
		{run + "job.yaml", 0, "d\n2026-02-01\n", ""},
		{run + "job.yaml --param n=2", 0, "d\n2026-02-02\n", ""},
		{run + "rounds.yaml --param by=3 --param end=20", 0, "n\n27\n", ""},
		{`run -q --sql 'SELECT n, $a AS a FROM input' --command 'tail -1; echo $a ${b}' --shell in --param a=x --param 'b=$(y)'`, 0, "2,x\nx $(y)\n", ""},
		{`run --command 'echo $day {}' --param day=mon ::: 1`, 0, "$day 1\n", "add --shell"},
		{`run -q "COPY (SELECT \$n AS n) TO 'to-' || \$day || '.csv'" --param day=mon --param n=5`, 0, "", ""},
		{run + "'FROM input' to-mon.csv", 0, "n\n5\n", ""},

		{"run 'SELECT $day'", 2, "", "$day has no value: add --param day=VALUE"},
		{"run q.sql", 2, "", "q.sql:2:3: "},
		{"run 'COPY (SELECT 1) TO $out'", 2, "", "$out has no value"},
		{`run "SELECT '\$day'" --param day=mon`, 2, "", "--param day is not used: write $day outside of quotes"},
		{"run 'COPY (SELECT 1) TO $out' --param out=x.csv --param day=mon", 2, "", "--param day is not used"},
		{"run 'SELECT 1' --param my-day=mon", 2, "", "--param my-day is not a valid name"},
		{"run 'FROM $url' --param url=https://anna:sesame@host/a.csv", 2, "", "--param url has a URL with credentials"},
		{`run "SELECT getenv('DAY')"`, 1, "", "add --param"},
		{`run "COPY (SELECT 1) TO 'a.csv'; COPY (SELECT 2) TO 'b.csv'"`, 2, "", "a job has one output: run one command for each"},
		{`run --sql "COPY (SELECT 1) TO 'a.csv'" --sql "COPY input TO 'b.csv'"`, 2, "", "a job has one output: run one command for each"},

		{"check q.sql", 2, "", "q.sql:2:3: "},
		{"check q.sql job.yaml rounds.yaml --param day=2026-01-01 --param by=1 --param end=1", 0, "", ""},
	} {
		got := w.run("", w.splitArgs(c.line)...)
		if got.exitStatus != c.status || got.stdout != c.stdout || !strings.Contains(got.stderr, c.stderr) || strings.Contains(got.stderr, "sesame") {
			t.Errorf("%s: %+v", c.line, got)
		}
	}
}

// readSortedRows returns the sorted rows of a folder, as CSV without a header.
func (w *workspace) readSortedRows(folder string) string {
	w.Helper()
	rows := strings.Fields(w.mustStdout(w.run("", "run", "FROM input", folder, "--output-format", "csv")))[1:]
	slices.Sort(rows)
	return strings.Join(rows, " ")
}

func TestParams_OtherValueDoesNotInvalidateRetry(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"p.csv": "id\n1\n2\n", "f.py": dayParamPythonModule})
	for _, day := range []string{"mon", "tue"} {
		w.run("", w.splitArgs("run --python f.py:f p.csv -o out/ --append --max-bad 1 --retries 0 --param DAY="+day+" --name "+day)...)
	}
	w.writeFile("ok", "")
	if got := w.run("", "retry", "mon", "--env", "DAY=wed"); got.exitStatus == 0 || !strings.Contains(got.stderr, "also set by --env") {
		t.Errorf("a retry has changed a parameter: %+v", got)
	}
	w.want(w.run("", "retry", "mon"), 0, "")
	if got := w.readSortedRows("out"); got != "1,mon 1,tue 2,mon 2,tue" {
		t.Errorf("the output has %s", got)
	}
}

func TestParams_ChangeCountsAsChangedQuery(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for name, step := range map[string]string{
		"query":   "--sql 'SELECT $day AS day FROM input'",
		"program": `--command 'echo day; echo $day' --shell --command-output csv`,
	} {
		t.Run(name, func(t *testing.T) {
			w := newInProcessWorkspace(t, map[string]string{"in/a.csv": "n\n1\n"})
			run := func(flags string) commandResult {
				return w.run("", w.splitArgs("run --incremental in -o 'out/*.csv' "+step+" "+flags)...)
			}
			w.want(run("--param day=mon"), 0, "")
			w.writeFile("in/b.csv", "n\n2\n")
			w.want(run("--param day=tue"), 1, "", "a parameter (--param) has changed")
			w.want(run("--param day=tue --if-changed keep"), 0, "")
			w.want(run("--param day=tue"), 0, "")
			if got := w.readSortedRows("out"); got != "mon tue" {
				t.Errorf("the output has %s", got)
			}
		})
	}
}

// Totals must not mix the records of a program that ran with different parameters.
func TestParams_CannotChangeUnderIncrementalTotals(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"in/a.csv": "n\n1\n"})
	const line = `run --incremental in -o out/ --command 'echo n; echo $n' --shell --command-output csv --columns 'n BIGINT' --sql 'SELECT sum(n) FROM input' `
	w.want(w.run("", w.splitArgs(line+"--param n=1")...), 0, "")
	w.writeFile("in/b.csv", "n\n2\n")
	w.want(w.run("", w.splitArgs(line+"--param n=2 --if-changed keep")...), 1, "", "totals")
	w.want(w.run("", w.splitArgs(line+"--param n=1")...), 0, "")
}

func TestParams_WorkInStream(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	got := w.run("n\n1\n2\n", w.splitArgs(`run -q --follow -f csv --sql 'FROM input WHERE n > $min' --command 'sed 1d; echo $min' --shell --param min=1 -`)...)
	w.want(got, 0, "2\n1\n")
}

func TestParams_WorkOnCluster(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"in/mon.csv": "n\n1\n"}).startCluster()
	c.startServer("worker", "--join", c.coordinator.startupInfo["gossip"], "--data-root", c.dir, "--temp-dir", c.tempDir, "--sandbox", "auto",
		"--allow-command", "printenv", "--allow-env", "day")
	submit := func(line string, more ...string) commandResult {
		return c.runClient(append(c.splitArgs("submit -q --wait "+line), more...)...)
	}
	c.want(submit(`"FROM read_csv('in/' || \$day || '.csv')" --upload --param day=mon --output-format csv`), 0, "n\n1\n")
	c.wantStdoutContains(c.runClient("list"), 0, "day=mon FROM")
	long := strings.Repeat("x", 100_000) // the ledger doesn't hold a job of this size
	c.want(submit("--command 'printenv day' in", "--param", "day="+long), 0, long+"\n")
	c.want(submit("--command 'printenv day' in --param LD_PRELOAD=x.so"), 1, "", "LD_PRELOAD may not be set")
	c.want(submit("--function today in --param day=mon"), 0, "mon\n")
}
