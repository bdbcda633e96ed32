package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
)

// startWithPrivateMount starts a worker that sees a private folder in place of the shared folder, as if the network
// share were not mounted on its machine.
func (c *cluster) startWithPrivateMount(name, shared, own string) {
	c.Helper()
	if out, err := exec.Command("unshare", "-m", "true").CombinedOutput(); err != nil {
		c.Skipf("SKIPPED: a mount namespace is needed, which takes privilege: %v: %s", err, out)
	}
	script := c.path(name + ".sh")
	text := fmt.Sprintf("#!/bin/sh\nexec unshare -m sh -c 'mount --bind \"$1\" \"$2\" && shift 2 && exec \"$@\"' sh '%s' '%s' '%s' \"$@\"\n",
		c.path(own), c.path(shared), c.binary)
	// Block forks while the file is open for writing. Another test's child process could otherwise inherit it, and
	// executing the file would fail with ETXTBSY.
	syscall.ForkLock.RLock()
	err := os.WriteFile(script, []byte(text), 0o755)
	syscall.ForkLock.RUnlock()
	if err != nil {
		c.Fatal(err)
	}
	c.startRestrictedWorker(script, name, "--data-root", c.dir, "--allow-command", "*")
	c.awaitWorkerReady(name)
}

// If a worker sees a different folder at the output path, it writes none of the job's files, and the problem is
// reported.
func TestWorker_WithUnsharedOutputFolderGetsNoBatches(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"share/.keep": "", "own/.keep": ""})
	w.binary = functionsBinary
	c := w.newCluster(0)
	g := c.newGate()
	c.startWorker("w1")
	c.awaitWorkerReady("w1")
	id := c.submitAsync("--function", "ask", "--batch", "1", "--output", "share/out", c.writeLines("in", 3))
	held := g.nextCall()
	c.startWithPrivateMount("q", "share", "own")
	c.eventually("the wrong folder is reported", func() bool {
		got := c.run("get", id)
		return strings.Contains(got.stdout+got.stderr, "worker q gets no batches of this job: this worker does not see the marker")
	})
	held.pass()
	g.open()
	c.awaitJobEnd(id, "done")
	if got := c.readCommittedOutput("share/out"); len(got) != 3 {
		t.Errorf("it has written %q", got)
	}
	if left := c.listFolder("own"); len(left) != 1 {
		t.Errorf("the other folder holds %v", left)
	}
}

// A worker that does not see the store reaches it through the coordinator.
func TestStore_WorkerWithoutAccessUsesCoordinator(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"own/.keep": ""})
	w.binary = functionsBinary
	c := w.newCluster(0)
	c.startWithPrivateMount("far", "store", "own")
	c.waitForLog(c.members["far"], "outputs go through the coordinator")
	name := c.writeLines("line", 300000)
	first := c.submitAsync("--function", "same", "--batch", "1/3", name)
	c.awaitJobEnd(first, "done")
	c.startWorker("near")
	c.awaitWorkerReady("near")
	c.wantSuccess(runResult{status: c.run("workers", "cordon", "far").status}, "")
	second := c.submitAsync("--function", "same", "--batch", "1/3", name)
	c.awaitJobEnd(second, "done")
	for _, id := range []string{first, second} {
		c.wantSuccess(c.run("result", id), c.read(name))
	}
	if left := c.listFolder("own"); len(left) != 1 {
		t.Errorf("another folder holds %v", left)
	}
}

// A worker that does not see the store also gets uploaded files through the coordinator.
func TestUpload_ReachesWorkerWithoutStoreAccess(t *testing.T) {
	w := newParallelEnv(t, laptopFiles)
	jobs := w.prepareLaptopJobs()
	c := w.newCluster(0)
	c.startWithPrivateMount("far", "store", "own")
	c.waitForLog(c.members["far"], "outputs go through the coordinator")
	c.wantUploadsMatchLocal(jobs)
	c.awaitTempCleanup("temp-far")
}
