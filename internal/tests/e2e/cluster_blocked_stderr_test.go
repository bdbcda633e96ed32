//go:build unix

package e2e

import (
	"syscall"
	"testing"
)

// A coordinator and a worker can run a job, and stop on request, even if their standard error is never read.
func TestCluster_RunsWhileStderrIsBlocked(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "x\n"})
	c := w.newCluster(0)
	w.makeFIFO("log")
	pipe, err := syscall.Open(w.path("log"), syscall.O_RDWR|syscall.O_NONBLOCK|syscall.O_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer syscall.Close(pipe)
	for err == nil { // fill the pipe
		_, err = syscall.Write(pipe, []byte{'\n'})
	}
	blocked := func(args ...string) *process {
		return c.awaitStartup(c.spawn("sh", append([]string{"-c", `exec "$0" "$@" 2>log`, millraceBinary}, args...)...))
	}
	c.coordinator.kill()
	// The misspelt variable causes a warning during startup, which must not block either.
	c.workerEnv = append(c.workerEnv, "MILLRACE_MISSPELT=1")
	c.coordinator = blocked("coordinator", "--listen", c.serverAddress(), "--gossip", c.gossipAddress(), "--store", c.path("store"))
	worker := blocked("worker", "--join", c.gossipAddress(), "--data-root", c.dir, "--allow-command", "*", "--sandbox", "off")
	c.wantSuccess(c.submitAndWait("-q", "--command", "cat", "a.txt"), "x\n")
	for _, p := range []*process{worker, c.coordinator} {
		c.signal(p.cmd, syscall.SIGTERM)
		c.awaitExit(p, 0)
	}
}
