//go:build unix

package e2e

import (
	"syscall"
	"testing"
)

// A coordinator and a worker can run a job, and stop on request, even if their standard error is never read.
func TestABlockedLogStopsNothing(t *testing.T) {
	w := parallel(t, map[string]string{"a.txt": "x\n"})
	c := w.newCluster(0)
	w.fifo("log")
	pipe, err := syscall.Open(w.path("log"), syscall.O_RDWR|syscall.O_NONBLOCK|syscall.O_CLOEXEC, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer syscall.Close(pipe)
	for err == nil { // fill the pipe
		_, err = syscall.Write(pipe, []byte{'\n'})
	}
	blocked := func(args ...string) *process {
		return c.started(c.spawn("sh", append([]string{"-c", `exec "$0" "$@" 2>log`, millrace}, args...)...))
	}
	c.coordinator.kill()
	// The misspelt variable causes a warning during startup, which must not block either.
	c.env = append(c.env, "MILLRACE_MISSPELT=1")
	c.coordinator = blocked("coordinator", "--listen", c.server(), "--gossip", c.gossip(), "--store", c.path("store"))
	worker := blocked("worker", "--join", c.gossip(), "--data-root", c.dir, "--allow-command", "*", "--sandbox", "off")
	c.done(c.submit("-q", "--command", "cat", "a.txt"), "x\n")
	for _, p := range []*process{worker, c.coordinator} {
		c.signal(p.cmd, syscall.SIGTERM)
		c.exits(p, 0)
	}
}
