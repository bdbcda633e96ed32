package server

import (
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/gossip"
	"github.com/millrace/millrace/identity"
)

// signing is a coordinator's config with an authority in a folder, which it signs for.
func signing(t *testing.T) (c Config, dir string) {
	t.Helper()
	dir = t.TempDir()
	if err := identity.MakeCA(dir, 2*time.Hour); err != nil {
		t.Fatal(err)
	}
	c = loopback()
	var err error
	if c.TLS, err = identity.Issue(dir, "c", []identity.Role{identity.Coordinator}, nil, time.Hour); err != nil {
		t.Fatal(err)
	}
	c.CAKey, c.GossipKeyFile = filepath.Join(dir, "ca.key"), filepath.Join(dir, "gossip.key")
	if err := os.WriteFile(c.GossipKeyFile, []byte(gossip.NewKey()+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	return c, dir
}

// newcomer is who has a token for a role, and how they reach a coordinator.
type newcomer struct {
	*identity.Own
	*testing.T
	coordinator string
}

func arrive(t *testing.T, dir string, role identity.Role, coordinator string) newcomer {
	t.Helper()
	text, err := identity.NewToken(identity.AuthorityIn(dir), identity.TokenSpec{Name: "n", Roles: []identity.Role{role}, Valid: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	token, err := identity.ReadToken(text)
	if err != nil {
		t.Fatal(err)
	}
	own, err := identity.OpenOwn(t.TempDir(), token)
	if err != nil {
		t.Fatal(err)
	}
	return newcomer{own, t, coordinator}
}

func (n newcomer) dial() (identity.Conn, error) {
	keeper, err := identity.Open(n.Files())
	if err != nil {
		return nil, err
	}
	return dial(n.T, n.coordinator, keeper.ClientCredentials(identity.Coordinator)), nil
}

func (n newcomer) refresh(name string) error {
	return n.Refresh(within(n.T), name, slog.New(slog.DiscardHandler), n.dial)
}

// A token alone permits nothing. Exchanged, it permits what it promised, a worker under
// the name of its certificate alone.
func TestNewcomers(t *testing.T) {
	c, dir := signing(t)
	s, _ := start(t, c)
	ctx := within(t)
	person, worker := arrive(t, dir, identity.Client, s.Addr()), arrive(t, dir, identity.Worker, s.Addr())
	for name, n := range map[string]newcomer{"person": person, "w1": worker} {
		conn, err := n.dial()
		if err != nil {
			t.Fatal(err)
		}
		_, err = api.NewClient(conn).List(ctx, 1)
		permitted(t, identity.Newcomer, "list jobs", err, false)
		if err := n.refresh(name); err != nil {
			t.Fatal(err)
		}
		conn, err = n.dial()
		if err != nil {
			t.Fatal(err)
		}
		_, err = api.NewClient(conn).List(ctx, 1)
		permitted(t, identity.Role(name), "list jobs", err, name == "person")
	}
	if person.GossipKeyFile() != "" {
		t.Error("a client gets the keys of gossip")
	}
	if got, err := os.ReadFile(worker.GossipKeyFile()); err != nil || len(got) == 0 {
		t.Errorf("a worker has no keys of gossip: %v", err)
	}
	keeper, err := identity.Open(worker.Files())
	if err != nil {
		t.Fatal(err)
	}
	conn := dial(t, s.Addr(), keeper.ClientCredentials(identity.Coordinator))
	_, _, err = attach(ctx, conn, "w1")
	permitted(t, identity.Worker, "lease", err, true)
	_, _, err = attach(ctx, conn, "w2")
	permitted(t, identity.Worker, "call itself otherwise", err, false)
}

func TestWhoCantSign(t *testing.T) {
	c, dir := signing(t)
	key := c.CAKey
	c.CAKey = ""
	s, _ := start(t, c)
	if err := arrive(t, dir, identity.Client, s.Addr()).refresh(""); err == nil || api.CodeOf(err) != api.Unavailable || !strings.Contains(err.Error(), "--tls-ca-key") {
		t.Errorf("without a key: %v", err)
	}
	c.CAKey = c.TLS.Key
	if _, err := New(c); err == nil {
		t.Error("a key of no authority is taken")
	}
	c.CAKey, c.TLS = key, identity.Files{}
	if _, err := New(c); err == nil {
		t.Error("a key without TLS is taken")
	}
}
