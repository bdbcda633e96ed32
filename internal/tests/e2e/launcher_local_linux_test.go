package e2e

import (
	"fmt"
	"net"
	"os"
	"os/exec"
	"regexp"
	"strings"
	"syscall"
	"testing"
)

// localWorker is a worker that `up local` has announced.
type localWorker struct{ name, pid string }

func localWorkers(up *process) (workers []localWorker) {
	for _, found := range regexp.MustCompile(`worker (\S+) is process ([0-9]+)\n`).FindAllStringSubmatch(up.log.String(), -1) {
		workers = append(workers, localWorker{found[1], found[2]})
	}
	return workers
}

// `up local` replaces each killed worker without a pause, however young the worker is. If the command itself is
// killed, its workers die too.
func TestLauncher_LocalReplacesKilledWorkers(t *testing.T) {
	c := &cluster{testEnv: newParallelEnv(t, map[string]string{"a.txt": "a\n"})}
	c.workerEnv = []string{"MILLRACE_TEMP_DIR=" + t.TempDir()} // killed workers leave their temporary files
	up := c.spawn(millraceBinary, "up", "local", "--workers", "2")
	c.coordinator = up
	c.waitForLog(up, "2 attached")
	const kills = 8
	for i := range kills {
		c.eventually("a worker starts", func() bool { return len(localWorkers(up)) == i+2 })
		c.wantSuccess(c.runCommand(exec.Command("sh", "-c", "kill -9 "+localWorkers(up)[i].pid)), "")
	}
	c.eventually("the last worker starts", func() bool { return len(localWorkers(up)) == kills+2 })
	for _, w := range localWorkers(up)[kills:] {
		c.awaitWorkerReady(w.name)
	}
	c.wantSuccess(c.submitAndWait("--command", "cat", "a.txt"), "a\n")
	if strings.Contains(up.log.String(), "failed to start") {
		t.Errorf("a killed worker has paused the pool:\n%s", up.log)
	}

	listeners, err := exec.Command(needTool(t, "ss", "Debian's iproute2"), "--listening", "--tcp", "--udp", "--numeric", "--processes").Output()
	ours := regexp.MustCompile(fmt.Sprintf(`(\S+) +\S+ +users:.*pid=(%d|%s),`, up.cmd.Process.Pid, localWorkers(up)[kills].pid))
	found := ours.FindAllStringSubmatch(string(listeners), -1)
	if err != nil || len(found) == 0 {
		t.Fatalf("no listener is found: %v\n%s", err, listeners)
	}
	for _, listener := range found {
		if host, _, _ := net.SplitHostPort(listener[1]); host != "127.0.0.1" {
			t.Errorf("a process listens on %s", listener[1])
		}
	}

	up.kill()
	c.eventually("the workers have died", func() bool { return len(c.folders.RunningCommandLines()) == 0 })
}

// A pool grows from 2 to 6 workers and shrinks to 1 while every worker is in the middle of a batch. The job's result
// is exact, and no item runs twice.
func TestLauncher_LocalScalesDuringJob(t *testing.T) {
	c := &cluster{testEnv: newParallelEnv(t, nil)}
	g := c.newGate()
	// No machine has enough memory for six of these workers, so scaling up prints a warning.
	up := c.spawn(functionsBinary, "up", "local", "--workers", "2", "--slots", "1", "--max-memory", "1024GiB")
	c.coordinator = up
	c.waitForLog(up, "2 attached")
	const items = 40
	id := c.submitGatedJob("line", items)
	for range 4 {
		g.nextCall().pass()
	}
	held := []*gatedCall{g.nextCall(), g.nextCall()}

	c.wantSuccess(c.run("workers", "scale", "6"), "pool local is set to 6 workers\n", "--max-memory")
	for len(held) < 6 {
		held = append(held, g.expectCall("a new worker starts a batch"))
	}

	c.wantSuccess(c.run("workers", "scale", "1", "--pool", "local"), "pool local is set to 1 worker\n")
	c.eventually("five workers drain", func() bool {
		return strings.Count(c.run("workers", "--json").stdout, "WORKER_STATE_DRAINING") == 5
	})
	for _, q := range held {
		q.pass()
	}
	c.waitForLog(up, "1 wanted, 1 attached")
	g.nextCall().pass()
	g.open()
	c.wantNumberedResult(id, "line", items)
	g.wantEachRanOnce(numberedLines("line", items))
	if len(localWorkers(up)) != 6 || strings.Contains(up.log.String(), "failed to start") {
		t.Errorf("want six workers in total, and no failed start:\n%s", up.log)
	}
	c.signal(up.cmd, syscall.SIGTERM)
	c.awaitExit(up, 0)
}

// One worker is scaled away and one is drained, during items that outlast the 30 seconds that a signal allows.
func TestLauncher_LocalScaleDownFinishesLongItems(t *testing.T) {
	c := &cluster{testEnv: newParallelEnv(t, nil)}
	up := c.spawn(millraceBinary, "up", "local", "--workers", "2", "--slots", "1")
	c.coordinator = up
	c.waitForLog(up, "2 attached")
	script := fmt.Sprintf("echo >>%q; sleep 45; echo {}", c.path("starts"))
	id := c.submitAsync("--retries", "0", "--shell", "--command", script, ":::", "1", "2")
	c.waitForLines("starts", 2)

	c.wantSuccess(c.run("workers", "scale", "1"), "pool local is set to 1 worker\n", "finished")
	c.eventually("a worker drains", func() bool { return strings.Contains(c.run("workers").stdout, "draining") })
	for _, w := range localWorkers(up) {
		if c.workerState(w.name) == "ready" {
			c.wantSuccess(runResult{status: c.run("workers", "drain", w.name).status}, "")
		}
	}
	c.wantSuccess(c.run("result", id), "1\n2\n")
	c.waitForLines("starts", 2)
	c.waitForLog(up, "1 wanted, 1 attached")
	c.signal(up.cmd, syscall.SIGTERM)
	c.awaitExit(up, 0)
}

func TestLauncher_LocalUsesOwnersEnvAndRefusesOthers(t *testing.T) {
	needSQL(t)
	const function = `import os, sys
def f(name): return os.path.basename(sys.prefix if name == "prefix" else os.getenv(name, "unset"))`
	c := &cluster{testEnv: newParallelEnv(t, map[string]string{"project/f.py": function})}
	venv := c.path("project/.venv")
	c.wantSuccess(c.runCommand(exec.Command(needTool(t, "python3", "Debian's python3"), "-m", "venv", "--without-pip", venv)), "")
	c.workerEnv = []string{"VIRTUAL_ENV=" + venv, "HOME=" + c.path("ann"), "HF_HOME=/models", "MILLRACE_KAFKA_PASSWORD=secret"}
	c.coordinator = c.spawn(millraceBinary, "up", "local", "--workers=1", "--data-root=project", "--python-env=named="+venv)
	c.waitForLog(c.coordinator, "1 attached")

	job := []string{"--python=project/f.py:f", ":::", "prefix", "HOME", "HF_HOME", "MILLRACE_KAFKA_PASSWORD", "MILLRACE_UNCONFINED"}
	const want = "line\n.venv\nann\nmodels\nunset\nunset\n"
	c.wantSuccess(c.submitAndWait(job...), want)
	c.wantSuccess(c.submitAndWait(append([]string{"--python-env=named"}, job...)...), want)

	// The folder in which the cluster was started must not supply modules to a function that comes from elsewhere.
	c.write("colorsys.py", "raise SystemExit('planted')")
	c.write("project/a.txt", "a\n")
	c.write("job.yaml", `{"source": {"files": ["project/a.txt"]},
		"stages": [{"python": "<script>:f", "python_options": {"module": "import colorsys\nf = str"}}]}`)
	c.wantSuccess(c.submitAndWait("job.yaml"), "line\na\n")

	c.write("token", c.run("admin", "token", "create", "--role=client", "--name=ben").stdout)
	c.workerEnv = []string{"XDG_STATE_HOME=" + t.TempDir()}
	c.wantSuccess(runResult{status: c.run("login", "token").status}, "")
	c.wantFailure(c.submitAndWait("SELECT 1", "-o", venv+"/planted/"), "--only-for")
	if _, err := os.Stat(venv + "/planted"); err == nil {
		t.Error("another user has written into the owner's environment")
	}
	c.signal(c.coordinator.cmd, syscall.SIGTERM)
	c.awaitExit(c.coordinator, 0)
}
