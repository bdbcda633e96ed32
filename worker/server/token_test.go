package server

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/cluster/identity"
)

// Unnamed workers on one machine each get their own certificate. A restarted worker gets its earlier certificate
// back.
func TestToken_GivesEachWorkerItsOwnCertFolder(t *testing.T) {
	state, dir := t.TempDir(), t.TempDir()
	t.Setenv("XDG_STATE_HOME", state)
	if err := identity.CreateCA(dir, 2*time.Hour); err != nil {
		t.Fatal(err)
	}
	token := func(role identity.Role, valid time.Duration) Config {
		text, err := identity.NewToken(identity.CAFilesIn(dir), identity.TokenSpec{Name: "t", Roles: []identity.Role{role}, GossipKeys: []byte("a key"), Validity: valid})
		if err != nil {
			t.Fatal(err)
		}
		return Config{Token: text}
	}
	good := token(identity.Worker, time.Hour)
	enrol := func() (string, *os.File) {
		c, lock, err := good.enrollWithToken()
		if err != nil {
			t.Fatal(err)
		}
		if !c.TLS.IsSet() || c.GossipKeyFile == "" || c.Name == "" {
			t.Errorf("it has %+v", c)
		}
		return c.Name, lock
	}
	one, first := enrol()
	two, second := enrol()
	if one == two {
		t.Errorf("both are %s", one)
	}
	if err := first.Close(); err != nil {
		t.Fatal(err)
	}
	again, first := enrol()
	if again != one {
		t.Errorf("%s is %s now", one, again)
	}
	named := good
	named.Name = two
	refused := func(c Config, says string) {
		t.Helper()
		if _, _, err := c.enrollWithToken(); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("want %q: %v", says, err)
		}
	}
	refused(named, "another worker of the name "+two)
	refused(token(identity.Worker, 1), "expired")
	refused(token(identity.Client, time.Hour), "is for a client")
	certified := good
	certified.TLS.Cert = "x"
	refused(certified, "leave out --tls-cert")
	named.Name = "../w"
	refused(named, "slash")
	if err := second.Close(); err != nil {
		t.Fatal(err)
	}
	if err := first.Close(); err != nil {
		t.Fatal(err)
	}
	left, err := os.ReadDir(filepath.Join(state, "millrace"))
	if err != nil || len(left) != 2 {
		t.Errorf("left are %v, %v", left, err)
	}
}
