package cli

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/identity"
)

// guarded is a coordinator with TLS that signs certificates.
func guarded(t *testing.T) *cluster {
	t.Helper()
	w := place(t, books)
	if got := w.run("", "certs", "pki"); got.status != 0 {
		t.Fatalf("%+v", got)
	}
	return w.cluster("--tls-ca-key", "pki/ca.key", "--gossip-key-file", "pki/gossip.key",
		"--tls-cert", "pki/coordinator.crt", "--tls-key", "pki/coordinator.key", "--tls-ca", "pki/ca.crt")
}

// token makes one, in a file.
func (c *cluster) token(file string, args ...string) {
	c.Helper()
	got := c.run("", append([]string{"token", "create"}, args...)...)
	if got.status != 0 || !strings.HasPrefix(got.stdout, identity.TokenPrefix) || strings.Count(got.stdout, "\n") != 1 {
		c.Fatalf("%v: %+v", args, got)
	}
	c.write(file, got.stdout)
}

func (c *cluster) write(file, text string) {
	c.Helper()
	if err := os.WriteFile(filepath.Join(c.dir, file), []byte(text), 0o600); err != nil {
		c.Fatal(err)
	}
}

// A worker and a person join by a line each and run a job; the worker comes back when
// its token is over; and both are thrown out.
func TestJoiningByToken(t *testing.T) {
	c := guarded(t)
	c.token("worker.token", "--role", "worker")
	c.token("anna.token", "--role", "client", "--name", "anna", "--group", "data")
	start := func() *process {
		return c.serve("worker", "--join", c.coordinator.told["gossip"], "--token", "worker.token", "--data-root", ".", "--allow-command", "wc", "--sandbox", "auto")
	}
	c.want(c.ask("login", "anna.token"), 0, "Logged in at "+c.coordinator.told["listen"]+" as anna\n")
	submit := []string{"submit", "--wait", "-q", "--command", "wc -w", "books/a.txt"}
	c.want(c.ask("login", "worker.token"), 2, "", "is for a worker, and one for a client or operator is wanted")
	first := start()
	c.want(c.run("", submit...), 0, "3\n") // at the server of the login
	first.signal(syscall.SIGTERM)
	if got := first.wait(); got.status != 0 {
		t.Errorf("%+v", got)
	}

	over, err := identity.NewToken(filepath.Join(c.dir, "pki"), "old", []identity.Role{identity.Worker}, nil, nil, 1)
	if err != nil {
		t.Fatal(err)
	}
	c.write("worker.token", over)
	second, name := start(), first.told["name"]
	if second.told["name"] != name {
		t.Errorf("it was %s, and is %s", name, second.told["name"])
	}
	c.want(c.run("", submit...), 0, "3\n")
	c.want(c.run("", "worker", "--token", "worker.token", "--name", "another"), 2, "", "the token old expired at")

	ready := func(w workerJSON) bool { return w.Name == name && w.State == "ready" }
	if got := c.run("", "certs", "pki", "--revoke", name); got.status != 0 {
		t.Fatalf("%+v", got)
	}
	for slices.ContainsFunc(c.workers(), ready) && !t.Failed() {
		continue // each question is a round trip
	}
	if got := second.wait(); got.status != 1 || !strings.Contains(got.stderr, "it was revoked") {
		t.Errorf("a worker that was revoked: %+v", got)
	}
	if got := c.run("", "certs", "pki", "--revoke", "anna"); got.status != 0 {
		t.Fatalf("%+v", got)
	}
	c.want(c.run("", "list"), 1, "", "it was revoked")
	c.want(c.run("", "logout"), 0, "")
	c.want(c.ask("list"), 1, "", "this server wants TLS")
}

func TestTokensThatCantBe(t *testing.T) {
	w := place(t, map[string]string{"text": "hello"})
	w.want(w.run("", "token", "create"), 2, "", "--role is missing")
	w.want(w.run("", "token", "create", "--role", "client"), 2, "", "--name is missing")
	w.want(w.run("", "token", "create", "--role", "worker"), 1, "", "pki", "no such file")
	w.want(w.run("", "login", "nowhere"), 2, "", "begins with mr1-")
	w.want(w.run("", "login", "text"), 2, "", "begins with mr1-")
	w.want(w.run("", "login", "mr1-AAAA"), 2, "", "was all of it copied")
	w.want(w.run("", "worker", "--token", "mr1-AAAA"), 2, "", "was all of it copied")
	w.want(w.run("", "certs", "pki", "--revoke", "x", "--name", "x", "--role", "client"), 2, "", "exclude each other")
	cmd := w.command("config", "worker")
	cmd.Env = append(cmd.Env, "MILLRACE_TOKEN=mr1-secret")
	if got := w.finish(cmd); got.status != 0 || strings.Contains(got.stdout, "secret") || !strings.Contains(got.stdout, "***") {
		t.Errorf("%+v", got)
	}
}
