package cli

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestConnect_ReportsUnreachableCoordinator(t *testing.T) {
	w := newWorkspace(t, nil)
	for _, args := range [][]string{{"list"}, {"workers"}, {"get", "x"}, {"cancel", "x"}, {"submit", "--command", "cat", "/dev/null"}} {
		got := w.run("", append(args, "--server", "127.0.0.1:1")...)
		w.want(got, 1, "", "no coordinator answers at 127.0.0.1:1", "refused", "MILLRACE_SERVER")
	}
	w.want(w.run("", "list", "--server", "nowhere.invalid"), 1, "", "nowhere.invalid:7400")
	w.want(w.run("", "get"), 2, "", "which job?", "millrace list")
	w.want(w.run("", "cancel"), 2, "", "which jobs?")
}

func TestConnect_ErrorNamesRefusingProxy(t *testing.T) {
	cmd := newWorkspace(t, nil).newCommand("workers", "--server", "head.invalid")
	cmd.Env = append(cmd.Env, "HTTPS_PROXY=http://127.0.0.1:1", "NO_PROXY=other")
	if _, stderr, _ := harness.Run(t, cmd); !strings.Contains(stderr, "refused (https_proxy selects the proxy 127.0.0.1:1") {
		t.Errorf("the error doesn't name the proxy: %s", stderr)
	}
}

func TestConnect_WaitingCommandReportsOutage(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, nil).startCluster("--store", "store")
	client := harness.Start(t, c.newCommand("submit", "--server", c.coordinator.startupInfo["listen"],
		"--wait", "--events=/dev/stderr", "--command=echo {}", ":::", "1"))
	must.OK(t, client.AwaitLog(harness.HangTimeout, `"progress"`))
	c.coordinator.Kill()
	c.coordinator.waitForExit()
	must.OK(t, client.AwaitLog(harness.HangTimeout, "waiting for the coordinator"))
	client.Kill()
}

func TestNormalizeServerAddress(t *testing.T) {
	for text, want := range map[string]string{
		"h:1": "h:1", "h": "h:7400", "127.0.0.1": "127.0.0.1:7400", "[::1]:5": "[::1]:5", "::1": "[::1]:7400", "[::1]": "[::1]:7400",
		"": "", "h:": "", ":7400": "", "h:x": "", "h:0": "", "h:70000": "", "http://h:1": "", "a b": "",
	} {
		if got, err := normalizeServerAddress(text); got != want || (err == nil) != (want != "") {
			t.Errorf("%q is %q, %v; want %q", text, got, err, want)
		}
	}
}

// The error names the likely cause if the server is not a coordinator.
func TestConnect_RecognizesGossipPort(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	w := c.startWorker("w1")
	c.want(c.run("", "workers", "--server", w.startupInfo["gossip"]), 1, "", "gossip port")
}
