//go:build unix

package e2e

import (
	"os"
	"os/exec"
	"os/signal"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/cluster/identity"
)

// refusingAddress is an address that refuses connections.
const refusingAddress = "127.0.0.1:1"

// newPKIEnv returns a world with a key folder named pki, which its coordinators and clients use. The world's
// program has the function ask.
func newPKIEnv(t *testing.T) *testEnv {
	w := newParallelEnv(t, nil)
	if got := w.run("admin", "certs", "pki"); got.status != 0 {
		t.Fatalf("%+v", got)
	}
	w.binary, w.extraEnv = functionsBinary, append(w.extraEnv, "MILLRACE_PKI=pki", "MILLRACE_SHARE_STORE=true")
	return w
}

// writeToken writes a token for workers to the file "token".
func (w *testEnv) writeToken(gossip string, servers ...string) {
	w.Helper()
	token, err := identity.NewToken(identity.CAFilesIn(w.path("pki")), identity.TokenSpec{
		Name: "t", Roles: []identity.Role{identity.Worker}, Validity: time.Hour, GossipKeys: []byte(w.read("pki/gossip.key")),
		Addresses: identity.CoordinatorAddresses{Servers: servers, Gossip: []string{gossip}},
	})
	if err != nil {
		w.Fatal(err)
	}
	w.write("token", token)
}

// startPoolWorker starts a pool's worker with the token in the file "token".
func (c *cluster) startPoolWorker(program, name string, flags ...string) *process {
	c.Helper()
	args := []string{"worker", "--name", name, "--token", "token", "--label", "pool=p", "--slots", "1", "--data-root", c.dir, "--temp-dir", c.path("temp-" + name)}
	c.members[name] = c.spawnAndAwaitStartup(program, append(args, flags...)...)
	return c.members[name]
}

// A pool's worker needs neither gossip nor a home folder. It uses its token only once, and drains on SIGHUP.
func TestLauncher_WorkerUsesTokenOnceAndDrainsOnSIGHUP(t *testing.T) {
	c := newPKIEnv(t).newCluster(0, "--lease", "10m", "--heartbeat", "1m")
	g := c.newGate()
	c.workerEnv = append(c.workerEnv, "HOME="+c.path("home"), "XDG_STATE_HOME=")
	c.writeToken(refusingAddress, refusingAddress, c.serverAddress())
	p := c.startPoolWorker(functionsBinary, "w1", "--until", "1h", "--drain-within", "10m")
	c.awaitWorkerReady("w1")
	if err := syscall.Kill(c.childPID(p), syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	c.eventually("the next child attaches", func() bool { return c.worker("w1").GetCrashes() == 1 })
	if c.worker("w1").GetUntil() == nil {
		t.Error("the next child has no --until")
	}
	id := c.submitGatedJob("line", 1)
	q := g.nextCall()
	for _, file := range c.findFiles("temp-w1") {
		if text, _ := os.ReadFile(file); strings.Contains(string(text), "PRIVATE KEY") {
			t.Errorf("the worker has written a key to %s", file)
		}
	}
	if names := c.listFolder("home"); len(names) > 0 {
		t.Errorf("the worker has made %q in its home", names)
	}
	// Under nohup, the worker would ignore SIGHUP, so send SIGTERM instead.
	if signal.Ignored(syscall.SIGHUP) {
		c.signalWorker("w1", syscall.SIGTERM)
	} else {
		c.signalWorker("w1", syscall.SIGHUP)
	}
	c.waitForLog(p, "worker drains")
	q.pass()
	c.awaitExit(p, 0)
	c.wantNumberedResult(id, "line", 1)
	c.eventually("the worker is forgotten", func() bool { return c.worker("w1") == nil })
	if log := p.log.String(); strings.Count(log, "certificate renewed") > 1 || strings.Contains(log, "cannot join") {
		t.Errorf("the worker has used its token again, or misses gossip:\n%s", log)
	}
}

// When a worker fails, a launcher shows only the last line of its log. So that line must explain the failure.
func TestLauncher_WorkersLastLogLineExplainsFailure(t *testing.T) {
	w := newPKIEnv(t)
	w.writeToken("127.0.0.1:2", refusingAddress)
	for flags, want := range map[string]string{
		"--token token --label pool=p --idle-exit 10ms": "it tried 127.0.0.1:1, gossip at 127.0.0.1:2",

		"--slot 1":                       "unknown flag: --slot",
		"--name a/b --data-root missing": "(--name)",
		"--until 2020-01-01T00:00:00Z":   "leaves no time",
		"--python-env ml=/missing":       "--python-env ml=/missing",
	} {
		got := w.run(strings.Fields("worker " + flags)...)
		lines := strings.Split(strings.TrimSpace(got.stderr), "\n")
		if got.status == 0 || !strings.Contains(lines[len(lines)-1], want) {
			t.Errorf("%s: want %q in the last line: %+v", flags, want, got)
		}
	}
}

func TestQueriesAndPrograms_UseEmbeddedTimeZones(t *testing.T) {
	needSQL(t)
	hide := strings.Fields("--dev-bind / / --tmpfs /usr/share/zoneinfo --setenv GOROOT /missing")
	if err := exec.Command("bwrap", append(hide, "true")...).Run(); err != nil {
		t.Skipf("SKIPPED: hiding the system's time zones needs bubblewrap: %v", err)
	}
	w := newParallelEnv(t, map[string]string{"t.csv": "t\n2024-07-01 12:00:00+00\n"})
	w.binary = "bwrap"
	got := w.run(append(hide, millraceBinary, "run", "-q", "--time-zone", "Asia/Kolkata", "--sql", "SELECT t, hour(t) AS h FROM input", "t.csv")...)
	w.wantSuccess(got, "t,h\n2024-07-01 17:30:00+05:30,17\n")

	run := append(hide, millraceBinary, "run", "-q", "--time-zone", "Asia/Tokyo")
	w.wantSuccess(w.run(append(run, "--command", "date -d @{} +%H:%M", ":::", "0")...), "09:00\n")

	needTool(t, "python3", "Debian's python3")
	w.write("f.py", "import time\ndef f(r): return f\"{r['t'].hour} {time.localtime(0).tm_hour}\"\n")
	w.wantSuccess(w.run(append(run, "--sql", "FROM input", "--python", "f.py:f", "--output-format", "lines", "t.csv")...), "21 9\n")
}
