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
func TestAddresses(t *testing.T) {
	t.Parallel()
	t.Run("a name", func(t *testing.T) {
		w := parallel(t, nil)
		w.program = functions
		c := w.newCluster(0)
		_, port, _ := net.SplitHostPort(c.gossip())
		c.startProgram(functions, "w1", "--data-root", c.dir, "--join", "localhost:"+port)
		c.attached("w1")
		c.has(c.begin("--function", "same", c.lines("line", 3)), "line", 3)
	})
	t.Run("IPv6", func(t *testing.T) {
		if l, err := net.Listen("tcp", "[::1]:0"); err != nil {
			t.Skip("SKIPPED: no IPv6 here: ", err)
		} else {
			l.Close()
		}
		w := parallel(t, nil)
		w.program = functions
		c := w.newCluster(0, "--listen", "[::1]:0", "--gossip", "[::1]:0")
		c.start("w1")
		c.start("w2")
		c.attached("w1")
		c.attached("w2")
		if said := c.members["w1"].printed["gossip"]; !strings.HasPrefix(said, "[::1]:") {
			t.Errorf("w1 gossips at %s", said)
		}
		c.has(c.begin("--function", "same", "--batch", "1/9", c.lines("line", 9)), "line", 9)
	})
}

// A sink gets the same files whether or not a worker is killed.
func TestKilledWorkerOfAFileJob(t *testing.T) {
	c, g := asking(t, 3, "--lease", "10m")
	name := c.lines("line", 9)
	c.done(c.run("run", "-q", "--function", "same", "--batch", "1", "--output", "quiet", name), "")
	id := c.begin("--function", "ask", "--batch", "1", "--output", "out", name)
	held := map[string]*question{}
	for len(held) < 3 {
		q := g.next()
		held[q.worker] = q
	}
	held["w2"].pass()
	for q := g.next(); q.worker != "w2"; q = g.next() {
		q.pass()
	}
	c.members["w2"].kill() // w2 has finished one file, and started a second file
	held["w1"].pass()
	held["w3"].pass()
	g.opens()
	c.ends(id, "done")
	if quiet, out := c.written("quiet"), c.written("out"); len(quiet) != 9 || !slices.Equal(quiet, out) {
		t.Errorf("quiet %q, out %q", quiet, out)
	}
}

// If an output file disappears before the commit, the job fails and publishes no file.
func TestLostOutputFile(t *testing.T) {
	c, g := asking(t, 1)
	id := c.begin("--function", "ask", "--batch", "1", "--output", "out", c.lines("line", 2))
	g.next().pass()
	last := g.next()
	c.eventually("the first file is written", func() bool { return c.job(id).GetStats().GetBatchesDone() == 1 })
	for _, path := range c.find(".") {
		if text, _ := os.ReadFile(path); string(text) == "line 000\n" {
			if err := os.Remove(path); err != nil {
				t.Fatal(err)
			}
		}
	}
	last.pass()
	g.opens()
	c.ends(id, "failed")
	if f := c.job(id).Failure; f == nil || !strings.Contains(f.Message, "w1") || !strings.Contains(f.Message, c.path("out")) {
		t.Errorf("it fails with %+v", f)
	}
	if left := c.list("out"); len(left) > 0 {
		t.Errorf("left in the output: %v", left)
	}
}

// Jobs can be paused, resumed and cancelled. A client's exit doesn't affect them.
func TestJobsUnderControl(t *testing.T) {
	c, g := asking(t, 1)
	id := c.asks("line", 3)
	held := g.next()
	c.done(outcome{status: c.run("cancel", id).status}, "")
	g.leaves(held)
	c.ends(id, "cancelled")

	waiting := c.spawn(c.program, "submit", "--wait", "--key", "mine", "--function", "ask", "--batch", "1", c.lines("mine", 9))
	held = g.next()
	waiting.kill()
	id = c.begin("--key", "mine", "--function", "ask", "--batch", "1", "mine.txt")
	c.done(outcome{status: c.run("pause", id).status}, "")
	g.opens()
	held.pass()
	c.eventually("nothing runs", func() bool { return c.job(id).GetStats().GetBatchesRunning() == 0 })
	if j := c.job(id); j.GetStats().GetBatchesDone() < 1 || j.GetStats().GetBatchesDone() > 8 {
		t.Errorf("paused with %+v", j)
	}
	c.done(outcome{status: c.run("resume", id).status}, "")
	c.has(id, "mine", 9)
}

// The gossip key is rotated while the cluster runs: the new key is added, then moved to the front, and
// then the old key is removed.
func TestGossipKeysRotate(t *testing.T) {
	c := secured(t)
	old := strings.TrimSpace(c.read("pki/gossip.key"))
	if got := c.run("admin", "certs", "other"); got.status != 0 {
		t.Fatalf("%+v", got)
	}
	fresh := strings.TrimSpace(c.read("other/gossip.key"))
	ready := func(n int) func() bool {
		return func() bool {
			return strings.Count(c.as("client", "workers", "--json").stdout, `"WORKER_STATE_READY"`) == n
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
		late := c.startProgram(functions, fmt.Sprintf("late-%d", i), append(certificate("worker"), "--data-root", c.dir)...)
		c.eventually("a worker with the new keys joins", ready(2))
		late.kill()
		c.eventually("it is gone", ready(1))
	}
}
