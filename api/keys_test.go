package api_test

import (
	"crypto/tls"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/server"
	"github.com/millrace/millrace/internal/base/login"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/renewal"
	"github.com/millrace/millrace/internal/tests/must"
)

// shortValidity is the lifetime of the first certificate. The dates in a certificate have whole seconds.
const shortValidity = 5 * time.Second

// saveShortLogin starts a coordinator that renews certificates, and saves a login for it. It returns the login's folder.
func saveShortLogin(t *testing.T) (dir, keyFolder string) {
	addr, keys, stop := startCoordinatorWithTLS(func(c *server.Config, keyFolder string) {
		c.CAKeyFile = identity.CAFilesIn(keyFolder).Key
	})
	t.Cleanup(stop)
	files := must.Get(identity.IssueCertificate(keys, "anna", []identity.Role{identity.Client}, nil, shortValidity))
	read := func(path string) string { return string(must.Get(os.ReadFile(path))) }
	saveLogin(t, map[string]string{"ca.crt": read(files.CA), "own.pem": read(files.Key) + read(files.Cert), "server": addr})
	return must.Get(login.Folder()), keys
}

func readLogin(dir string) tls.Certificate {
	text := must.Get(os.ReadFile(filepath.Join(dir, login.KeyPairFile)))
	return must.Get(tls.X509KeyPair(text, text))
}

func awaitTime(t *testing.T, at time.Time) { must.OK(t, sleep.For(t.Context(), time.Until(at))) }

// The three logins expire together, so that the test waits only once.
func TestWithLogin_OutlastsItsCertificate(t *testing.T) {
	serviceDir, _ := saveShortLogin(t)
	service := must.Get(api.Dial("", api.WithLogin()))
	defer service.Close()

	unwritableDir, _ := saveShortLogin(t)
	must.Do(os.MkdirAll(filepath.Join(unwritableDir, login.CoordinatorsFile, "obstacle"), 0o700)) // stops even root
	unwritable := must.Get(api.Dial("", api.WithLogin()))
	defer unwritable.Close()

	// A program that closes its client at once renews the login too, and never with the identity of another option.
	briefDir, keys := saveShortLogin(t)
	first := readLogin(briefDir).Leaf
	awaitTime(t, renewal.DueAt(first))
	must.OK(t, must.Get(api.Dial("", api.WithLogin(), api.WithPKI(keys, "client"))).Close())
	if got := readLogin(briefDir).Leaf; got.Equal(first) || got.Subject.CommonName != "anna" {
		t.Errorf("the login is for %s until %v, want a new certificate for anna", got.Subject.CommonName, got.NotAfter)
	}

	// The clients open their first connections after the first certificates have expired.
	awaitTime(t, first.NotAfter.Add(10*time.Millisecond))
	for dir, client := range map[string]*api.Client{serviceDir: service, unwritableDir: unwritable} {
		_, err := client.List(t.Context(), 1)
		if isSaved := readLogin(dir).Leaf.NotAfter.After(first.NotAfter); err != nil || isSaved != (dir == serviceDir) {
			t.Errorf("the folder is writable: %t; the login was saved: %t; the error: %v", dir == serviceDir, isSaved, err)
		}
	}
}
