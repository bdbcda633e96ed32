//go:build unix

package e2e

import (
	"path"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// forEachWaitingJob runs a test for each kind of job that calls a Go function for each record. The cluster has one
// worker with one slot. The function begin submits the job, whose only call then waits at the gate.
func forEachWaitingJob(t *testing.T, test func(c *cluster, g *gate, begin func(flags ...string) string)) {
	t.Parallel()
	for name, args := range map[string][]string{
		"map":    {"--function", "wait", ":::", "1"},
		"keyed":  {"--function", "count", ":::", "1"},
		"stream": {"--function", "wait", "--follow", "--format", "lines", "in.txt", "-o", "out/"},
	} {
		t.Run(name, func(t *testing.T) {
			c, g := newQuickEnv(t).newGatedCluster(1)
			c.write("in.txt", "1\n")
			test(c, g, func(flags ...string) string { return c.submitAsync(append(flags, args...)...) })
		})
	}
}

func TestFunction_CancelKeepsWorkerProcess(t *testing.T) {
	forEachWaitingJob(t, func(c *cluster, g *gate, begin func(...string) string) {
		pid := c.childPID(c.members["w1"])
		id := begin()
		call := g.nextCall()
		c.run("cancel", id)
		g.awaitDisconnect(call)
		c.awaitJobEnd(id, "cancelled")

		c.wantSuccess(c.submitAndWait("-q", "--function", "same", ":::", "next"), "next\n")
		if c.childPID(c.members["w1"]) != pid {
			c.Errorf("the worker's process was replaced:\n%s", c.logs())
		}
	})
}

func TestFunction_TimeoutIsReportedAsCause(t *testing.T) {
	longtest.Skip(t)
	forEachWaitingJob(t, func(c *cluster, g *gate, begin func(...string) string) {
		id := begin("--timeout", "1s", "--retries", "0", "--max-bad", "0")
		g.awaitDisconnect(g.nextCall())
		c.awaitJobEnd(id, "failed")
		c.wantFailure(c.run("result", id), "longer than the 1s")
	})
}

func TestFunction_DrainCreatesNoDeadLetter(t *testing.T) {
	longtest.Skip(t)
	forEachWaitingJob(t, func(c *cluster, g *gate, begin func(...string) string) {
		id := begin("--retries", "0", "--max-bad", "10")
		call := g.nextCall()
		c.run("workers", "drain", "w1", "--within", "1ms")
		g.awaitDisconnect(call)

		c.startWorker("w2")
		if path.Base(c.Name()) != "stream" {
			// With --retries 0, only the user may start an interrupted batch again.
			c.awaitJobEnd(id, "failed")
			c.wantSuccess(c.run("dead", "list", id, "--json"), "")
			c.spawn(c.binary, "retry", id)
		}
		g.expectCall("another worker repeats the interrupted call").pass()
		c.eventually("the record is processed", func() bool { return c.job(id).GetStats().GetCounters().GetRecordsOut() > 0 })
		c.wantSuccess(c.run("dead", "list", id, "--json"), "")
	})
}
