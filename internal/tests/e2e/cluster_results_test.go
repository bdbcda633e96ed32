//go:build unix

package e2e

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
)

// A kept result can be read repeatedly, and is deleted when its keep time ends.
func TestCluster_ResultIsReadableUntilRemovedOrExpired(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, salesFiles(3, 400))
	c := w.newCluster(2)
	want := w.run("run", "-q", "--batch", "1/8", "--sql", "SELECT * FROM input WHERE amount % 5 = 0", "sales/*.csv").stdout
	id := c.submitAsync("--batch", "1/8", "--sql", "SELECT * FROM input WHERE amount % 5 = 0", "sales/*.csv")
	for range 3 {
		w.wantSuccess(c.run("result", id), want)
	}
	as := c.run("result", id, "--output-format", "json")
	if n := strings.Count(as.stdout, "\n"); as.status != 0 || n != strings.Count(want, "\n")-1 {
		t.Errorf("as JSON %d lines: %+v", n, as)
	}
	w.wantSuccess(runResult{status: c.run("rm", id).status}, "")
	if got := c.run("result", id); got.status != 1 || !strings.Contains(got.stderr, id) {
		t.Errorf("after rm: %+v", got)
	}
	short := c.submitAsync("--keep", "1ms", "--sql", "SELECT 1 AS one FROM input LIMIT 1", "sales/0.csv")
	c.eventually("the job is forgotten", func() bool { return c.run("get", short).status == 1 })
}

// A result of any size outlives the workers that produced it.
func TestCluster_ResultOutlivesItsWorkers(t *testing.T) {
	w := newParallelEnv(t, nil)
	w.binary = functionsBinary
	c := w.newCluster(2)
	small := c.submitAsync("--function", "same", "--batch", "1/7", c.writeLines("small", 100))
	large := c.submitAsync("--function", "same", "--batch", "1/7", c.writeLines("large", 300000))
	c.awaitJobEnd(small, "done")
	c.awaitJobEnd(large, "done")
	c.members["w1"].kill()
	c.signal(c.members["w2"].cmd, syscall.SIGTERM)
	c.awaitExit(c.members["w2"], 0)
	for range 2 {
		c.wantSuccess(c.run("result", small), c.read("small.txt"))
		c.wantSuccess(c.run("result", large), c.read("large.txt"))
	}
}

// A dead worker's outputs are still available to the next stage.
func TestWorker_OutputsReachNextStageAfterKill(t *testing.T) { countDespiteKill(t) }

func TestShuffle_KeyedExchangeSurvivesKilledWorker(t *testing.T) {
	countDespiteKill(t, "--partitions", "16")
}

// countDespiteKill runs a keyed function. It kills a worker after the worker has finished one batch, while it runs
// a second batch.
func countDespiteKill(t *testing.T, flags ...string) {
	c, g := newGatedCluster(t, 2, "--lease", "10m")
	id := c.submitAsync(append(flags, "--function", "count", "--batch", "1", c.writeLines("line", 6))...)
	held := map[string]*gatedCall{}
	for len(held) < 2 {
		q := g.nextCall()
		held[q.worker] = q
	}
	held["w1"].pass()
	lost := g.nextCall()
	c.eventually("the first batch is done", func() bool { return c.job(id).GetStats().GetBatchesDone() == 1 })
	c.members["w1"].kill()
	held["w2"].pass()
	g.open()
	c.awaitJobEnd(id, "done")
	c.wantSuccess(c.run("result", id, "--output-format", "lines"), "lines\t6\n")
	g.wantEachRanOnce(numberedLines("line", 6), lost.line)
}

// A result is streamed while the job runs, to a slow reader and to a reader that disconnects.
func TestCluster_DeliversResultWithoutKeepingIt(t *testing.T) {
	w := newParallelEnv(t, nil)
	w.binary = functionsBinary
	c := w.newCluster(2)
	name := c.writeLines("line", 20000)
	got := c.submitAndWait("-q", "--keep", "0", "--function", "same", "--batch", "1/50", name)
	c.wantSuccess(got, c.read(name))
	if list := c.run("list", "--json"); strings.Count(list.stdout, `"kept": false`) != 1 {
		t.Errorf("%+v", list)
	}
}

// The outputs of many workers are read as one result.
func TestCluster_CombinesManyOutputsIntoOneResult(t *testing.T) {
	w := newParallelEnv(t, nil)
	w.binary = functionsBinary
	c := w.newCluster(3)
	name := c.writeLines("line", 3000)
	id := c.submitAsync("--function", "same", "--batch", "1", name)
	c.awaitJobEnd(id, "done")
	c.wantSuccess(c.run("result", id), c.read(name))
	if j := c.job(id); j.GetStats().GetBatchesDone() != 3000 {
		t.Errorf("%+v", j)
	}
}

// Submitting the same key again returns the same job.
func TestCluster_SameKeyReturnsSameJob(t *testing.T) {
	w := newParallelEnv(t, nil)
	w.binary = functionsBinary
	c := w.newCluster(1)
	name := c.writeLines("line", 3)
	first := c.submitAsync("--key", "once", "--function", "same", name)
	if again := c.submitAsync("--key", "once", "--function", "same", name); again != first {
		t.Errorf("%s and %s", first, again)
	}
	if got := c.run("submit", "--key", "once", "--function", "silent", name); got.status == 0 {
		t.Errorf("another job under the same key: %+v", got)
	}
	c.wantNumberedResult(first, "line", 3)
	if n := strings.Count(c.run("list", "--json").stdout, `"id"`); n != 1 {
		t.Error(fmt.Sprint(n, " jobs"))
	}
}
