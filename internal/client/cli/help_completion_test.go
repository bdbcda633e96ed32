package cli

import (
	"net"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// completions returns the candidates that tab completion offers for the last word of a command line. It retries
// while there are none, because the lookup can time out on a slow machine.
func completions(w *world, run func(...string) outcome, words ...string) string {
	w.Helper()
	for range 10 {
		got := run(append([]string{cobra.ShellCompRequestCmd}, words...)...)
		if names := got.stdout[:max(strings.LastIndex(got.stdout, "\n:"), 0)]; names != "" {
			return names
		}
	}
	return ""
}

func TestJobsAndWorkersComplete(t *testing.T) {
	longtest.Skip(t)
	c := newWorld(t, books).cluster()
	c.worker("w1", "--label", "rack=7")
	c.worker("w`reboot`") // bash would run this name as a command
	done := c.submit("--name", "count", "--command", "wc", "books/a.txt")
	c.want(c.ask("get", "--watch", "-q", done), 0, "")
	live := c.submit("--name", "new\u202e", "--function", "missing", "books/a.txt")
	c.output(c.ask("pause", live))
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
		if got := completions(c.world, c.ask, strings.Split(line, " ")...); got != want {
			t.Errorf("%q completes to %q, want %q", line, got, want)
		}
	}

	server := c.coordinator.facts["listen"]
	c.write("client.yaml", "server: "+server+"\n")
	withoutVariable := func(args ...string) outcome { return c.run("", args...) }
	for _, flag := range []string{"--server=" + server, "--config=client.yaml"} {
		if got := completions(c.world, withoutVariable, "rm", flag, ""); got != doneLine {
			t.Errorf("with %s, got %q", flag, got)
		}
	}
}

func TestCompletionUsesCertificates(t *testing.T) {
	c := tlsCluster(t)
	c.token("eve.token", "--role", "operator", "--name", "eve")
	c.output(c.ask("admin", "ban", "--pki", "pki", "anna"))
	if got := completions(c.world, c.ask, "admin", "unban", "--pki", "pki", ""); got != "anna\tbanned" {
		t.Errorf("with --pki, got %q", got)
	}
	c.output(c.ask("login", "eve.token"))
	if got := completions(c.world, func(args ...string) outcome { return c.run("", args...) }, "admin", "unban", ""); got != "anna\tbanned" {
		t.Errorf("with a login, got %q", got)
	}
}

func TestCompletionIsSilentAfterAnError(t *testing.T) {
	longtest.Skip(t)
	w := newWorld(t, nil)
	hung, err := net.Listen("tcp", "127.0.0.1:0") // it never answers
	if err != nil {
		t.Fatal(err)
	}
	defer hung.Close()
	for _, flag := range []string{"--server=127.0.0.1:1", "--server=" + hung.Addr().String(), "--config=missing.yaml"} {
		got := w.run("", cobra.ShellCompRequestCmd, "get", flag, "")
		if got.status != 0 || got.stdout != ":36\n" || lineCount(got.stderr) != 1 { // cobra prints its directive on both stdout and stderr
			t.Errorf("%s: %+v", flag, got)
		}
	}
	w.want(w.run("", cobra.ShellCompRequestCmd, "get", "id", ""), 0, ":4\n")    // directive 4: offer nothing more
	w.want(w.run("", cobra.ShellCompRequestCmd, "update", "id", ""), 0, ":0\n") // directive 0: offer files
}
