package cli

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func TestCerts_DetermineRoles(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	if got := w.run("", "admin", "certs", "pki"); got.exitStatus != 0 || !strings.Contains(got.stdout, "--pki pki") {
		t.Fatalf("%+v", got)
	}
	if got := w.run("", "admin", "certs", "pki"); !strings.Contains(got.stdout, "nothing was created") {
		t.Errorf("%+v", got)
	}
	w.want(w.run("", "admin", "certs", "pki", "--name", "x"), 2, "", "--role")
	w.want(w.run("", "admin", "certs", "pki", "--name", "x", "--role", "king"), 2, "", "king")
	as := func(name string) []string {
		return []string{"--tls-cert", "pki/" + name + ".crt", "--tls-key", "pki/" + name + ".key", "--tls-ca", "pki/ca.crt"}
	}
	gossip := []string{"--gossip-key-file", "pki/gossip.key"}
	c := &testCluster{w, w.startServer(slices.Concat([]string{"coordinator", "--listen", "127.0.0.1:0", "--share-store"}, as("coordinator"), gossip)...)}
	w.startServer(slices.Concat([]string{"worker", "--join", c.coordinator.startupInfo["gossip"], "--name", "w1", "--data-root", ".", "--allow-command", "wc", "--sandbox", "auto"},
		as("worker"), gossip)...)
	submit := append([]string{"submit", "--wait", "-q", "--command", "wc -w", "books/a.txt"}, as("client")...)
	c.want(c.runClient(submit...), 0, "3\n")
	if got := c.runClient(append([]string{"list", "--json"}, as("operator")...)...); !strings.Contains(got.stdout, `"user": "client"`) {
		t.Errorf("%+v", got)
	}
	for _, test := range []struct {
		args   []string
		as     string
		stderr string
	}{
		{[]string{"submit", "--command", "wc", "books"}, "worker", "client"},
		{[]string{"workers", "cordon", "w1"}, "client", "operator"},
	} {
		c.want(c.runClient(append(test.args, as(test.as)...)...), 1, "", test.stderr)
	}
	c.want(c.runClient("list"), 1, "") // a client without a certificate is refused
	if got := c.runClient(append([]string{"workers", "cordon", "w1"}, as("operator")...)...); got.exitStatus != 0 {
		t.Errorf("%+v", got)
	}
}

func TestCerts_CommandsWarnOfExpiryUntilRenewed(t *testing.T) {
	w := newWorkspace(t, nil)
	// Certificates are backdated by an hour, so these are in the last tenth of their lifetime from the start.
	w.mustStdout(w.run("", "admin", "certs", "pki", "--valid", "6m"))
	w.mustStdout(w.run("", "admin", "certs", "pki", "--valid", "6m", "--name", "anna", "--role", "client"))
	kept := func() (all string) {
		for _, name := range []string{"ca.crt", "ca.key", "gossip.key", "lease.key", "operator.key", "anna.crt"} {
			text, err := os.ReadFile(filepath.Join(w.dir, "pki", name))
			must.OK(t, err)
			all += string(text)
		}
		return all
	}
	before := kept()
	c := w.startCluster("--pki", "pki")
	if got := c.runClient("list", "--pki", "pki"); got.exitStatus != 0 || strings.Count(got.stderr, "pki/operator.crt expires at") != 1 {
		t.Errorf("got %+v, want one warning", got)
	}
	if got := w.mustStdout(w.run("", "admin", "certs", "pki")); !strings.HasPrefix(got, "Renewed in pki: ") || !strings.Contains(got, "operator.crt") {
		t.Errorf("got %q, want the names of the renewed certificates", got)
	}
	if got := c.runClient("list", "--pki", "pki"); got.exitStatus != 0 || strings.Contains(got.stderr, "expires") {
		t.Errorf("after the renewal: %+v", got)
	}
	if kept() != before {
		t.Error("the renewal changed the authority, a key or a certificate that the command did not name")
	}
	if got := w.mustStdout(w.run("", "admin", "certs", "pki", "--name", "anna", "--role", "client")); !strings.HasPrefix(got, "Renewed in pki: anna.crt\n") {
		t.Errorf("with --name: got %q", got)
	}
}
