package cli

import (
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestListAndCancelByUser(t *testing.T) {
	c := tlsCluster(t)
	c.token("anna.token", "--role", "client", "--name", "anna")
	c.output(c.ask("login", "anna.token"))
	submit := func(args ...string) string {
		return c.output(c.ask(append([]string{"submit", "--command", "wc", "books/a.txt"}, args...)...))
	}
	first, others := submit(), submit("--pki", "pki")
	c.want(c.ask("cancel", "--user", "operator"), 0, "", "no live job that you may cancel")
	c.want(c.ask("cancel", "--user", "", "--live"), 2, "", "--user is empty")
	c.want(c.ask("cancel", "--live"), 0, first+" cancelled\n")
	second := submit()
	if got := c.output(c.ask("list", "--user", "anna", "--live")); !strings.Contains(got, second) || strings.Count(got, "\n") != 1 {
		t.Errorf("want only %s:\n%s", second, got)
	}
	if got := c.output(c.ask("admin", "ban", "--pki", "pki", "anna", "--cancel")); !strings.HasSuffix(got, "closed\n"+second+" cancelled") {
		t.Errorf("want only %s cancelled:\n%s", second, got)
	}
	c.want(c.ask("cancel", "--pki", "pki", "--user", "operator"), 0, others+" cancelled\n")
}

// A ban also applies on the standby coordinator, both before and after a failover. A user who logged in with only
// the first coordinator's address still finds the standby.
func TestABanHoldsOnEveryCoordinator(t *testing.T) {
	longtest.Skip(t)
	w := newWorld(t, nil)
	w.run("", "admin", "certs", "pki")
	first := w.cluster("--pki", "pki", "--store", "store")
	first.token("anna.token", "--role", "client", "--name", "anna")
	second := w.cluster("--pki", "pki", "--store", "store", "--join", first.coordinator.facts["gossip"])
	// Log in repeatedly until the output names both coordinators, which means that they have found each other.
	for !strings.Contains(first.output(w.run("", "login", "anna.token")), ",") {
		first.token("anna.token", "--role", "client", "--name", "anna")
	}
	first.output(first.ask("login", "anna.token"))
	w.want(first.ask("admin", "ban", "operator"), 1, "", "this call takes operator")
	w.want(first.ask("admin", "token", "create", "--role", "operator", "--name", "eve"), 1, "", "this call takes operator")
	w.want(first.ask("admin", "ban", "--pki", "pki", "operator"), 1, "", "would lock you out")

	first.output(first.ask("admin", "ban", "--pki", "pki", "anna"))
	for _, c := range []*cluster{first, second} {
		w.want(c.ask("list"), 1, "", "banned")
		w.want(c.ask("login", "anna.token"), 1, "", "banned")
	}
	first.coordinator.Signal(syscall.SIGKILL)
	first.coordinator.wait()
	w.want(second.ask("admin", "ban", "--pki", "pki", "--list"), 0, "anna\n")
	w.want(second.ask("list"), 1, "", "banned")
	w.want(second.ask("admin", "unban", "--pki", "pki", "ben"), 1, "", "ben is not banned")
	w.want(second.ask("admin", "unban", "--pki", "pki", "anna"), 0, "anna is no longer banned\n")
	second.output(w.run("", "list"))
}

func TestBanTakesATokenOrItsFile(t *testing.T) {
	w := newWorld(t, nil)
	w.run("", "admin", "certs", "pki")
	created := w.run("", "admin", "token", "create", "--ca", "pki", "--role", "worker")
	token := w.output(created)
	w.write("w.token", token)
	for _, arg := range []string{token, w.dir + "/w.token"} {
		if name, err := bannedName(arg); err != nil || !strings.HasSuffix(created.stderr, "admin ban "+name+"\n") {
			t.Errorf("the name is %.40q (%v), but token create says %q", name, err, created.stderr)
		}
	}
	if _, err := bannedName(token[:100]); err == nil {
		t.Error("a part of a token counts as a name")
	}
	if _, err := bannedName(w.dir + "/missing.token"); err == nil {
		t.Error("a missing file counts as a name")
	}
	if got := w.run("", "admin", "token", token); strings.Contains(got.stderr+w.run("", "admin", "ban", token, token).stderr, token[20:60]) {
		t.Error("an error shows the token")
	}
}
