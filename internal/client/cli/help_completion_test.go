package cli

import (
	"net"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// completeCommandLine returns the candidates that tab completion offers for the last word of a command line. It retries
// while there are none, because the lookup can time out on a slow machine.
func completeCommandLine(w *workspace, run func(...string) commandResult, words ...string) string {
	w.Helper()
	for range 10 {
		got := run(append([]string{cobra.ShellCompRequestCmd}, words...)...)
		if names := got.stdout[:max(strings.LastIndex(got.stdout, "\n:"), 0)]; names != "" {
			return names
		}
	}
	return ""
}

func TestCompletion_OffersJobsAndWorkers(t *testing.T) {
	longtest.Skip(t)
	c := newWorkspace(t, bookFiles).startCluster()
	c.startWorker("w1", "--label", "rack=7")
	c.startWorker("w`reboot`") // bash would run this name as a command
	done := c.submit("--name", "count", "--command", "wc", "books/a.txt")
	c.want(c.runClient("get", "--watch", "-q", done), 0, "")
	live := c.submit("--name", "new\u202e", "--function", "missing", "books/a.txt")
	c.mustStdout(c.runClient("pause", live))
	doneLine, liveLine := done+"\tdone count", live+"\tpaused new?"
	want := map[string]string{
		"cancel ": liveLine, "resume ": liveLine, "rm ": doneLine, "get " + done: doneLine, "dead drop " + live + " ": doneLine,
	}
	for _, command := range []string{"get", "get --watch", "result", "logs", "get --explain", "replay", "update", "dead list", "dead show", "dead export"} {
		want[command+" "] = liveLine + "\n" + doneLine
	}
	for _, command := range []string{"workers drain", "workers cordon", "workers uncordon", "admin ban"} {
		want[command+" w"] = "w1\tready rack=7"
	}
	for line, want := range want {
		if got := completeCommandLine(c.workspace, c.runClient, strings.Split(line, " ")...); got != want {
			t.Errorf("%q completes to %q, want %q", line, got, want)
		}
	}

	server := c.coordinator.startupInfo["listen"]
	c.writePrivateFile("client.yaml", "server: "+server+"\n")
	withoutVariable := func(args ...string) commandResult { return c.run("", args...) }
	for _, flag := range []string{"--server=" + server, "--config=client.yaml"} {
		if got := completeCommandLine(c.workspace, withoutVariable, "rm", flag, ""); got != doneLine {
			t.Errorf("with %s, got %q", flag, got)
		}
	}
}

func TestCompletion_UsesCertificates(t *testing.T) {
	c := startTLSCluster(t)
	c.writeTokenFile("eve.token", "--role", "operator", "--name", "eve")
	c.mustStdout(c.runClient("admin", "ban", "--pki", "pki", "anna"))
	if got := completeCommandLine(c.workspace, c.runClient, "admin", "unban", "--pki", "pki", ""); got != "anna\tbanned" {
		t.Errorf("with --pki, got %q", got)
	}
	c.mustStdout(c.runClient("login", "eve.token"))
	if got := completeCommandLine(c.workspace, func(args ...string) commandResult { return c.run("", args...) }, "admin", "unban", ""); got != "anna\tbanned" {
		t.Errorf("with a login, got %q", got)
	}
}

func TestCompletion_IsSilentAfterError(t *testing.T) {
	longtest.Skip(t)
	w := newWorkspace(t, nil)
	hung, err := net.Listen("tcp", "127.0.0.1:0") // it never answers
	if err != nil {
		t.Fatal(err)
	}
	defer hung.Close()
	for _, flag := range []string{"--server=127.0.0.1:1", "--server=" + hung.Addr().String(), "--config=missing.yaml"} {
		got := w.run("", cobra.ShellCompRequestCmd, "get", flag, "")
		if got.exitStatus != 0 || got.stdout != ":36\n" || lineCount(got.stderr) != 1 { // cobra prints its directive on both stdout and stderr
			t.Errorf("%s: %+v", flag, got)
		}
	}
	w.want(w.run("", cobra.ShellCompRequestCmd, "logs", "id", ""), 0, ":4\n")   // directive 4: offer nothing more
	w.want(w.run("", cobra.ShellCompRequestCmd, "update", "id", ""), 0, ":0\n") // directive 0: offer files
}
