//go:build unix

package e2e

import (
	"cmp"
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
)

// oldBinary returns the binary from which a test upgrades. scripts/upgrade sets MILLRACE_BEFORE; without it, a test
// upgrades the current version to itself.
func oldBinary() string { return cmp.Or(os.Getenv("MILLRACE_BEFORE"), millraceBinary) }

// runOld is like run, but uses the old binary.
func (w *testEnv) runOld(args ...string) runResult {
	w.Helper()
	cmd := w.command(args...)
	cmd.Path = oldBinary()
	return w.runCommand(cmd)
}

// TestUpgrade_RollingRestartKeepsJobsAndStreams takes a running job, a queued job and a stream through a rolling
// upgrade. First a standby replaces the coordinator, and then each worker is replaced. If the new coordinator has
// another protocol version, it refuses the old workers, and the jobs wait for the new ones.
func TestUpgrade_RollingRestartKeepsJobsAndStreams(t *testing.T) {
	stream := newNumberStream(t)
	c := stream.cluster
	c.members = map[string]*process{}
	useCoordinator := func(p *process) {
		c.coordinator = p
		c.testEnv.extraEnv = append(c.testEnv.extraEnv, "MILLRACE_SERVER="+c.serverAddress())
	}
	startWorker := func(binary, name string, flags ...string) {
		c.workerEnv = []string{"GATE=" + c.path("gates/"+name)}
		c.startRestrictedWorker(binary, name, append(flags, "--slots", "4", "--data-root", c.dir, "--allow-command", "*", "--allow-env", "GATE")...)
		c.awaitWorkerReady(name)
	}
	submitOld := func(args ...string) string {
		got := c.runOld(append([]string{"submit"}, args...)...)
		if got.status != 0 {
			t.Fatalf("submit: %+v", got)
		}
		return strings.TrimSpace(got.stdout)
	}
	streamAdvances := func() {
		t.Helper()
		stream.appendRecord()
		stream.awaitCaughtUp()
	}

	useCoordinator(c.spawnAndAwaitStartup(oldBinary(), "coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--store", c.path("store")))
	names := []string{"w1", "w2"}
	for _, name := range names {
		startWorker(oldBinary(), name)
	}
	// The count is exact only if both the stream's state and its committed offsets survive.
	stream.appendRecord()
	submitOld(stream.writeJobFile("SELECT count(*) AS n FROM input")...)
	stream.awaitCaughtUp()

	// The first item finishes at once, and the last waits for the end of the upgrade. The others wait for their
	// worker's gate. An old worker's gate opens only when it drains, so new workers must run most of the old plan.
	const script = `read item; case $item in first) GATE=/;; last) GATE=$(dirname "$GATE")/end;; esac; until [ -e "$GATE" ]; do sleep 0.1; done; echo "$item"`
	items := slices.Concat([]string{"first"}, numberedLines("item", 40), []string{"last"})
	text := strings.Join(items, "\n") + "\n"
	c.write("in.txt", text)
	job := []string{"--key", "nightly", "--batch", "1", "--speculate=false", "--command", "sh -c '" + script + "'", "in.txt"}
	running := submitOld(job...)
	queued := submitOld("--label", "release=new", "--command", "cat", "in.txt")
	c.eventually("a batch is done", func() bool { return c.job(running).GetStats().GetBatchesDone() > 0 })

	standby := c.startCoordinator("127.0.0.1:0", "127.0.0.1:0", "--join", c.gossipAddress())
	c.waitForLog(standby, "another coordinator leads")
	// Before the handover, an operator checks that the standby runs the new version.
	rows := c.run("admin", "coordinators", "--server", c.serverAddress()+","+standby.startupFields["listen"]).stdout
	for role, version := range map[string]runResult{"leader": c.runOld("version"), "standby": c.run("version")} {
		number := strings.TrimPrefix(firstLine(version.stdout), "millrace ")
		if !regexp.MustCompile(role + ` +\d+ +` + regexp.QuoteMeta(number) + `\s`).MatchString(rows) {
			t.Errorf("the %s should have the version %s:\n%s", role, number, rows)
		}
	}
	t.Log("\n" + rows)
	c.coordinator.Signal(syscall.SIGTERM)
	c.waitForLog(standby, "this coordinator leads")
	useCoordinator(standby)
	isRefused := false
	for _, name := range names {
		c.eventually(name+" attaches or is refused", func() bool { return c.members[name].HasExited() || c.workerState(name) == "ready" })
		if c.members[name].HasExited() {
			c.waitForLog(c.members[name], "upgrade the worker")
			isRefused = true
		}
	}
	if !isRefused {
		streamAdvances()
	}

	for _, name := range names {
		c.write("gates/new-"+name, "")
		startWorker(millraceBinary, "new-"+name, "--label", "release=new")
		if !isRefused {
			c.members[name].Signal(syscall.SIGTERM)
			c.eventually(name+" drains", func() bool { return c.workerState(name) != "ready" })
			c.write("gates/"+name, "")
			c.awaitExit(c.members[name], 0)
		}
		streamAdvances()
	}
	if id := c.submitAsync(job...); id != running {
		t.Errorf("the key of job %s now names job %s", running, id)
	}
	c.write("gates/end", "")
	for _, id := range []string{running, queued} {
		c.awaitJobEnd(id, "done")
		c.wantSuccess(c.run("result", id), text)
		if read := c.job(id).GetStats().GetCounters().GetRecordsIn(); int(read) != len(items) {
			t.Errorf("job %s read %d records, want %d", id, read, len(items))
		}
	}
	if got := c.run("admin", "store", "check", "store"); got.status != 0 {
		t.Errorf("the store that both versions wrote fails its check: %+v", got)
	}
}

// The new version retries a local job from the old version's journal and plan, and repeats only the failed item.
func TestUpgrade_RetriesRunFromOldJournal(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a": "old\n"})
	if got := w.runOld("run", "--store", "store", "-o", "out/", "--command", "cat {}", ":::", "a", "b"); got.status == 0 {
		t.Fatalf("the job should fail for the missing file: %+v", got)
	}
	w.write("a", "repeated\n")
	w.write("b", "new\n")
	ids := slices.DeleteFunc(w.listFolder("store/runs"), func(name string) bool { return name == "index" })
	w.wantSuccess(w.run(append([]string{"retry", "--store", "store"}, ids...)...), "")
	if got, want := w.readPartWords("out"), []string{"new", "old"}; !slices.Equal(got, want) {
		t.Errorf("the output contains %q, want %q", got, want)
	}
}
