//go:build unix

package e2e

import (
	"strings"
	"testing"
)

// newTLSCluster starts a cluster with TLS, a gossip key and one worker. The flags are passed to the coordinator.
func newTLSCluster(t *testing.T, flags ...string) *cluster {
	t.Helper()
	w := newParallelEnv(t, nil)
	w.binary = functionsBinary
	if got := w.run("admin", "certs", "pki"); got.status != 0 {
		t.Fatalf("certs: %+v", got)
	}
	c := w.newCluster(0, append(memberTLSFlags("coordinator"), flags...)...)
	c.hideStore()
	c.startRestrictedWorker(functionsBinary, "w1", append(memberTLSFlags("worker"), "--data-root", c.dir)...)
	c.eventually("the worker is ready", func() bool {
		return strings.Contains(c.runAs("client", "workers", "--json").stdout, `"WORKER_STATE_READY"`)
	})
	return c
}

// memberTLSFlags returns the TLS and gossip flags for a cluster member with a role.
func memberTLSFlags(role string) []string {
	return append(clientTLSFlags(role), "--gossip-key-file", "pki/gossip.key")
}

func clientTLSFlags(role string) []string {
	return []string{"--tls-ca", "pki/ca.crt", "--tls-cert", "pki/" + role + ".crt", "--tls-key", "pki/" + role + ".key"}
}

// runAs runs a client's command with the certificate of a role.
func (c *cluster) runAs(role, command string, args ...string) runResult {
	c.Helper()
	return c.run(append(append([]string{command}, clientTLSFlags(role)...), args...)...)
}

// A certificate's role decides which calls are allowed.
func TestSecurity_CertificateRoleLimitsCalls(t *testing.T) {
	c := newTLSCluster(t)
	name := c.writeLines("line", 10)
	c.wantSuccess(c.runAs("client", "submit", "-q", "--wait", "--function", "same", name), c.read(name))
	c.wantSuccess(c.runAs("operator", "submit", "-q", "--wait", "--function", "same", name), c.read(name))
	for role, command := range map[string][]string{
		"worker":      {"submit", "--function", "same", name},
		"client":      {"workers", "drain", "w1"},
		"coordinator": {"submit", "--function", "same", name},
	} {
		if got := c.runAs(role, command[0], command[1:]...); got.status != 1 || !strings.Contains(got.stderr, role) {
			t.Errorf("a %s may %v: %+v", role, command, got)
		}
	}
	if got := c.run("list"); got.status != 1 {
		t.Errorf("without a certificate: %+v", got)
	}
	posing := c.startRestrictedWorker(functionsBinary, "posing", append(memberTLSFlags("client"), "--data-root", c.dir)...)
	c.awaitExit(posing, 1, "worker")
	c.wantSuccess(runResult{status: c.runAs("operator", "workers", "drain", "w1").status}, "")
	c.awaitExit(c.members["w1"], 0)
}

// A role that may submit jobs may also read their results.
func TestSecurity_OnlySubmittingRolesReadResults(t *testing.T) {
	c := newTLSCluster(t)
	name := c.writeLines("line", 60000)
	got := c.runAs("client", "submit", "--function", "same", "--batch", "1/20", name)
	id := strings.TrimSpace(got.stdout)
	c.wantSuccess(c.runAs("client", "result", id), c.read(name))
	c.wantSuccess(c.runAs("operator", "result", id), c.read(name))
	if got := c.runAs("worker", "result", id); got.status != 1 || got.stdout != "" || !strings.Contains(got.stderr, "worker") {
		t.Errorf("a worker reads results: %d, %.200q, %s", got.status, got.stdout, got.stderr)
	}
}

// Certificates from another CA are refused.
func TestSecurity_ForeignCertificatesAreRefused(t *testing.T) {
	c := newTLSCluster(t)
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
