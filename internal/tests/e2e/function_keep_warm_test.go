package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// countingFunction returns how often its process has called it.
const countingFunction = `import itertools, os, sys
calls = itertools.count(1)
def f(x, n=0):
    assert "MILLRACE_JOB" not in os.environ
    call = next(calls)
    print("incomplete line", call, end="", file=sys.stderr, flush=True)
    return str(call)
`

func TestFunction_KeepWarmReusesProcessAcrossJobs(t *testing.T) {
	for _, sandbox := range []string{"on", "off"} {
		t.Run("sandbox "+sandbox, func(t *testing.T) {
			if sandbox == "on" && exec.Command("bwrap", "--unshare-pid", "--ro-bind", "/", "/", "true").Run() != nil {
				t.Skip("SKIPPED: bubblewrap doesn't work here")
			}
			w := newParallelEnv(t, map[string]string{"data/a.txt": "a\n", "f.py": countingFunction})
			w.write("data/python", fmt.Sprintf("#!/bin/sh\necho >>%q\nexec %q \"$@\"\n", w.path("data/interpreters"), realPython(t)))
			must.OK(t, os.Chmod(w.path("data/python"), 0o755))
			c := w.newCluster(0)
			worker := c.startRestrictedWorker(c.binary, "w1", "--sandbox", sandbox, "--data-root", w.path("data"), "--allow-command", "*")
			c.awaitWorkerReady("w1")
			job := func(flags ...string) []string {
				return append(flags, "-q", "--keep-warm", "1h", "--output-format", "lines", "data/a.txt")
			}
			function := func(flags ...string) []string {
				return job(append([]string{"--python", "f.py:f", "--python-interpreter", w.path("data/python")}, flags...)...)
			}

			w.wantSuccess(c.submitAndWait(function()...), "1\n")
			second := c.submitAsync(function()...)
			c.eventually("the second job's log has its line", func() bool {
				return strings.Contains(c.run("logs", second).stdout, "incomplete line 2")
			})
			w.wantSuccess(c.submitAndWait(function()...), "3\n")
			if n := len(w.read("data/interpreters")); n != 1 {
				t.Errorf("three jobs started %d interpreters, want 1", n)
			}

			// Each job differs from the one before it in exactly one way.
			var flags []string
			for _, flag := range []string{"--user=bob", "--env=A=1", "--param=day=1", "--python-arg=n=1"} {
				flags = append(flags, flag)
				w.wantSuccess(c.submitAndWait(function(flags...)...), "1\n")
			}
			w.write("f.py", countingFunction+"edited = True\n")
			w.wantSuccess(c.submitAndWait(function(flags...)...), "1\n")

			script := fmt.Sprintf("echo start$MILLRACE_JOB >>%q; cat; echo end >>%[1]q", w.path("data/events"))
			for range 2 {
				w.wantSuccess(c.submitAndWait(job("--command", script, "--shell", "--warm")...), "a\tdata/a.txt\t0\n")
			}
			worker.Signal(syscall.SIGTERM)
			worker.Wait()
			if got := w.read("data/events"); got != "start\nend\n" {
				t.Errorf("want one program, which ends when the worker drains, got %q", got)
			}
		})
	}
}

// lingeringFunction returns its process's ID, and starts a thread that keeps the process from exiting.
const lingeringFunction = `import os, threading
def f(x):
    threading.Thread(target=threading.Event().wait, daemon=False).start()
    return str(os.getpid())
`

func TestFunction_WarmProcessEndsForOtherJobOrBan(t *testing.T) {
	c := newTLSCluster(t)
	c.write("f.py", lingeringFunction)
	c.runAs("operator", "workers", "cordon", "w1")
	worker := c.startRestrictedWorker(millraceBinary, "w2", append(memberTLSFlags("worker"), "--data-root", c.dir, "--sandbox", "off", "--allow-command", "*")...)
	keep := func(role string) (pid int) {
		got := c.runAs(role, "submit", "-q", "--wait", "--keep-warm", "1h", "--python", "f.py:f", "--output-format", "lines", ":::", "1")
		if _, err := fmt.Sscan(got.stdout, &pid); err != nil {
			t.Fatalf("%+v", got)
		}
		return pid
	}

	keep("operator")
	pid := keep("client")
	c.waitForLog(worker, "did not exit cleanly")
	if strings.Contains(worker.log.String(), "did not exit within") {
		t.Fatal("the second job waited for the whole exit grace of the first job's process")
	}

	c.wantSuccess(runResult{status: c.run(append([]string{"admin", "ban", "client"}, clientTLSFlags("operator")...)...).status}, "")
	c.eventually("the banned user's process has ended", func() bool { return syscall.Kill(pid, 0) != nil })
}
