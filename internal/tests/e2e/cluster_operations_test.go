//go:build unix

package e2e

import (
	"fmt"
	"net"
	"os"
	"slices"
	"strings"
	"testing"
)

// Host names and IPv6 addresses work like IPv4 addresses.
func TestNetwork_AcceptsHostNamesAndIPv6(t *testing.T) {
	t.Parallel()
	t.Run("a name", func(t *testing.T) {
		w := newParallelEnv(t, nil)
		w.binary = functionsBinary
		c := w.newCluster(0)
		_, port, _ := net.SplitHostPort(c.gossipAddress())
		c.startRestrictedWorker(functionsBinary, "w1", "--data-root", c.dir, "--join", "localhost:"+port)
		c.awaitWorkerReady("w1")
		c.wantNumberedResult(c.submitAsync("--function", "same", c.writeLines("line", 3)), "line", 3)
	})
	t.Run("IPv6", func(t *testing.T) {
		if l, err := net.Listen("tcp", "[::1]:0"); err != nil {
			t.Skip("SKIPPED: no IPv6 here: ", err)
		} else {
			l.Close()
		}
		w := newParallelEnv(t, nil)
		w.binary = functionsBinary
		c := w.newCluster(0, "--listen", "[::1]:0", "--gossip", "[::1]:0")
		c.startWorker("w1")
		c.startWorker("w2")
		c.awaitWorkerReady("w1")
		c.awaitWorkerReady("w2")
		if said := c.members["w1"].startupFields["gossip"]; !strings.HasPrefix(said, "[::1]:") {
			t.Errorf("w1 gossips at %s", said)
		}
		c.wantNumberedResult(c.submitAsync("--function", "same", "--batch", "1/9", c.writeLines("line", 9)), "line", 9)
	})
}

// A sink gets the same files whether or not a worker is killed.
func TestSink_FilesAreUnchangedByKilledWorker(t *testing.T) {
	c, g := newGatedCluster(t, 3, "--lease", "10m")
	name := c.writeLines("line", 9)
	c.wantSuccess(c.run("run", "-q", "--function", "same", "--batch", "1", "--output", "quiet", name), "")
	id := c.submitAsync("--function", "ask", "--batch", "1", "--output", "out", name)
	held := map[string]*gatedCall{}
	for len(held) < 3 {
		q := g.nextCall()
		held[q.worker] = q
	}
	held["w2"].pass()
	for q := g.nextCall(); q.worker != "w2"; q = g.nextCall() {
		q.pass()
	}
	c.members["w2"].kill() // w2 has finished one file, and started a second file
	held["w1"].pass()
	held["w3"].pass()
	g.open()
	c.awaitJobEnd(id, "done")
	if quiet, out := c.readCommittedOutput("quiet"), c.readCommittedOutput("out"); len(quiet) != 9 || !slices.Equal(quiet, out) {
		t.Errorf("quiet %q, out %q", quiet, out)
	}
}

// If an output file disappears before the commit, the job fails and publishes no file.
func TestSink_LostStagedFileFailsJob(t *testing.T) {
	c, g := newGatedCluster(t, 1)
	id := c.submitAsync("--function", "ask", "--batch", "1", "--output", "out", c.writeLines("line", 2))
	g.nextCall().pass()
	last := g.nextCall()
	c.eventually("the first file is written", func() bool { return c.job(id).GetStats().GetBatchesDone() == 1 })
	for _, path := range c.findFiles(".") {
		if text, _ := os.ReadFile(path); string(text) == "line 000\n" {
			if err := os.Remove(path); err != nil {
				t.Fatal(err)
			}
		}
	}
	last.pass()
	g.open()
	c.awaitJobEnd(id, "failed")
	if f := c.job(id).Failure; f == nil || !strings.Contains(f.Message, "w1") || !strings.Contains(f.Message, c.path("out")) {
		t.Errorf("it fails with %+v", f)
	}
	if left := c.listFolder("out"); len(left) > 0 {
		t.Errorf("left in the output: %v", left)
	}
}

// Jobs can be paused, resumed and cancelled. A client's exit doesn't affect them.
func TestCluster_PausesResumesAndCancelsJobs(t *testing.T) {
	c, g := newGatedCluster(t, 1)
	id := c.submitGatedJob("line", 3)
	held := g.nextCall()
	c.wantSuccess(runResult{status: c.run("cancel", id).status}, "")
	g.awaitDisconnect(held)
	c.awaitJobEnd(id, "cancelled")

	waiting := c.spawn(c.binary, "submit", "--wait", "--key", "mine", "--function", "ask", "--batch", "1", c.writeLines("mine", 9))
	held = g.nextCall()
	waiting.kill()
	id = c.submitAsync("--key", "mine", "--function", "ask", "--batch", "1", "mine.txt")
	c.wantSuccess(runResult{status: c.run("pause", id).status}, "")
	g.open()
	held.pass()
	c.eventually("nothing runs", func() bool { return c.job(id).GetStats().GetBatchesRunning() == 0 })
	if j := c.job(id); j.GetStats().GetBatchesDone() < 1 || j.GetStats().GetBatchesDone() > 8 {
		t.Errorf("paused with %+v", j)
	}
	c.wantSuccess(runResult{status: c.run("resume", id).status}, "")
	c.wantNumberedResult(id, "mine", 9)
}

// The gossip key is rotated while the cluster runs: the new key is added, then moved to the front, and
// then the old key is removed.
func TestSecurity_GossipKeysRotateWithoutRestart(t *testing.T) {
	c := newTLSCluster(t)
	old := strings.TrimSpace(c.read("pki/gossip.key"))
	if got := c.run("admin", "certs", "other"); got.status != 0 {
		t.Fatalf("%+v", got)
	}
	fresh := strings.TrimSpace(c.read("other/gossip.key"))
	ready := func(n int) func() bool {
		return func() bool {
			return strings.Count(c.runAs("client", "workers", "--json").stdout, `"WORKER_STATE_READY"`) == n
		}
	}
	for i, keys := range []string{old + "\n" + fresh, fresh + "\n" + old, fresh} {
		c.write("pki/next.key", keys+"\n")
		// Replace the file by renaming, so that no process reads a half-written key.
		if err := os.Rename(c.path("pki/next.key"), c.path("pki/gossip.key")); err != nil {
			t.Fatal(err)
		}
		for name, p := range map[string]*process{"the coordinator": c.coordinator, "w1": c.members["w1"]} {
			c.eventually(name+" has the new keys", func() bool { return strings.Count(p.log.String(), "gossip keys changed") > i })
		}
		late := c.startRestrictedWorker(functionsBinary, fmt.Sprintf("late-%d", i), append(memberTLSFlags("worker"), "--data-root", c.dir)...)
		c.eventually("a worker with the new keys joins", ready(2))
		late.kill()
		c.eventually("it is gone", ready(1))
	}
}
