//go:build unix

package e2e

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// newGatedCluster starts a cluster with the given number of workers, and a gate. The workers have the function `ask`, which
// blocks on each input line until the test lets that line pass the gate.
func newGatedCluster(t *testing.T, workers int, flags ...string) (*cluster, *gate) {
	t.Helper()
	return newParallelEnv(t, nil).newGatedCluster(workers, flags...)
}

func (w *testEnv) newGatedCluster(workers int, flags ...string) (*cluster, *gate) {
	w.Helper()
	w.binary = functionsBinary
	c := w.newCluster(0, flags...)
	g := c.newGate()
	for _, name := range []string{"w1", "w2", "w3", "w4"}[:workers] {
		c.startWorker(name)
	}
	for name := range c.members {
		c.awaitWorkerReady(name)
	}
	return c, g
}

// submitGatedJob submits a job that runs `ask` over the given number of lines, one line per batch.
func (c *cluster) submitGatedJob(name string, lines int, flags ...string) string {
	c.Helper()
	return c.submitAsync(append([]string{"--function", "ask", "--batch", "1", "--speculate=false", c.writeLines(name, lines)}, flags...)...)
}

// wantNumberedResult checks that a job is done, and that its result has each line once, in order.
func (c *cluster) wantNumberedResult(id, name string, lines int) {
	c.Helper()
	c.awaitJobEnd(id, "done")
	c.wantSuccess(c.run("result", id), strings.Join(numberedLines(name, lines), "\n")+"\n")
}

// When a worker is killed, both its session and its port close. So its batches run elsewhere long before their
// leases expire. Its finished batches don't run again, however large their outputs are.
func TestWorker_KillRerunsOnlyUnfinishedBatches(t *testing.T) {
	t.Parallel()
	for name, padding := range map[string]int{"small outputs": 0, "large outputs": 100_000} {
		t.Run(name, func(t *testing.T) {
			c, g := newQuickEnv(t).newGatedCluster(3, "--lease", "10m")
			lines := numberedLines("line", 9)
			for i := range lines {
				lines[i] += strings.Repeat(".", padding)
			}
			c.write("in.txt", strings.Join(lines, "\n")+"\n")
			id := c.submitAsync("--function", "ask", "--batch", "1", "--speculate=false", "in.txt")
			held := map[string]*gatedCall{}
			for len(held) < 3 {
				q := g.nextCall()
				held[q.worker] = q
			}
			held["w2"].pass()
			lost := g.nextCall()
			c.eventually("the first batch is done", func() bool { return c.job(id).GetStats().GetBatchesDone() == 1 })
			c.members["w2"].kill()
			held["w1"].pass()
			held["w3"].pass()
			for again := false; !again; {
				q := g.expectCall("another worker runs the batch that the killed worker held")
				again = q.line == lost.line
				q.pass()
			}
			g.open()
			c.awaitJobEnd(id, "done")
			c.wantSuccess(c.run("result", id), c.read("in.txt"))
			g.wantEachRanOnce(lines, lost.line)
			if j := c.job(id); j.GetStats().GetCounters().GetRecordsIn() != 9 || j.GetStats().GetCounters().GetRecordsOut() != 9 || j.GetStats().GetRetries() != 1 {
				t.Errorf("counted %+v", j)
			}
		})
	}
}

// A worker that joins while a job runs gets some of its batches. The new worker is given only another worker's
// address, and finds the coordinator by gossip.
func TestWorker_JoinsRunningJobByGossip(t *testing.T) {
	c, g := newQuickEnv(t).newGatedCluster(1, "--lease", "10m")
	id := c.submitGatedJob("line", 6)
	first := g.nextCall()
	c.joinAddress = c.members["w1"].startupFields["gossip"]
	c.workerEnv = append(c.workerEnv, "MILLRACE_SERVER=")
	c.startWorker("w2")
	if second := g.expectCall("the new worker starts a batch"); second.worker != "w2" {
		t.Errorf("%s runs %q", second.worker, second.line)
	} else {
		second.pass()
	}
	first.pass()
	g.open()
	c.wantNumberedResult(id, "line", 6)
	g.wantEachRanOnce(numberedLines("line", 6))
}

// After SIGTERM, a worker finishes its running batches and takes no new ones.
func TestWorker_DrainsOnSIGTERM(t *testing.T) {
	c, g := newGatedCluster(t, 2)
	id := c.submitGatedJob("line", 8)
	held := map[string]*gatedCall{}
	for len(held) < 2 {
		q := g.nextCall()
		held[q.worker] = q
	}
	leaver := c.members["w1"]
	c.signal(leaver.cmd, syscall.SIGTERM)
	c.eventually("w1 drains", func() bool { return c.workerState("w1") == "draining" })
	held["w2"].pass()
	for range 3 {
		if q := g.nextCall(); q.worker != "w2" {
			t.Errorf("%s was given %q while it drains", q.worker, q.line)
		} else {
			q.pass()
		}
	}
	held["w1"].pass()
	c.awaitExit(leaver, 0)
	g.open()
	c.wantNumberedResult(id, "line", 8)
	g.wantEachRanOnce(numberedLines("line", 8))
	if j := c.job(id); j.GetStats().GetRetries() != 0 {
		t.Errorf("counted %+v", j)
	}
}

// A second signal stops a worker at once, and its batches run elsewhere.
func TestWorker_StopsAtOnceOnSecondSignal(t *testing.T) {
	c, g := newGatedCluster(t, 1, "--lease", "10m")
	id := c.submitGatedJob("line", 2)
	held := g.nextCall()
	leaver := c.members["w1"]
	c.signal(leaver.cmd, syscall.SIGTERM)
	c.eventually("w1 drains", func() bool { return c.workerState("w1") == "draining" })
	c.signal(leaver.cmd, syscall.SIGTERM)
	// The worker takes a signal that closely follows the first for a duplicate, so send it again if it has no effect.
	again := time.AfterFunc(10*time.Second, func() { _ = leaver.cmd.Process.Signal(syscall.SIGTERM) })
	c.awaitExit(leaver, 143)
	again.Stop()
	c.startWorker("w2")
	g.open()
	c.wantNumberedResult(id, "line", 2)
	g.wantEachRanOnce(numberedLines("line", 2), held.line)
}

// Operators can drain, cordon and uncordon workers, by name or by label.
func TestWorker_ObeysDrainCordonAndUncordon(t *testing.T) {
	c, g := newGatedCluster(t, 1)
	c.startWorker("rack-1", "--label", "rack=7")
	c.awaitWorkerReady("rack-1")
	id := c.submitGatedJob("line", 6)
	held := map[string]*gatedCall{}
	for len(held) < 2 {
		q := g.nextCall()
		held[q.worker] = q
	}
	c.wantSuccess(runResult{status: c.run("workers", "cordon", "w1").status}, "")
	if w := c.worker("w1"); jobspec.EnumShortName(w.GetState()) != "cordoned" {
		t.Errorf("%+v", w)
	}
	c.wantSuccess(runResult{status: c.run("workers", "drain", "--label", "rack=7").status}, "")
	held["rack-1"].pass()
	c.awaitExit(c.members["rack-1"], 0)
	held["w1"].pass()
	c.eventually("the job waits", func() bool {
		return strings.Contains(c.waitReasons(id), "cordoned")
	})
	c.wantSuccess(runResult{status: c.run("workers", "uncordon", "w1").status}, "")
	if q := g.nextCall(); q.worker != "w1" {
		t.Errorf("%s runs %q", q.worker, q.line)
	} else {
		q.pass()
	}
	g.open()
	c.wantNumberedResult(id, "line", 6)
	if got := c.run("workers", "drain", "nobody"); got.status != 1 || !strings.Contains(got.stderr, "nobody") {
		t.Errorf("%+v", got)
	}
}

// A cordon applies to the worker's name, so it survives a restart of the worker.
func TestWorker_CordonSurvivesRestart(t *testing.T) {
	c, _ := newGatedCluster(t, 1)
	c.run("workers", "cordon", "w1")
	c.members["w1"].kill()
	c.startWorker("w1")
	c.eventually("the new w1 is cordoned", func() bool {
		w := c.worker("w1")
		return jobspec.EnumShortName(w.GetState()) == "cordoned" && w.GetSessionState() == pb.SessionState_SESSION_STATE_ALIVE
	})
}

// If a worker is suspended until its leases expire, it loses those leases. When it resumes, it does no harm, and
// takes new leases.
func TestWorker_LosesLeasesWhileSuspended(t *testing.T) {
	c, g := newGatedCluster(t, 2, "--lease", "5s", "--heartbeat", "100ms")
	id := c.submitGatedJob("line", 6)
	held := map[string]*gatedCall{}
	for len(held) < 2 {
		q := g.nextCall()
		held[q.worker] = q
	}
	c.signalWorker("w1", syscall.SIGSTOP)
	held["w2"].pass()
	again := g.nextCall()
	// Let other lines pass until the line that w1 held comes again.
	for again.line != held["w1"].line {
		again.pass()
		again = g.nextCall()
	}
	if again.worker != "w2" {
		t.Errorf("%s runs %q, which w1 held", again.worker, again.line)
	}
	again.pass()
	c.signalWorker("w1", syscall.SIGCONT)
	g.awaitDisconnect(held["w1"]) // w1 learns that its lease is gone, and stops the batch
	c.awaitWorkerReady("w1")
	g.open()
	c.wantNumberedResult(id, "line", 6)
	g.wantEachRanOnce(numberedLines("line", 6), held["w1"].line)
	if j := c.job(id); j.GetStats().GetCounters().GetRecordsIn() != 6 {
		t.Errorf("counted %+v", j)
	}

	c.signalWorker("w2", syscall.SIGSTOP)
	defer c.signalWorker("w2", syscall.SIGCONT)
	more := c.submitGatedJob("more", 2)
	c.wantNumberedResult(more, "more", 2) // only w1 could have run this job
}

// A host that fails every batch is excluded from that job, and the reason is shown. Another job may still use it.
func TestRetry_FailingHostIsExcludedFromOneJob(t *testing.T) {
	c, g := newGatedCluster(t, 0)
	for _, name := range []string{"w1", "w2"} {
		c.startWorker(name, "--host", "host-of-"+name)
		c.awaitWorkerReady(name)
	}
	id := c.submitGatedJob("line", 40, "--retries", "9")
	// Answer w2 only when the failed lines are ready again, so that it takes them before all others.
	var held *gatedCall
	for failed := 0; failed < 4 || held == nil; {
		if q := g.nextCall(); q.worker == "w2" {
			held = q
		} else {
			failed++
			q.fail(fmt.Sprintf("write secret-%c.txt: No space left on device", 'a'+failed))
		}
	}
	c.eventually("the failed lines are ready", func() bool {
		return c.worker("w1").GetFailed() >= 4 && !strings.Contains(c.waitReasons(id), "waiting for a retry")
	})
	for passed := 0; passed < 10; held = g.nextCall() {
		if held.worker == "w1" { // a probe
			held.fail("write secret.txt: No space left on device")
			continue
		}
		held.pass()
		passed++
	}
	if w := c.worker("w1"); !strings.Contains(w.Reason, "excluded from 1 job") || !strings.Contains(w.Reason, "disk was full") || strings.Contains(w.Reason, "secret") {
		t.Errorf("%+v", w)
	}
	c.waitForLog(c.members["w1"], "full disk", "secret-")
	c.waitForLog(c.coordinator, "worker has a full disk", "w1")
	held.pass()
	g.open()
	c.wantNumberedResult(id, "line", 40)
	if c.run("workers", "cordon", "w2").status != 0 {
		t.Fatal("w2 is not cordoned")
	}
	c.wantNumberedResult(c.submitGatedJob("more", 2), "more", 2)
}

// A worker that lacks the job's program leaves the batches to other workers. This uses up no attempts.
func TestRetry_MissingProgramUsesNoRetries(t *testing.T) {
	files, want := map[string]string{}, ""
	for i := range 30 {
		files[fmt.Sprintf("in/%02d.txt", i)] = strings.Repeat("x\n", i)
		want += fmt.Sprintln(i)
	}
	c := newParallelEnv(t, files).newCluster(1)
	c.workerEnv = []string{"PATH=/nonexistent"}
	c.startWorker("bare")
	c.awaitWorkerReady("bare")
	id := c.submitAsync("--command", "wc -l", "in")
	c.awaitJobEnd(id, "done")
	c.wantSuccess(c.run("result", id), want)
	if j := c.job(id); j.GetStats().GetRetries() != 0 || c.workerState("bare") != "ready" {
		t.Errorf("%+v, %+v", j, c.worker("bare"))
	}
}

// A coordinator that is killed and restarted keeps its state: ended jobs, the running job with its leases,
// keys, and cordons.
func TestFailover_RestartedCoordinatorKeepsState(t *testing.T) {
	c, g := newQuickEnv(t).newGatedCluster(3, "--lease", "10m")
	c.wantSuccess(runResult{status: c.run("workers", "cordon", "w3").status}, "")
	ended := c.submitAsync("--key", "nightly", "--function", "same", c.writeLines("ended", 3))
	c.awaitJobEnd(ended, "done")
	running := c.submitGatedJob("line", 6)
	held := []*gatedCall{g.nextCall(), g.nextCall()}
	// Query the job. The coordinator answers only when the job's plan is in the log.
	c.job(running)
	c.coordinator.kill()
	held[0].pass() // this batch finishes while there is no leader
	c.coordinator = c.startCoordinator(c.serverAddress(), c.gossipAddress())
	c.awaitWorkerReady("w1")
	c.awaitWorkerReady("w2")
	held[1].pass()
	g.open()
	c.wantNumberedResult(running, "line", 6)
	g.wantEachRanOnce(numberedLines("line", 6))
	c.wantNumberedResult(ended, "ended", 3)
	if again := c.submitAsync("--key", "nightly", "--function", "same", "ended.txt"); again != ended {
		t.Errorf("the key has job %s now, and had %s", again, ended)
	}
	c.eventually("w3 is still cordoned", func() bool { return c.workerState("w3") == "cordoned" })
}

// The coordinator restarts at another address with the same store, and the workers find it.
func TestFailover_WorkersFindCoordinatorAtNewAddress(t *testing.T) {
	c, g := newGatedCluster(t, 1)
	id := c.submitGatedJob("line", 3)
	held := g.nextCall()
	// Query the job. The coordinator answers only when the job's plan is in the log.
	c.job(id)
	gossip := c.gossipAddress()
	c.coordinator.kill()
	c.coordinator = c.startCoordinator("127.0.0.1:0", gossip)
	c.testEnv.extraEnv = append(c.testEnv.extraEnv, "MILLRACE_SERVER="+c.serverAddress())
	c.awaitWorkerReady("w1")
	held.pass()
	g.open()
	c.wantNumberedResult(id, "line", 3)
	g.wantEachRanOnce(numberedLines("line", 3))
}

// A second worker with the same name is refused. The error names both processes.
func TestWorker_DuplicateNameIsRefused(t *testing.T) {
	c, g := newGatedCluster(t, 1)
	twin := c.startRestrictedWorker(functionsBinary, "w1")
	c.awaitExit(twin, 1, "w1", "another")
	c.awaitWorkerReady("w1")
	g.open()
	c.wantNumberedResult(c.submitGatedJob("line", 3), "line", 3)
}

// A worker that is killed can restart under the same name without a conflict.
func TestWorker_RestartsUnderSameName(t *testing.T) {
	c, g := newGatedCluster(t, 1, "--lease", "10m")
	id := c.submitGatedJob("line", 3)
	held := g.nextCall()
	c.members["w1"].kill()
	c.startWorker("w1")
	again := g.nextCall()
	if again.line != held.line {
		t.Errorf("%q, and then %q", held.line, again.line)
	}
	again.pass()
	g.open()
	c.wantNumberedResult(id, "line", 3)
}
