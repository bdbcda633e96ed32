package cli

import (
	"errors"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5/pgconn"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/testservers"
)

var salesCSVByRun = []string{"shop,n\na,10\nb,1\n", "shop,n\na,5\nb,1\nc,2\n", "shop,n\nc,2.5\na,5\n"}

func TestIncrementalTotals_MatchQueryOverAllInput(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	for _, stages := range [][]string{
		{"SELECT shop, sum(n) AS n FROM input GROUP BY ALL HAVING count(*) < 3"},
		{"SELECT DISTINCT shop, n FROM input"},
		{"SELECT DISTINCT * FROM input", "SELECT shop, avg(n) AS n FROM input GROUP BY ALL", "SELECT max(shop) AS shop, median(n) AS n FROM input"},
	} {
		w := newSerialWorkspace(t, map[string]string{"in/0.csv": "", "job.yaml": "source: {files: [in]}\nstages: [{sql: '" + strings.Join(stages, "'}, {sql: '") + "'}]"})
		whole := "read_csv('DIR/in/*', types = {n: 'DOUBLE'})"
		for _, query := range stages {
			whole = "(" + strings.Replace(query, "input", whole, 1) + ")"
		}
		for i, text := range salesCSVByRun {
			w.writeFile(fmt.Sprintf("in/%d.csv", i), text)
			w.want(w.runLine("run job.yaml --incremental -o out/ --output-format csv"), 0, "")
			got := w.queryDuckDB("SELECT shop, n FROM read_csv('DIR/out/*.csv', types = {n: 'DOUBLE'}) ORDER BY ALL")
			if want := w.queryDuckDB("FROM " + whole + " ORDER BY ALL"); got != want {
				t.Errorf("run %d of %q: %s, want %s", i+1, stages, got, want)
			}
		}
	}
}

func TestIncrementalTotals_AccumulateOnCluster(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{
		"in/0.csv": "", "job.yaml": "source: {files: [in]}\nstages: [{sql: SELECT DISTINCT * FROM input}, {sql: SELECT sum(n) n FROM input}]",
	}).startCluster()
	c.startWorker("w")
	for i, want := range []string{"n\n11\n", "n\n18\n", "n\n20.5\n"} {
		c.writePrivateFile(fmt.Sprintf("in/%d.csv", i), salesCSVByRun[i])
		c.want(c.runClient(c.splitArgs("submit --wait job.yaml --incremental --key k")...), 0, want)
	}
}

func TestIncrementalTotals_ArePrintedInFullOrReplaceFile(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/0.csv": ""})
	const run = "run --incremental 'SELECT sum(n) n FROM input' in --key "
	for i, want := range []string{"n\n11\n", "n\n19\n"} {
		w.writeFile(fmt.Sprintf("in/%d.csv", i), salesCSVByRun[i])
		w.want(w.runLine(run+"printed"), 0, want)
		w.want(w.runLine(run+"file -o total.csv"), 0, "")
		w.wantFileContent("total.csv", want)
	}
	const doubled = "run --incremental 'SELECT 2 * sum(n) twice FROM input' in --key printed --if-changed keep"
	w.want(w.runLine(doubled), 1, "", "only a run with new input")
	w.writeFile("in/2.csv", salesCSVByRun[0])
	w.want(w.runLine(doubled), 0, "twice\n60\n")
}

func TestIncrementalTotals_RejectIncompatibleQueryChange(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	const hours = "'SELECT max(hour(to_timestamp(n))) n FROM input' --time-zone "
	for _, c := range []struct{ first, second, added, rebuilt string }{
		{"'SELECT sum(n) n FROM input'", "'SELECT max(n) n FROM input'", "2", "3"},
		{"'FROM input'", "'SELECT DISTINCT n FROM input'", "3", "3"},
		{"'SELECT sum(n) n FROM input'", "'FROM input WHERE n < 3'", "2", "2"},
		{"'SELECT sum(n // 2) n FROM input'", "'SELECT sum(n // 2) n FROM input'", "2.5", "2.75"},
		{hours + "UTC", hours + "Asia/Tokyo", "2", "9"},
	} {
		w := newSerialWorkspace(t, map[string]string{"in/1.csv": "n\n3\n"})
		const run = "run --incremental --key k --if-changed keep "
		w.wantStdoutContains(w.runLine(run+c.first+" in"), 0, "n\n")
		w.writeFile("in/2.csv", "n\n"+c.added+"\n")
		args := w.splitArgs(run + c.second + " in")
		rebuild := w.runAndWantNotes(args, note.CarriedDiffers).GetRemedies()[1]
		w.want(w.run("", append(args, rebuild.GetFlags()...)...), 0, "n\n"+c.rebuilt+"\n")
	}
}

func TestIncremental_RejectsStagesThatCombineRuns(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	for stages, kind := range map[string]*note.Kind{
		"{sql: SELECT median(n) FROM input}":                                                           note.CombinesRuns,
		"{command: cat}, {command: uniq, exchange: sort}":                                              note.CombinesRuns,
		"{command: cat}, {command: uniq, exchange: collect}":                                           note.CombinesRuns,
		"{name: a, sql: FROM input}, {sql: FROM input JOIN a USING (n)}":                               note.CombinesRuns,
		"{name: a, sql: SELECT max(n) n FROM input}, {reads: input, sql: FROM input JOIN a USING (n)}": note.CombinesRuns,
		"{sql: FROM input}, {name: a, repeat: {max_rounds: 2, stages: [{sql: FROM input}]}}":           note.CombinesRuns,
		"{sql: FROM input WHERE n < year(now())}":                                                      note.ClockCondition,
		"{sql: 'SELECT n, now() t FROM input'}, {sql: FROM input WHERE n < year(t)}":                   note.ClockCondition,
		"{sql: SELECT year(now()) n FROM input}, {sql: SELECT count(*) FROM input}":                    note.CarriedClock,
	} {
		w := newSerialWorkspace(t, map[string]string{"a.csv": salesCSVByRun[0], "job.yaml": "source: {files: [a.csv]}\nstages: [" + stages + "]"})
		args := w.splitArgs("run job.yaml -o out/")
		allInput := w.runAndWantNotes(append(args, "--incremental"), kind).GetRemedies()[0]
		w.want(w.run("", append(args, allInput.GetFlags()...)...), 0, "")
	}
}

func TestIncrementalTotals_AreRejectedForWebhook(t *testing.T) {
	skipWithoutSQL(t)
	hook := httptest.NewServer(nil)
	defer hook.Close()
	w := newWorkspace(t, map[string]string{
		"a.csv":    salesCSVByRun[0],
		"job.yaml": "source: {files: [a.csv]}\nstages: [{sql: SELECT count(*) FROM input}]\nsink: {webhook: {url: '" + hook.URL + "'}}",
	})
	const run = "run job.yaml --incremental --key k"
	w.runAndWantNotes(w.splitArgs(run), note.TotalsNeedStream)
	w.want(w.runLine("run 'SELECT count(*) FROM input' a.csv --incremental --key k -o out/"), 0, "")
}

// The job's program fails on the line "2" until it is fixed. In some cases the program runs before the stage that
// aggregates, and in one case it runs after a DISTINCT.
func TestIncrementalTotals_RetryAddsToCurrentState(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	const program = "{command: 'sh check.sh {}', command_options: {each_line: true, output_format: lines}}"
	for _, stages := range []string{
		program + ", {sql: SELECT line FROM input GROUP BY line}",
		"{sql: FROM input}, " + program + ", {sql: SELECT line FROM input GROUP BY line HAVING count(*) = 1}",
		"{sql: SELECT DISTINCT line FROM input}, " + program,
	} {
		w := newSerialWorkspace(t, map[string]string{
			"in/1.txt": "1\n2\n", "check.sh": "test $1 != 2 && echo $1",
			"job.yaml": "source: {files: [in], format: lines}\nlimits: {max_bad: 9}\nstages: [" + stages + "]",
		})
		const run = "run job.yaml --incremental -o out/ --output-format lines --events=events"
		w.want(w.runLine(run), 0, "")
		job := w.readEvents("events").finalSummary().GetJob().GetId()
		w.writeFile("in/2.txt", "3\n")
		w.want(w.runLine(run), 0, "")
		// In this case the second run has taken over the failed value, so retry that run instead of the first.
		if strings.HasPrefix(stages, program) {
			job = w.readEvents("events").finalSummary().GetJob().GetId()
		}
		w.writeFile("check.sh", "echo $1")
		w.want(w.runLine("retry "+job), 0, "")
		w.want(w.runLine("run 'FROM input ORDER BY 1' out --format lines"), 0, "line\n1\n2\n3\n")
	}
}

func TestIncrementalTotals_AreUpsertedByKey(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	server, err := testservers.StartPostgres()
	if errors.Is(err, testservers.ErrNotInstalled) {
		t.Skipf("SKIPPED: %v", err)
	} else if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	w, url := newWorkspace(t, map[string]string{"in/1.csv": salesCSVByRun[0]}), "postgres://postgres@"+server.Address+"/postgres"
	run := func(having, key string) []string {
		return []string{"run", "--incremental", "SELECT shop, sum(n) AS total FROM input GROUP BY ALL " + having, "in", "-o", url + "?table=t" + key}
	}
	for _, args := range [][]string{run("", ""), run("", "&key=total"), run("HAVING total < 11", "&key=shop")} {
		w.runAndWantNotes(args, note.TotalsNeedKey)
	}
	w.want(w.run("", "run", "--incremental", "SELECT 1 AS k, shop, count(*) FROM input GROUP BY ALL", "in", "-o", url+"?table=u&key=k"), 1, "", "the same key")
	w.want(w.run("", run("", "&key=shop")...), 0, "")
	w.writeFile("in/2.csv", salesCSVByRun[1])
	w.want(w.run("", run("", "&key=shop")...), 0, "")
	conn, err := pgconn.Connect(t.Context(), url)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close(t.Context())
	got := conn.ExecParams(t.Context(), "SELECT * FROM t ORDER BY shop", nil, nil, nil, nil).Read()
	if fmt.Sprintf("%s", got.Rows) != "[[a 15] [b 2] [c 2]]" {
		t.Errorf("the table has %s (%v)", got.Rows, got.Err)
	}
}
