package e2e

import (
	"os/exec"
	"strings"
	"testing"
)

// startWithIOErrors starts a worker on a host of the same name, on which the given system calls fail for one path.
func (c *cluster) startWithIOErrors(name, path, calls, errno string) {
	c.Helper()
	if err := exec.Command("strace", "true").Run(); err != nil {
		c.Skipf("SKIPPED: strace is not usable: %v", err)
	}
	// With -D, the worker remains the test's child, so that the test's cleanup kills it.
	c.members[name] = c.spawnAndAwaitStartup("strace", "-D", "-f", "--seccomp-bpf", "-o", "/dev/null", "-P", c.path(path),
		"-e", "trace="+calls, "-e", "inject="+calls+":error="+errno,
		c.binary, "worker", "--join", c.gossipAddress(), "--name", name, "--host", name, "--slots", "1",
		"--data-root", c.dir, "--temp-dir", c.TempDir())
	c.awaitWorkerReady(name)
}

func TestRetry_InputIOErrorMovesToAnotherHost(t *testing.T) {
	needSQL(t)
	for name, fault := range map[string]struct{ input, path, calls, errno string }{
		"read":    {"in/n.csv", "in/n.csv", "read,pread64", "ESTALE"},
		"Parquet": {"n.parquet", "n.parquet", "read,pread64", "EIO"},
		"stat":    {"in/n.csv", "in/n.csv", "%%stat", "ESTALE"},
		"open":    {"in/n.csv", "in", "openat", "EIO"},
		"list":    {"in", "in", "getdents64", "EIO"},
	} {
		t.Run(name, func(t *testing.T) {
			c := newParallelEnv(t, nil).newCluster(0)
			c.write("in/n.csv", "n\n"+strings.Repeat("1\n", 300_000))
			c.convertFile("in/n.csv", "n.parquet")
			query := []string{"-q", "--max-bad", "100%", "SELECT sum(n) AS s FROM input", c.path(fault.input)}

			c.startWithIOErrors("y", fault.path, fault.calls, fault.errno)
			c.startWithIOErrors("z", fault.path, fault.calls, fault.errno)
			c.wantFailure(c.submitAndWait(query...), "y, z")

			c.startWorker("m", "--host", "m")
			c.awaitWorkerReady("m")
			for range 3 {
				c.wantSuccess(c.submitAndWait(query...), "s\n300000\n")
			}
		})
	}
}

// The function's retries alternate between two hosts, one of which may never have had a successful call.
func TestRetry_FunctionOutlastsShortOutage(t *testing.T) {
	needPython(t, "json")
	c := newParallelEnv(t, nil).newCluster(0)
	for _, host := range []string{"a", "b"} {
		c.startWorker(host, "--host", host)
		c.awaitWorkerReady(host)
	}
	c.write("f.py", `import os, time
def f(x):
    down = os.environ["DOWN"]
    if x == "2":
        if not os.path.exists(down): open(down, "w").close()
        if time.time() < os.path.getmtime(down) + 6.5: raise OSError("the service is down")
    return x
`)
	got := c.submitAndWait("-q", "--concurrency", "1", "--env", "DOWN="+c.path("down"), "--python", "f.py:f", ":::", "1", "2", "3")
	if got.status != 0 || got.stdout != "line\n1\n2\n3\n" {
		t.Errorf("want three results: %+v", got)
	}
}
