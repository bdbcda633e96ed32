package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
)

// apart starts a worker that sees a private folder in place of the shared folder, as if the network share were not
// mounted on its machine.
func (c *cluster) apart(name, shared, own string) {
	c.Helper()
	if out, err := exec.Command("unshare", "-m", "true").CombinedOutput(); err != nil {
		c.Skipf("SKIPPED: a mount namespace is needed, which takes privilege: %v: %s", err, out)
	}
	script := c.path(name + ".sh")
	text := fmt.Sprintf("#!/bin/sh\nexec unshare -m sh -c 'mount --bind \"$1\" \"$2\" && shift 2 && exec \"$@\"' sh '%s' '%s' '%s' \"$@\"\n",
		c.path(own), c.path(shared), c.program)
	// Block forks while the file is open for writing. Another test's child process could otherwise inherit it, and
	// executing the file would fail with ETXTBSY.
	syscall.ForkLock.RLock()
	err := os.WriteFile(script, []byte(text), 0o755)
	syscall.ForkLock.RUnlock()
	if err != nil {
		c.Fatal(err)
	}
	c.startProgram(script, name, "--data-root", c.dir, "--allow-command", "*")
	c.attached(name)
}

// If a worker sees a different folder at the output path, it writes none of the job's files, and the problem is
// reported.
func TestWorkerWithAnotherFolder(t *testing.T) {
	w := parallel(t, map[string]string{"share/.keep": "", "own/.keep": ""})
	w.program = functions
	c := w.newCluster(0)
	g := c.newGate()
	c.start("w1")
	c.attached("w1")
	id := c.begin("--function", "ask", "--batch", "1", "--output", "share/out", c.lines("in", 3))
	held := g.next()
	c.apart("q", "share", "own")
	c.eventually("the wrong folder is reported", func() bool {
		got := c.run("get", id)
		return strings.Contains(got.stdout+got.stderr, "worker q gets no batches of this job: this worker does not see the marker")
	})
	held.pass()
	g.opens()
	c.ends(id, "done")
	if got := c.written("share/out"); len(got) != 3 {
		t.Errorf("it has written %q", got)
	}
	if left := c.list("own"); len(left) != 1 {
		t.Errorf("the other folder holds %v", left)
	}
}

// A worker that does not see the store reaches it through the coordinator.
func TestWorkerWithoutTheStore(t *testing.T) {
	w := parallel(t, map[string]string{"own/.keep": ""})
	w.program = functions
	c := w.newCluster(0)
	c.apart("far", "store", "own")
	c.waitForLog(c.members["far"], "outputs go through the coordinator")
	name := c.lines("line", 300000)
	first := c.begin("--function", "same", "--batch", "1/3", name)
	c.ends(first, "done")
	c.start("near")
	c.attached("near")
	c.done(outcome{status: c.run("workers", "cordon", "far").status}, "")
	second := c.begin("--function", "same", "--batch", "1/3", name)
	c.ends(second, "done")
	for _, id := range []string{first, second} {
		c.done(c.run("result", id), c.read(name))
	}
	if left := c.list("own"); len(left) != 1 {
		t.Errorf("another folder holds %v", left)
	}
}

// A worker that does not see the store also gets uploaded files through the coordinator.
func TestUploadsWithoutTheStore(t *testing.T) {
	w := parallel(t, laptop)
	jobs := w.laptopJobs()
	c := w.newCluster(0)
	c.apart("far", "store", "own")
	c.waitForLog(c.members["far"], "outputs go through the coordinator")
	c.sameAsThere(jobs)
	c.cleansUp("temp-far")
}
