package server

import (
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/tests/must"
)

// signingConfig returns the config for a coordinator that has the CA's key. It also returns the CA's folder.
func signingConfig(t *testing.T) (c Config, dir string) {
	t.Helper()
	dir = t.TempDir()
	if err := identity.CreateCA(dir, 2*time.Hour); err != nil {
		t.Fatal(err)
	}
	c = loopbackConfig()
	var err error
	if c.TLS, err = identity.IssueCertificate(dir, "c", []identity.Role{identity.Coordinator}, nil, time.Hour); err != nil {
		t.Fatal(err)
	}
	c.CAKeyFile, c.GossipKeyFile = filepath.Join(dir, "ca.key"), filepath.Join(dir, "gossip.key")
	if err := os.WriteFile(c.GossipKeyFile, []byte(gossip.NewKey()+"\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	return c, dir
}

// newcomer is a caller that has no certificate yet. It has only a token for a role, and a coordinator's address.
type newcomer struct {
	*identity.CertStore
	*testing.T
	coordinator string
}

func newcomerWithToken(t *testing.T, dir string, role identity.Role, coordinator string) newcomer {
	t.Helper()
	text, err := identity.NewToken(identity.CAFilesIn(dir), identity.TokenSpec{Name: "n", Roles: []identity.Role{role}, Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	token, err := identity.ParseToken(text)
	if err != nil {
		t.Fatal(err)
	}
	own, err := identity.OpenCertStore(t.TempDir(), token)
	if err != nil {
		t.Fatal(err)
	}
	return newcomer{own, t, coordinator}
}

func (n newcomer) dial() (identity.CoordinatorConn, error) {
	reloader, err := identity.OpenCertReloader(n.TLSFiles())
	if err != nil {
		return nil, err
	}
	return dial(n.T, n.coordinator, reloader.ClientCredentials(identity.Coordinator)), nil
}

func (n newcomer) refresh(name string) error {
	return n.RenewIfDue(testContext(n.T), name, slog.New(slog.DiscardHandler), n.dial)
}

// A token alone permits nothing; it must be exchanged for a certificate. That certificate has the token's role. A
// worker may attach only under the name in its certificate.
func TestIdentity_ExchangesTokenForCertificate(t *testing.T) {
	c, dir := signingConfig(t)
	s, _ := startServer(t, c)
	ctx := testContext(t)
	person, worker := newcomerWithToken(t, dir, identity.Client, s.Addr()), newcomerWithToken(t, dir, identity.Worker, s.Addr())
	for name, n := range map[string]newcomer{"person": person, "w1": worker} {
		conn, err := n.dial()
		if err != nil {
			t.Fatal(err)
		}
		_, err = api.NewClient(conn).List(ctx, 1)
		checkPermission(t, identity.Newcomer, "list jobs", err, false)
		if err := n.refresh(name); err != nil {
			t.Fatal(err)
		}
		conn, err = n.dial()
		if err != nil {
			t.Fatal(err)
		}
		_, err = api.NewClient(conn).List(ctx, 1)
		checkPermission(t, identity.Role(name), "list jobs", err, name == "person")
	}
	if person.GossipKeyFile() != "" {
		t.Error("a client gets the gossip keys")
	}
	if got, err := os.ReadFile(worker.GossipKeyFile()); err != nil || len(got) == 0 {
		t.Errorf("a worker has no gossip keys: %v", err)
	}
	reloader, err := identity.OpenCertReloader(worker.TLSFiles())
	if err != nil {
		t.Fatal(err)
	}
	conn := dial(t, s.Addr(), reloader.ClientCredentials(identity.Coordinator))
	_, _, err = attach(ctx, conn, "w1")
	checkPermission(t, identity.Worker, "lease", err, true)
	_, _, err = attach(ctx, conn, "w2")
	checkPermission(t, identity.Worker, "attach under another name", err, false)
}

func TestIdentity_SigningRequiresCAKeyAndTLS(t *testing.T) {
	c, dir := signingConfig(t)
	key := c.CAKeyFile
	c.CAKeyFile = ""
	s, _ := startServer(t, c)
	if err := newcomerWithToken(t, dir, identity.Client, s.Addr()).refresh(""); err == nil || api.CodeOf(err) != api.Unavailable || !strings.Contains(err.Error(), "--tls-ca-key") {
		t.Errorf("without a key: got %v, want Unavailable that names --tls-ca-key", err)
	}
	c.CAKeyFile = c.TLS.Key
	if _, err := New(c); err == nil {
		t.Error("a key that belongs to no CA is accepted")
	}
	c.CAKeyFile, c.TLS = key, identity.Files{}
	if _, err := New(c); err == nil {
		t.Error("a CA key without TLS is accepted")
	}
}

func TestIdentity_AddressesEndWithHostNameUnlessAdvertised(t *testing.T) {
	for advertise, hosts := range map[string][]string{"": {"127.0.0.1", must.Get(os.Hostname())}, "127.0.0.1": {"127.0.0.1"}} {
		c, dir := signingConfig(t)
		c.AdvertiseAddr = advertise
		s, _ := startServer(t, c)
		atPortOf := func(address string) (addresses []string) {
			_, port, _ := net.SplitHostPort(address)
			for _, host := range hosts {
				addresses = append(addresses, net.JoinHostPort(host, port))
			}
			return addresses
		}

		operator := newcomerWithToken(t, dir, identity.Operator, s.Addr())
		must.OK(t, operator.refresh(""))
		if got := operator.CoordinatorAddresses(); !slices.Equal(got, atPortOf(s.Addr())) {
			t.Errorf("with --advertise %q, a login has the addresses %q, want the hosts %q", advertise, got, hosts)
		}

		request := &pb.CreateTokenRequest{Name: "t", Roles: []string{"worker"}, Valid: durationpb.New(time.Minute)}
		token := must.Get(api.NewClient(must.Get(operator.dial())).CreateToken(testContext(t), request))
		got := must.Get(identity.ParseToken(token)).Addresses()
		if !slices.Equal(got.Servers, atPortOf(s.Addr())) || !slices.Equal(got.Gossip, atPortOf(s.GossipAddr())) {
			t.Errorf("with --advertise %q, a token has the addresses %q, want the hosts %q", advertise, got, hosts)
		}
	}
}
