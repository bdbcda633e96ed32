//go:build unix

package e2e

import (
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// deepJSON is a query that overflows DuckDB's stack on one particular record.
const deepJSON = "SELECT json_structure(repeat('[', 1000000 + k::INT) || repeat(']', 1000000 + k::INT)) FROM input WHERE k = 1"

// nestedCase is a query of 1 kB that takes DuckDB's parser 2^30 steps.
var nestedCase = "SELECT " + strings.Repeat("CASE ", 30) + "k" + strings.Repeat(" WHEN 1 THEN 1 WHEN 2 THEN 2 END", 30) + " FROM input"

// numberCSV returns the content of a CSV file with the numbers below n.
func numberCSV(n int) string {
	text := "k\n"
	for k := range n {
		text += fmt.Sprintln(k)
	}
	return text
}

// childPID returns the PID of the worker's child process, which runs the batches.
func (c *cluster) childPID(p *process) int {
	c.Helper()
	pids, err := longtest.ChildPIDs(p.cmd.Process.Pid)
	if err != nil || len(pids) != 1 {
		c.Fatalf("the children of %q: %v, %v", p.cmd.Args, pids, err)
	}
	return pids[0]
}

// signalWorker sends a signal to a worker's supervisor and to its child process, as if the whole machine were
// suspended or resumed.
func (c *cluster) signalWorker(name string, signal syscall.Signal) {
	c.Helper()
	p := c.members[name]
	if err := syscall.Kill(c.childPID(p), signal); err != nil {
		c.Fatal(err)
	}
	c.signal(p.cmd, signal)
}

// Two queries that would kill workers fail only their own jobs. A concurrent job is not harmed.
func TestQuery_CrashFailsOnlyItsOwnJob(t *testing.T) {
	needSQL(t)
	// Use long leases, so that none expires on a slow machine.
	c := newParallelEnv(t, map[string]string{"k.csv": numberCSV(200)}).newCluster(0, "--lease", "1m", "--heartbeat", "10s")
	names := []string{"w1", "w2", "w3", "w4"}
	for _, name := range names {
		c.startWorker(name, "--slots", "2", "--max-memory", "4GiB")
	}
	for _, name := range names {
		c.awaitWorkerReady(name)
	}
	nested, deep := c.submitAsync("--sql", nestedCase, "k.csv"), c.submitAsync("--sql", deepJSON, "k.csv")
	beside := c.submitAndWait("--retries", "0", "--batch", "1/50", "--sql", "SELECT sum(k) AS s FROM input", "k.csv")
	if beside.status != 0 || beside.stdout != "s\n19900\n" {
		t.Errorf("the job beside them: %+v\n%s", beside, c.logs())
	}
	for id, says := range map[string][]string{
		deep: {"crashed a worker 3 times", "the process of worker w", "SIGSEGV", "k.csv"},
		// Planning this query hits the time limit or the memory limit, whichever comes first.
		nested: {"plan"},
	} {
		c.awaitJobEnd(id, "failed")
		message := c.job(id).GetFailure().GetMessage()
		for _, want := range says {
			if !strings.Contains(message, want) {
				t.Errorf("%q is missing in: %s", want, message)
			}
		}
	}
	if f := c.job(deep).GetFailure(); !note.WorkerCrashed.Caused(f) {
		t.Errorf("the causes are %v", f.GetNotes())
	}
	for _, name := range names {
		c.awaitWorkerReady(name)
		select {
		case <-c.members[name].done:
			t.Errorf("%s has exited:\n%s", name, c.members[name].log)
		default:
		}
	}
}

func TestQuery_ExponentialPlanningFailsLocalRun(t *testing.T) {
	needSQL(t)
	got := newParallelEnv(t, map[string]string{"k.csv": numberCSV(3)}).run("run", "--sql", nestedCase, "k.csv")
	if got.status == 0 || !strings.Contains(got.stderr, "to plan the query") {
		t.Errorf("%+v", got)
	}
}

// A restarted worker process keeps the worker's name and ports. Its batch runs again without using a retry, and
// the dead process's temporary files are removed. A signal to the supervisor then drains the worker.
func TestWorker_SupervisorRestartsKilledProcess(t *testing.T) {
	c, g := newGatedCluster(t, 1)
	w1, id := c.members["w1"], c.submitGatedJob("line", 2)
	held := g.nextCall()
	before, _ := os.ReadDir(c.path("temp-w1"))
	if err := syscall.Kill(c.childPID(w1), syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	g.open()
	c.wantNumberedResult(id, "line", 2)
	g.wantEachRanOnce(numberedLines("line", 2), held.line)
	if w, retries := c.worker("w1"), c.job(id).GetStats().GetRetries(); w.GetCrashes() != 1 || retries != 1 {
		t.Errorf("%d retries on %v", retries, w)
	}
	c.waitForLog(c.coordinator, "worker crashed", "SIGKILL")
	if c.coordinator.log.HasLineWith("refuses connections") {
		t.Errorf("the worker's port was closed:\n%s", c.logs())
	}
	c.eventually("the old temporary folder is gone", func() bool {
		_, err := os.Stat(c.path("temp-w1/" + before[0].Name()))
		return err != nil
	})
	c.signal(w1.cmd, syscall.SIGTERM)
	c.awaitExit(w1, 0)
}
