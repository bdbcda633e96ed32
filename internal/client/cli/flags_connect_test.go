package cli

import (
	"testing"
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
