package cli

import (
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestCancel_SelectsJobsByUser(t *testing.T) {
	c := startTLSCluster(t)
	c.writeTokenFile("anna.token", "--role", "client", "--name", "anna")
	c.mustStdout(c.runClient("login", "anna.token"))
	submit := func(args ...string) string {
		return c.mustStdout(c.runClient(append([]string{"submit", "--command", "wc", "books/a.txt"}, args...)...))
	}
	first, others := submit(), submit("--pki", "pki")
	c.want(c.runClient("cancel", "--user", "operator"), 0, "", "no live job that you may cancel")
	c.want(c.runClient("cancel", "--user", "", "--live"), 2, "", "--user is empty")
	c.want(c.runClient("cancel", "--live"), 0, first+" cancelled\n")
	second := submit()
	if got := c.mustStdout(c.runClient("list", "--user", "anna", "--live")); !strings.Contains(got, second) || strings.Count(got, "\n") != 1 {
		t.Errorf("want only %s:\n%s", second, got)
	}
	if got := c.mustStdout(c.runClient("admin", "ban", "--pki", "pki", "anna", "--cancel")); !strings.HasSuffix(got, "closed\n"+second+" cancelled") {
		t.Errorf("want only %s cancelled:\n%s", second, got)
	}
	c.want(c.runClient("cancel", "--pki", "pki", "--user", "operator"), 0, others+" cancelled\n")
}

// A ban also applies on the standby coordinator, both before and after a failover. A user who logged in with only
// the first coordinator's address still finds the standby.
func TestBan_AppliesOnEveryCoordinator(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, nil)
	w.run("", "admin", "certs", "pki")
	first := w.startCluster("--pki", "pki", "--store", "store")
	first.writeTokenFile("anna.token", "--role", "client", "--name", "anna")
	second := w.startCluster("--pki", "pki", "--store", "store", "--join", first.coordinator.startupInfo["gossip"])
	// Log in repeatedly until the output names both coordinators, which means that they have found each other.
	for !strings.Contains(first.mustStdout(w.run("", "login", "anna.token")), ",") {
		first.writeTokenFile("anna.token", "--role", "client", "--name", "anna")
	}
	first.mustStdout(first.runClient("login", "anna.token"))
	w.want(first.runClient("admin", "ban", "operator"), 1, "", "this call takes operator")
	w.want(first.runClient("admin", "token", "create", "--role", "operator", "--name", "eve"), 1, "", "this call takes operator")
	w.want(first.runClient("admin", "ban", "--pki", "pki", "operator"), 1, "", "would lock you out")

	first.mustStdout(first.runClient("admin", "ban", "--pki", "pki", "anna"))
	for _, c := range []*testCluster{first, second} {
		w.want(c.runClient("list"), 1, "", "banned")
		w.want(c.runClient("login", "anna.token"), 1, "", "banned")
	}
	first.coordinator.Signal(syscall.SIGKILL)
	first.coordinator.waitForExit()
	w.want(second.runClient("admin", "ban", "--pki", "pki", "--list"), 0, "anna\n")
	w.want(second.runClient("list"), 1, "", "banned")
	w.want(second.runClient("admin", "unban", "--pki", "pki", "ben"), 1, "", "ben is not banned")
	w.want(second.runClient("admin", "unban", "--pki", "pki", "anna"), 0, "anna is no longer banned\n")
	second.mustStdout(w.run("", "list"))
}

func TestBan_AcceptsTokenOrTokenFile(t *testing.T) {
	w := newWorkspace(t, nil)
	w.run("", "admin", "certs", "pki")
	created := w.run("", "admin", "token", "create", "--ca", "pki", "--role", "worker")
	token := w.mustStdout(created)
	w.writeFile("w.token", token)
	for _, arg := range []string{token, w.dir + "/w.token"} {
		if name, err := parseBanTarget(arg); err != nil || !strings.HasSuffix(created.stderr, "admin ban "+name+"\n") {
			t.Errorf("the name is %.40q (%v), but token create says %q", name, err, created.stderr)
		}
	}
	if _, err := parseBanTarget(token[:100]); err == nil {
		t.Error("a part of a token counts as a name")
	}
	if _, err := parseBanTarget(w.dir + "/missing.token"); err == nil {
		t.Error("a missing file counts as a name")
	}
	if got := w.run("", "admin", "token", token); strings.Contains(got.stderr+w.run("", "admin", "ban", token, token).stderr, token[20:60]) {
		t.Error("an error shows the token")
	}
}
