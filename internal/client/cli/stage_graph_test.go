package cli

import (
	stdcsv "encoding/csv"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var stageGraphFiles = map[string]string{
	"a.csv": "k,n\na,1\nb,2\n", "b.csv": "k,n\na,3\nc,4\n", "names.csv": "k,name\na,Ann\nb,Bo\nd,Di\n",
	"k=a/p.csv": "n\n1\n", "k=b/p.csv": "n\n2\n", "words.txt": "a,b\nc\n",
}

func TestStageGraph_ProducesExpectedResults(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for name, c := range map[string]struct{ job, want string }{
		"a stage has two readers": {`
source: {files: [a.csv, b.csv]}
stages:
  - {name: cleaned, sql: FROM input WHERE k <> 'c'}
  - {name: totals, sql: "SELECT k, sum(n) AS total FROM input GROUP BY k"}
  - sql: SELECT k, n, total + 1 AS t FROM cleaned JOIN totals USING (k) ORDER BY ALL`, "k,n,t\na,1,5\na,3,5\nb,2,3\n"},
		"a filter leaves out no file of another reader": {`
source: {files: ["k=*/p.csv"]}
stages:
  - {name: first, sql: SELECT max(n) AS m FROM input WHERE k = 'a'}
  - {reads: input, sql: "SELECT k, n + m AS s FROM input, first ORDER BY k"}`, "k,s\na,2\nb,3\n"},
		"programs read a kept stage and a table": {`
source: {files: [words.txt]}
tables: {names: names.csv}
stages:
  - {name: upper, command: tr a-z A-Z}
  - {name: people, reads: names, command: grep -v Bo, command_options: {output_format: csv}, columns: "k VARCHAR, name VARCHAR"}
  - {name: marked, reads: upper, command: "sed 's/^/>/'"}
  - sql: SELECT line FROM marked UNION ALL SELECT name FROM people UNION ALL FROM upper ORDER BY ALL`, "line\n\">A,B\"\n>C\n\"A,B\"\nAnn\nC\nDi\n"},
		"tables without a source": {`
tables: {names: names.csv, numbers: a.csv}
stages:
  - {name: big, reads: numbers, sql: FROM input WHERE n > 1}
  - sql: SELECT name, n FROM names LEFT JOIN big USING (k) ORDER BY name`, "name,n\nAnn,\nBo,2\nDi,\n"},
		"two iterations, and a state without rows": {`
source: {files: [a.csv, b.csv]}
stages:
  - name: start
    sql: SELECT n FROM input
  - name: doubled
    repeat: {max_rounds: 3, stages: [{sql: "SELECT 2 * n + (SELECT min(n) FROM start) AS n FROM input"}]}
  - name: left_over
    repeat:
      stages: [{sql: SELECT n - 20 AS n FROM left_over WHERE n > 20}]
      until: SELECT count(*) = 0 FROM input
      max_rounds: 2
  - sql: SELECT n, (SELECT count(*) FROM left_over) AS c FROM doubled ORDER BY n`, "n,c\n15,0\n23,0\n31,0\n39,0\n"},
		"a table with a key keeps its order for other readers": {`
source: {files: [a.csv, b.csv]}
tables: {names: names.csv}
stages:
  - {name: g, sql: FROM input ORDER BY n DESC}
  - {name: x, sql: "SELECT k, n::HUGEINT AS h FROM g JOIN names USING (k); -- a comment"}
  - sql: SELECT sum(h * n) AS s, (SELECT string_agg(n, '') FROM g) AS l FROM g JOIN x USING (k)`, "s,l\n20,4321\n"},
		"each round takes a new sample": {`
source: {files: [a.csv]}
stages:
  - sql: SELECT n FROM input WHERE false
  - name: s
    repeat:
      max_rounds: 3
      stages:
        - {name: one, reads: input, sql: "SELECT range AS n FROM input, range(100000) USING SAMPLE 1"}
        - sql: FROM s UNION FROM one UNION FROM input
  - sql: SELECT count(*) > 1 AS differ FROM s`, "differ\ntrue\n"},
		"the state is lines": {`
source: {files: [words.txt]}
stages:
  - repeat: {max_rounds: 2, stages: [{command: "sed 's/$/!/'"}]}`, "a,b!!\nc!!\n"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, stageGraphFiles)
			w.writeFile("job.yaml", c.job)
			w.want(w.run("", "run", "job.yaml"), 0, c.want)
			if strings.Contains(c.job, "sql:") {
				w.want(w.run("", "run", "job.yaml", "--partitions", "2"), 0, c.want)
			}
		})
	}
}

func TestIteration_FailsIfUntilIsUnmetOrAmbiguous(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, stageGraphFiles)
	for until, wantError := range map[string]string{
		"SELECT max(n) > 9 FROM input": "stage s: `until` is not true after 2 rounds: raise max_rounds",
		"SELECT n > 0 FROM input":      "stage s: `until` returns several rows",
	} {
		w.writeFile("job.yaml", "source: {files: [a.csv]}\nstages: [{name: s, repeat: {max_rounds: 2, stages: [{sql: FROM s}], until: "+until+"}}]")
		w.want(w.run("", "run", "job.yaml"), 1, "", wantError)
	}
}

// In the third round of the iteration, the Python function kills the process, which runs both the coordinator and
// the worker.
func TestIteration_ContinuesAfterCrash(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skipf("SKIPPED: %v", err)
	}
	w := newWorkspace(t, map[string]string{"a.csv": "n\n1\n", "step.csv": "s\n10\n", "f.py": `import os
def f(r):
    with open("calls", "a") as calls:
        calls.write(f"{r['n']} ")
    if r["n"] == 31 and not os.path.exists("killed"):
        open("killed", "w").close()
        os.kill(os.getppid(), 9)
        os._exit(1)
    return r
`, "job.yaml": `
source: {files: [a.csv]}
tables: {steps: step.csv}
stages:
  - {name: first, sql: FROM input}
  - {name: step, sql: FROM steps}
  - name: state
    reads: first
    repeat:
      stages: [{sql: "SELECT n + s AS n FROM input, step"}, {python: "f.py:f", columns: n BIGINT}]
      until: SELECT n > 50 FROM input
      max_rounds: 9`})
	if err := w.newCommand("run", "job.yaml", "--key", "k").Run(); err == nil {
		t.Fatal("the job was not killed")
	}
	w.want(w.run("", "run", "job.yaml", "--key", "k"), 0, "n\n51\n")
	// A round that has ended may run again if the log had not yet recorded it.
	if calls, err := os.ReadFile(filepath.Join(w.dir, "calls")); err != nil || !strings.HasPrefix(string(calls), "11 21 31 ") || !strings.HasSuffix(string(calls), " 31 41 51 ") {
		t.Errorf("the function got %q: %v", calls, err)
	}
}

func TestIteration_PageRankExampleMatchesReference(t *testing.T) {
	skipWithoutSQL(t)
	files := map[string]string{}
	for _, name := range []string{"examples/pagerank/job.yaml", "examples/pagerank/links.csv"} {
		files[name] = readTextFile(t, "../../../"+name)
	}
	got := newWorkspace(t, files).run("", "run", "examples/pagerank/job.yaml")
	want, rows := referencePageRank(parseCSVRows(t, files["examples/pagerank/links.csv"])), parseCSVRows(t, got.stdout)
	if len(rows) != len(want) {
		t.Fatalf("%d pages, want %d: %+v", len(rows), len(want), got)
	}
	for _, row := range rows {
		if rank, err := strconv.ParseFloat(row[1], 64); err != nil || math.Abs(rank-want[row[0]]) > 0.000051 {
			t.Errorf("%s has the rank %s, want %.5f", row[0], row[1], want[row[0]])
		}
	}
}

// parseCSVRows returns the rows after the header.
func parseCSVRows(t *testing.T, text string) [][]string {
	t.Helper()
	rows, err := stdcsv.NewReader(strings.NewReader(text)).ReadAll()
	if err != nil {
		t.Fatal(err)
	}
	return rows[min(1, len(rows)):]
}

// referencePageRank iterates until the ranks change by less than 0.001 in total.
func referencePageRank(links [][]string) map[string]float64 {
	targets, ranks := map[string][]string{}, map[string]float64{}
	for _, link := range links {
		targets[link[0]], ranks[link[0]], ranks[link[1]] = append(targets[link[0]], link[1]), 0, 0
	}
	var pages []string
	for page := range ranks {
		pages, ranks[page] = append(pages, page), 1/float64(len(ranks))
	}
	for change := 1.0; change >= 0.001; {
		next := map[string]float64{}
		for _, page := range pages {
			to := targets[page]
			if to == nil {
				to = pages
			}
			next[page] += 0.15 / float64(len(pages))
			for _, target := range to {
				next[target] += 0.85 * ranks[page] / float64(len(to))
			}
		}
		change = 0
		for _, page := range pages {
			change += math.Abs(next[page] - ranks[page])
		}
		ranks = next
	}
	return ranks
}
