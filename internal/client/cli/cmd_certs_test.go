package cli

import (
	"slices"
	"strings"
	"testing"
)

func TestRolesByCertificate(t *testing.T) {
	w := newWorld(t, books)
	if got := w.run("", "admin", "certs", "pki"); got.status != 0 || !strings.Contains(got.stdout, "--pki pki") {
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
	c := &cluster{w, w.serve(slices.Concat([]string{"coordinator", "--listen", "127.0.0.1:0", "--share-store"}, as("coordinator"), gossip)...)}
	w.serve(slices.Concat([]string{"worker", "--join", c.coordinator.facts["gossip"], "--name", "w1", "--data-root", ".", "--allow-command", "wc", "--sandbox", "auto"},
		as("worker"), gossip)...)
	submit := append([]string{"submit", "--wait", "-q", "--command", "wc -w", "books/a.txt"}, as("client")...)
	c.want(c.ask(submit...), 0, "3\n")
	if got := c.ask(append([]string{"list", "--json"}, as("operator")...)...); !strings.Contains(got.stdout, `"user": "client"`) {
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
		c.want(c.ask(append(test.args, as(test.as)...)...), 1, "", test.stderr)
	}
	c.want(c.ask("list"), 1, "") // a client without a certificate is refused
	if got := c.ask(append([]string{"workers", "cordon", "w1"}, as("operator")...)...); got.status != 0 {
		t.Errorf("%+v", got)
	}
}
