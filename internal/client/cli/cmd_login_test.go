package cli

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// backdateCertificate simulates the passing of time for a certificate in the state folder, by signing it again with
// earlier dates. The holder is "login" or "worker-NAME".
func (w *workspace) backdateCertificate(holder string, elapsed time.Duration) {
	path := w.certificatePath(holder)
	ca := must.Get(tls.LoadX509KeyPair(filepath.Join(w.dir, "pki/ca.crt"), filepath.Join(w.dir, "pki/ca.key")))
	cert := w.savedCertificate(holder)
	cert.NotBefore = cert.NotBefore.Add(-elapsed)
	cert.NotAfter = cert.NotAfter.Add(-elapsed)
	der := must.Get(x509.CreateCertificate(rand.Reader, cert, ca.Leaf, cert.PublicKey, ca.PrivateKey))

	key, _ := pem.Decode(must.Get(os.ReadFile(path)))
	text := append(pem.EncodeToMemory(key), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})...)
	must.OK(w, os.WriteFile(path+".new", text, 0o600), os.Rename(path+".new", path))
}

func (w *workspace) certificatePath(holder string) string {
	return filepath.Join(w.privateFolders().State, "millrace", holder, "own.pem")
}

func (w *workspace) savedCertificate(holder string) *x509.Certificate {
	text := must.Get(os.ReadFile(w.certificatePath(holder)))
	return must.Get(tls.X509KeyPair(text, text)).Leaf
}

func (c *testCluster) logInAs(name string) {
	c.Helper()
	c.writeTokenFile("user.token", "--role", "client", "--name", name)
	c.mustStdout(c.runClient("login", "user.token"))
}

func TestLogin_StaysValidWhileUsed(t *testing.T) {
	c := startTLSCluster(t)
	c.logInAs("anna")
	// The pauses between commands: a working week, a weekend and a long holiday.
	for _, hours := range []time.Duration{8, 24, 24, 24, 25, 64, 29 * 24} {
		c.backdateCertificate("login", hours*time.Hour)
		if got := c.run("", "workers"); got.exitStatus != 0 || strings.Contains(got.stderr, "certificate") {
			t.Fatalf("after a pause of %d hours: %+v", hours, got)
		}
	}

	c.backdateCertificate("login", 31*24*time.Hour)
	c.want(c.run("", "workers"), 1, "", "expired")
}

func TestLogin_IsNotRenewedAfterBan(t *testing.T) {
	c := startTLSCluster(t)
	c.logInAs("anna")
	c.mustStdout(c.runClient("admin", "ban", "--pki", "pki", "anna"))
	c.backdateCertificate("login", 29*24*time.Hour)
	before := c.savedCertificate("login")

	c.want(c.run("", "workers"), 1, "", "banned")
	if !c.savedCertificate("login").Equal(before) {
		t.Error("a banned user's certificate was renewed")
	}
}

func TestLogin_WorksIfRenewalCannotBeSaved(t *testing.T) {
	c := startTLSCluster(t)
	c.logInAs("anna")
	c.backdateCertificate("login", 25*time.Hour)
	// A folder in the place of a file makes saving fail even for root, unlike a read-only mode.
	c.workspace.writeFile("state/millrace/login/gossip.key/obstacle", "")

	if got := c.run("", "workers"); got.exitStatus != 0 || !strings.Contains(got.stderr, "not renewed") {
		t.Errorf("got %+v, want success with a warning", got)
	}
}

func TestLogin_FindsLaterStandbyAfterOneDay(t *testing.T) {
	w := newWorkspace(t, nil)
	w.mustStdout(w.run("", "admin", "certs", "pki"))
	leader := w.startCluster("--pki", "pki", "--store", "store")
	leader.logInAs("anna")
	standby := w.startCluster("--pki", "pki", "--store", "store", "--join", leader.coordinator.startupInfo["gossip"])
	hasJoined := func() bool {
		token := w.mustStdout(leader.runClient("admin", "token", "create", "--pki", "pki", "--role", "worker"))
		return len(must.Get(identity.ParseToken(strings.TrimSpace(token))).Addresses().Servers) == 3 // with the host name
	}
	if !harness.Eventually(processTimeout, hasJoined) {
		t.Fatal("the leader has not found the standby")
	}

	w.backdateCertificate("login", 25*time.Hour)
	w.mustStdout(w.run("", "workers"))
	leader.coordinator.Signal(syscall.SIGKILL)
	leader.coordinator.waitForExit()
	w.mustStdout(standby.runClient("workers", "--pki", "pki"))
	w.mustStdout(w.run("", "workers"))
}

func TestCoordinators_ListsCoordinatorWithTwoAddressesOnce(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	listen := c.coordinator.startupInfo["listen"]
	got := c.mustStdout(c.run("", "admin", "coordinators", "--server", listen+",localhost:"+portOf(listen)))
	if strings.Count(got, "leader") != 1 || !strings.Contains(got, listen) {
		t.Errorf("got %q, want one row, for %s", got, listen)
	}
}

func TestWorker_RenewsCertificateAfterOneDay(t *testing.T) {
	longtest.SkipCostly(t)
	c := startTLSCluster(t)
	c.writeTokenFile("worker.token", "--role", "worker")
	worker := c.startServer("worker", "--token", "worker.token", "--name", "w1", "--data-root", ".")
	must.OK(t, worker.AwaitAttached())
	serial := c.savedCertificate("worker-w1").SerialNumber

	c.backdateCertificate("worker-w1", 25*time.Hour)
	if !harness.Eventually(processTimeout, func() bool { return c.savedCertificate("worker-w1").SerialNumber.Cmp(serial) != 0 }) {
		t.Error("the running worker has not renewed its certificate")
	}
}
