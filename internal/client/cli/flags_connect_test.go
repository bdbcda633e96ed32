package cli

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestUnreachableCoordinator(t *testing.T) {
	w := newWorld(t, nil)
	for _, args := range [][]string{{"list"}, {"workers"}, {"get", "x"}, {"cancel", "x"}, {"submit", "--command", "cat", "/dev/null"}} {
		got := w.run("", append(args, "--server", "127.0.0.1:1")...)
		w.want(got, 1, "", "no coordinator answers at 127.0.0.1:1", "refused", "MILLRACE_SERVER")
	}
	w.want(w.run("", "list", "--server", "nowhere.invalid"), 1, "", "nowhere.invalid:7400")
	w.want(w.run("", "get"), 2, "", "which job?", "millrace list")
	w.want(w.run("", "cancel"), 2, "", "which jobs?")
}

func TestARefusingProxyIsNamed(t *testing.T) {
	cmd := newWorld(t, nil).command("workers", "--server", "head.invalid")
	cmd.Env = append(cmd.Env, "HTTPS_PROXY=http://127.0.0.1:1", "NO_PROXY=other")
	if _, stderr, _ := harness.Run(t, cmd); !strings.Contains(stderr, "refused (https_proxy selects the proxy 127.0.0.1:1") {
		t.Errorf("the error doesn't name the proxy: %s", stderr)
	}
}

func TestAWaitingCommandReportsAnOutage(t *testing.T) {
	longtest.Skip(t)
	c := newWorld(t, nil).cluster("--store", "store")
	client := harness.Start(t, c.command("submit", "--server", c.coordinator.facts["listen"],
		"--wait", "--events=/dev/stderr", "--command=echo {}", ":::", "1"))
	must.OK(t, client.AwaitLog(harness.Patience, `"progress"`))
	c.coordinator.Kill()
	c.coordinator.wait()
	must.OK(t, client.AwaitLog(harness.Patience, "waiting for the coordinator"))
	client.Kill()
}

func TestServerAddress(t *testing.T) {
	for text, want := range map[string]string{
		"h:1": "h:1", "h": "h:7400", "127.0.0.1": "127.0.0.1:7400", "[::1]:5": "[::1]:5", "::1": "[::1]:7400", "[::1]": "[::1]:7400",
		"": "", "h:": "", ":7400": "", "h:x": "", "h:0": "", "h:70000": "", "http://h:1": "", "a b": "",
	} {
		if got, err := serverAddress(text); got != want || (err == nil) != (want != "") {
			t.Errorf("%q is %q, %v; want %q", text, got, err, want)
		}
	}
}

// The error names the likely cause if the server is not a coordinator.
func TestTheWrongPort(t *testing.T) {
	c := newWorld(t, nil).cluster()
	w := c.worker("w1")
	c.want(c.run("", "workers", "--server", w.facts["gossip"]), 1, "", "gossip port")
}
