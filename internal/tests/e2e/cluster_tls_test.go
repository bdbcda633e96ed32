//go:build unix

package e2e

import (
	"strings"
	"testing"
)

// secured starts a cluster with TLS, a gossip key and one worker. The flags are passed to the coordinator.
func secured(t *testing.T, flags ...string) *cluster {
	t.Helper()
	w := parallel(t, nil)
	w.program = functions
	if got := w.run("admin", "certs", "pki"); got.status != 0 {
		t.Fatalf("certs: %+v", got)
	}
	c := w.newCluster(0, append(certificate("coordinator"), flags...)...)
	c.hideStore()
	c.startProgram(functions, "w1", append(certificate("worker"), "--data-root", c.dir)...)
	c.eventually("the worker is ready", func() bool {
		return strings.Contains(c.as("client", "workers", "--json").stdout, `"WORKER_STATE_READY"`)
	})
	return c
}

// certificate returns the TLS and gossip flags for a cluster member with a role.
func certificate(role string) []string {
	return append(asClient(role), "--gossip-key-file", "pki/gossip.key")
}

func asClient(role string) []string {
	return []string{"--tls-ca", "pki/ca.crt", "--tls-cert", "pki/" + role + ".crt", "--tls-key", "pki/" + role + ".key"}
}

// as runs a client's command with the certificate of a role.
func (c *cluster) as(role, command string, args ...string) outcome {
	c.Helper()
	return c.run(append(append([]string{command}, asClient(role)...), args...)...)
}

// A certificate's role decides which calls are allowed.
func TestRolesByCertificate(t *testing.T) {
	c := secured(t)
	name := c.lines("line", 10)
	c.done(c.as("client", "submit", "-q", "--wait", "--function", "same", name), c.read(name))
	c.done(c.as("operator", "submit", "-q", "--wait", "--function", "same", name), c.read(name))
	for role, command := range map[string][]string{
		"worker":      {"submit", "--function", "same", name},
		"client":      {"workers", "drain", "w1"},
		"coordinator": {"submit", "--function", "same", name},
	} {
		if got := c.as(role, command[0], command[1:]...); got.status != 1 || !strings.Contains(got.stderr, role) {
			t.Errorf("a %s may %v: %+v", role, command, got)
		}
	}
	if got := c.run("list"); got.status != 1 {
		t.Errorf("without a certificate: %+v", got)
	}
	posing := c.startProgram(functions, "posing", append(certificate("client"), "--data-root", c.dir)...)
	c.exits(posing, 1, "worker")
	c.done(outcome{status: c.as("operator", "workers", "drain", "w1").status}, "")
	c.exits(c.members["w1"], 0)
}

// A role that may submit jobs may also read their results.
func TestSecuredResults(t *testing.T) {
	c := secured(t)
	name := c.lines("line", 60000)
	got := c.as("client", "submit", "--function", "same", "--batch", "1/20", name)
	id := strings.TrimSpace(got.stdout)
	c.done(c.as("client", "result", id), c.read(name))
	c.done(c.as("operator", "result", id), c.read(name))
	if got := c.as("worker", "result", id); got.status != 1 || got.stdout != "" || !strings.Contains(got.stderr, "worker") {
		t.Errorf("a worker reads results: %d, %.200q, %s", got.status, got.stdout, got.stderr)
	}
}

// Certificates from another CA are refused.
func TestStrangersCertificates(t *testing.T) {
	c := secured(t)
	if got := c.run("admin", "certs", "other"); got.status != 0 {
		t.Fatalf("%+v", got)
	}
	c.write("both.crt", c.read("pki/ca.crt")+c.read("other/ca.crt"))
	got := c.run("list", "--tls-ca", "both.crt", "--tls-cert", "other/client.crt", "--tls-key", "other/client.key")
	if got.status != 1 || !strings.Contains(got.stderr, "certificate") {
		t.Errorf("a stranger lists jobs: %+v", got)
	}
	got = c.run("list", "--tls-ca", "other/ca.crt", "--tls-cert", "other/client.crt", "--tls-key", "other/client.key")
	if got.status != 1 || !strings.Contains(got.stderr, "certificate") {
		t.Errorf("a client trusts a stranger: %+v", got)
	}
}
