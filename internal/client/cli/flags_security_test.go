package cli

import (
	"crypto/x509"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// publishCA writes a CA certificate for the key in the file secret.key, and publishes both in the folder pki as the
// kubelet does: the files are read-only links through the link ..data, which is replaced atomically.
func (w *workspace) publishCA(version, days string) *x509.Certificate {
	w.Helper()
	script := exec.Command("sh", "-ec", `
		[ -e secret.key ] || openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:P-256 -out secret.key
		mkdir -p pki; chmod 750 pki; mkdir pki/$1; cp secret.key pki/$1/ca.key
		openssl req -x509 -key secret.key -subj /CN=millrace -days $2 -out pki/$1/ca.crt
		chmod 440 pki/$1/*
		ln -s $1 pki/..new; ln -sf ..data/ca.crt ..data/ca.key pki`, "sh", version, days)
	script.Dir = w.dir
	if out, err := script.CombinedOutput(); err != nil {
		w.Fatalf("%v\n%s", err, out)
	}

	pki := filepath.Join(w.dir, "pki")
	must.OK(w, os.Rename(filepath.Join(pki, "..new"), filepath.Join(pki, "..data")), os.Chmod(pki, 0o550))
	w.Cleanup(func() { must.OK(w, os.Chmod(pki, 0o750)) })
	return must.Get(mtls.ParseCAs("ca.crt", must.Get(os.ReadFile(filepath.Join(pki, "ca.crt")))))[0]
}

func TestPKI_RunsClusterFromOnlyCAAcrossRenewal(t *testing.T) {
	longtest.SkipCostly(t)
	if _, err := exec.LookPath("openssl"); err != nil {
		t.Skip("SKIPPED: no openssl")
	}
	w := newWorkspace(t, bookFiles)
	w.publishCA("..1", "90")
	c := w.startCluster("--pki", "pki", "--store", "store", "--share-store")
	standby := w.startCluster("--pki", "pki", "--store", "store", "--share-store", "--join", c.coordinator.startupInfo["gossip"])
	w.mustStdout(c.runClient("workers", "--pki", "pki"))

	// These credentials are from before the renewal.
	c.writeTokenFile("anna.token", "--role", "client", "--name", "anna")
	c.writeTokenFile("ben.token", "--role", "client", "--name", "ben")
	w.mustStdout(w.run("", "login", "anna.token"))
	c.writePrivateFile("worker.token", w.mustStdout(w.run("", "admin", "token", "create", "--ca", "pki", "--role", "worker")))
	for _, name := range []string{"ca.crt", "ca.key"} {
		w.writeFile("copy/"+name, string(must.Get(os.ReadFile(filepath.Join(w.dir, "pki", name)))))
	}
	w.mustStdout(w.run("", "admin", "certs", "copy", "--name", "billing", "--role", "client", "--valid", "30d"))

	renewed := w.publishCA("..2", "180")
	c.startServer("worker", "--token", "worker.token", "--join", standby.coordinator.startupInfo["gossip"],
		"--data-root", "books", "--allow-command", "wc", "--sandbox", "auto")
	c.want(w.run("", "submit", "--wait", "-q", "--command", "wc -w", "books/a.txt"), 0, "3\n")
	w.mustStdout(c.runClient("list", "--tls-cert", "copy/billing.crt", "--tls-key", "copy/billing.key", "--tls-ca", "copy/ca.crt"))
	w.mustStdout(w.run("", "login", "ben.token"))
	saved := filepath.Join(w.privateFolders().State, "millrace", "login", "ca.crt")
	if !must.Get(mtls.ParseCAs(saved, must.Get(os.ReadFile(saved))))[0].Equal(renewed) {
		t.Error("the new login lacks the renewed CA certificate")
	}

	pool := c.startServer("up", "local", "--server", c.coordinator.startupInfo["listen"], "--pki", "pki", "--name", "extra")
	if !strings.HasPrefix(pool.startupInfo["id"], "extra-") {
		t.Errorf("the pool started with %v", pool.startupInfo)
	}
	if files := must.Get(os.ReadDir(filepath.Join(w.dir, "pki"))); len(files) != 5 {
		t.Errorf("the folder contains %v, want only the CA's files and links", files)
	}
}
