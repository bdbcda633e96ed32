//go:build unix

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

// salesFiles returns CSV files with varied rows, so that no two batches have the same content.
func salesFiles(files, rows int) map[string]string {
	all := map[string]string{}
	for i := range files {
		var b strings.Builder
		b.WriteString("region,item,amount\n")
		for j := range rows {
			fmt.Fprintf(&b, "r%d,item %d,%d\n", (i+j)%7, j%13, i*rows+j)
		}
		all[fmt.Sprintf("sales/%d.csv", i)] = b.String()
	}
	return all
}

// With a fixed batch size, a job gives the same bytes in one process and on a cluster.
func TestCluster_ResultsMatchLocalRun(t *testing.T) {
	needSQL(t)
	files := salesFiles(6, 2000)
	files["group.yaml"] = `
name: totals
source: {files: [sales/*.csv]}
batch: {batches: 17}
stages:
  - sql: SELECT region, count(*) AS n, sum(amount) AS total, avg(amount) AS mean FROM input GROUP BY region ORDER BY region
`
	files["chain.yaml"] = `
name: a program, then a query
source: {files: [sales/*.csv], format: lines}
batch: {batches: 11}
stages:
  - name: some
    command: grep -v item.7
    command_options: {ok_exit: [0, 1]}
  - sql: SELECT count(*) AS n, min(line) AS low FROM input
`
	w := newParallelEnv(t, files)
	c := w.newCluster(3)
	for name, args := range map[string][]string{
		"a job file":    {"group.yaml"},
		"a chain":       {"chain.yaml"},
		"a filter":      {"--batch", "1/13", "--sql", "SELECT * FROM input WHERE amount % 3 = 0", "sales/*.csv"},
		"a median":      {"--sql", "SELECT median(amount) AS m FROM input", "sales/*.csv"},
		"distinct":      {"--batch", "1/9", "--sql", "SELECT count(DISTINCT item) AS items FROM input", "sales/*.csv"},
		"a program":     {"--command", "wc -l", "sales/*.csv"},
		"a shell":       {"--shell", "--batch", "1/5", "--command", "sort | head -n 3", "sales/*.csv"},
		"JSON":          {"--batch", "1/4", "--output-format", "json", "--sql", "SELECT region, sum(amount) AS s FROM input GROUP BY region ORDER BY region", "sales/*.csv"},
		"a limit":       {"--batch", "1/20", "--sql", "SELECT amount FROM input ORDER BY amount DESC LIMIT 5", "sales/*.csv"},
		"many outputs":  {"--batch", "1/200", "--sql", "SELECT amount FROM input", "sales/*.csv"},
		"inline":        {"--sql", "SELECT count(*) AS n FROM input", "group.yaml"},
		"nothing found": {"--sql", "SELECT * FROM input WHERE amount < 0", "sales/*.csv"},
	} {
		t.Run(name, func(t *testing.T) {
			here := w.run(append([]string{"run", "-q"}, args...)...)
			there := c.submitAndWait(append([]string{"-q"}, args...)...)
			if here.status != 0 || there.status != 0 || here.stdout != there.stdout {
				t.Errorf("here: %d\n%.1500s\n%s\nthere: %d\n%.1500s\n%s", here.status, here.stdout, here.stderr, there.status, there.stdout, there.stderr)
			}
		})
	}
}

// A cluster writes the same output files as one process, and they all appear at once.
func TestCluster_OutputFilesMatchLocalRun(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, salesFiles(4, 500))
	c := w.newCluster(3)
	args := []string{"--batch", "1/10", "--sql", "SELECT * FROM input WHERE amount % 2 = 1", "--output-format", "csv", "sales/*.csv"}
	w.wantSuccess(w.run(append([]string{"run", "-q", "--output", "here"}, args...)...), "")
	w.wantSuccess(c.submitAndWait(append([]string{"-q", "--output", "there"}, args...)...), "")
	if here, there := w.readCommittedOutput("here"), w.readCommittedOutput("there"); len(here) != 10 || !slices.Equal(here, there) {
		t.Errorf("here %.2000q, there %.2000q", here, there)
	}
	got := c.submitAndWait(append([]string{"-q", "--output", "there"}, args...)...)
	w.wantFailure(got, "there") // fails because the folder already has a result
}

// Concurrent jobs don't interfere with each other.
func TestCluster_ConcurrentJobsDoNotInterfere(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, salesFiles(4, 500))
	c := w.newCluster(2)
	ids := map[string]string{}
	for i := range 6 {
		ids[c.submitAsync("--batch", fmt.Sprint("1/", 5+i), "--sql", fmt.Sprintf("SELECT sum(amount * %d) AS s FROM input", i), "sales/*.csv")] = fmt.Sprintf("s\n%d\n", i*1999*1000)
	}
	for id, want := range ids {
		w.wantSuccess(c.run("result", id), want)
	}
	if got := c.run("list", "--json"); strings.Count(got.stdout, `"JOB_STATE_DONE"`) != 6 {
		t.Errorf("%+v", got)
	}
}

// A small job finishes long before a large job that was submitted earlier.
func TestScheduling_SmallJobOvertakesLargeJob(t *testing.T) {
	w := newParallelEnv(t, nil)
	w.binary = functionsBinary
	c := w.newCluster(0)
	g := c.newGate()
	c.startWorker("w1")
	large := c.submitAsync("--function", "ask", "--batch", "1", w.writeLines("large", 50))
	g.nextCall().pass()
	held := g.nextCall()
	small := c.submitAsync("--function", "ask", "--batch", "1", w.writeLines("small", 1))
	held.pass()
	for i := range 50 {
		q := g.nextCall()
		q.pass()
		if strings.HasPrefix(q.line, "small") {
			break
		}
		// By now, far more batches have run than the worker can have queued.
		if i >= 25 {
			t.Fatalf("the small job waits behind the large one: %s\n%+v\n%+v\n%s", q.line, c.run("get", "--explain", small), c.job(small), c.logs())
		}
	}
	c.awaitJobEnd(small, "done")
	g.open()
	c.awaitJobEnd(large, "done")
}

// writeLines writes a file with n lines, and returns its name.
func (w *testEnv) writeLines(name string, n int) string {
	w.Helper()
	w.write(name+".txt", strings.Join(numberedLines(name, n), "\n")+"\n")
	return name + ".txt"
}

func numberedLines(name string, n int) []string {
	all := make([]string, n)
	for i := range all {
		all[i] = fmt.Sprintf("%s %03d", name, i)
	}
	return all
}
