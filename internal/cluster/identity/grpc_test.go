package identity

import (
	"bytes"
	"context"
	"crypto"
	"crypto/tls"
	"encoding/pem"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/mtls"
)

const year = 365 * 24 * time.Hour

// newCA makes a CA in a new folder.
func newCA(t *testing.T) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "ca")
	if err := MakeCA(dir, 2*year); err != nil {
		t.Fatal(err)
	}
	return dir
}

func issue(t *testing.T, dir, name string, roles ...Role) Files {
	t.Helper()
	f, err := Issue(dir, name, roles, nil, year)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func open(t *testing.T, f Files) *Reloader {
	t.Helper()
	r, err := Open(f)
	if err != nil {
		t.Fatal(err)
	}
	r.LogTo(slog.New(slog.DiscardHandler))
	return r
}

// syncBuffer is a log buffer that can be read while another goroutine writes to it.
type syncBuffer struct {
	mu     sync.Mutex
	b      bytes.Buffer
	change chan struct{}
}

// Write records a line.
func (s *syncBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.change)
	s.change = make(chan struct{})
	return s.b.Write(p)
}

func (s *syncBuffer) read() (text string, change <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.b.String(), s.change
}

// await waits until the log contains all the given words. Waiting is necessary because the client may get its
// error before the server logs it.
func (s *syncBuffer) await(t *testing.T, words ...string) {
	t.Helper()
	deadline := time.After(30 * time.Second)
	for _, w := range words {
		for text, change := s.read(); !strings.Contains(text, w); text, change = s.read() {
			select {
			case <-change:
			case <-deadline:
				t.Fatalf("%q is not in the log: %s", w, text)
			}
		}
	}
}

func captureLog(r *Reloader) *syncBuffer {
	b := &syncBuffer{change: make(chan struct{})}
	r.LogTo(slog.New(slog.NewTextHandler(b, nil)))
	return b
}

// serve starts a server whose calls require one of the roles, and returns its address. The callback `seen`
// receives each caller's identity.
func serve(t *testing.T, creds credentials.TransportCredentials, seen func(Peer), roles ...Role) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	guard := func(ctx context.Context) error {
		if p, ok := PeerOf(ctx); ok && seen != nil {
			seen(p)
		}
		return Require(ctx, roles...)
	}
	s := grpc.NewServer(grpc.Creds(creds),
		grpc.UnaryInterceptor(func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			if err := guard(ctx); err != nil {
				return nil, err
			}
			return next(ctx, req)
		}))
	healthpb.RegisterHealthServer(s, health.NewServer())
	go s.Serve(l) //nolint:errcheck // it ends with the test
	t.Cleanup(s.Stop)
	return l.Addr().String()
}

// call connects and calls once.
func call(t *testing.T, address string, creds credentials.TransportCredentials) error {
	t.Helper()
	_, err := healthpb.NewHealthClient(connect(t, address, creds)).Check(t.Context(), &healthpb.HealthCheckRequest{})
	return err
}

func connect(t *testing.T, address string, creds credentials.TransportCredentials) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+address, grpc.WithTransportCredentials(creds))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { conn.Close() })
	return conn
}

func wantError(t *testing.T, err error, words ...string) {
	t.Helper()
	for _, w := range words {
		if err == nil || !strings.Contains(err.Error(), w) {
			t.Errorf("got %v, want an error with %q", err, w)
		}
	}
}

func TestCallsRequireTheirRole(t *testing.T) {
	dir := newCA(t)
	var mu sync.Mutex
	var seen Peer
	server := open(t, issue(t, dir, "c", Coordinator))
	address := serve(t, server.ServerCredentials(), func(p Peer) {
		mu.Lock()
		defer mu.Unlock()
		seen = p
	}, Client, Operator)
	for name, c := range map[string]struct {
		roles   []Role
		allowed bool
	}{
		"a client": {[]Role{Client}, true}, "an operator": {[]Role{Operator}, true}, "both": {[]Role{Worker, Client}, true},
		"a worker": {[]Role{Worker}, false}, "another coordinator": {[]Role{Coordinator}, false},
	} {
		err := call(t, address, open(t, issue(t, dir, name, c.roles...)).ClientCredentials(Coordinator))
		if c.allowed && err != nil {
			t.Errorf("%s was refused: %v", name, err)
		}
		if !c.allowed {
			wantError(t, err, name, "has the role "+string(c.roles[0]), "takes client or operator")
			if api.CodeOf(err) != api.Forbidden {
				t.Errorf("got the code %v, want FORBIDDEN", api.CodeOf(err))
			}
		}
		if mu.Lock(); seen.Name != name || !slices.Equal(seen.Roles, c.roles) {
			t.Errorf("the server sees %s as %+v", name, seen)
		}
		mu.Unlock()
	}
}

// The organizational units of a company's own CA are not roles.
func TestOtherUnitsAreNotRoles(t *testing.T) {
	dir := newCA(t)
	c, err := newCertificate("staff", []Role{Client}, nil, year)
	if err != nil {
		t.Fatal(err)
	}
	c.Subject.OrganizationalUnit = []string{"operator", "Accounting", "millrace:cook"}
	f, err := sign(dir, c)
	if err != nil {
		t.Fatal(err)
	}
	address := serve(t, open(t, issue(t, dir, "c", Coordinator)).ServerCredentials(), nil, mtls.Roles()...)
	wantError(t, call(t, address, open(t, f).ClientCredentials(Coordinator)), "staff", "no role", "millrace:ROLE")
}

func TestClientChecksTheServersRole(t *testing.T) {
	dir := newCA(t)
	address := serve(t, open(t, issue(t, dir, "w", Worker)).ServerCredentials(), nil, Client)
	client := open(t, issue(t, dir, "me", Client))
	wantError(t, call(t, address, client.ClientCredentials(Coordinator)), `w has the role worker`, "needs the role coordinator")
	if err := call(t, address, client.ClientCredentials(Coordinator, Worker)); err != nil {
		t.Error(err)
	}
	// A client certificate can't be used by a server.
	impostor := serve(t, open(t, issue(t, dir, "impostor", Client)).ServerCredentials(), nil, Client)
	wantError(t, call(t, impostor, client.ClientCredentials(Client)), "impostor", "key usage")
}

func TestOtherCAsAreRejectedOnBothSides(t *testing.T) {
	ours, theirs := newCA(t), newCA(t)
	server := open(t, issue(t, ours, "c", Coordinator))
	log := captureLog(server)
	address := serve(t, server.ServerCredentials(), nil, Client)

	stranger := issue(t, theirs, "stranger", Client)
	wantError(t, call(t, address, open(t, stranger).ClientCredentials(Coordinator)), `c was signed by`, stranger.CA, "one CA")
	trusting := open(t, stranger)
	trusting.loaded.CAs = server.loaded.CAs // this client trusts the server, but the server doesn't trust the client
	wantError(t, call(t, address, trusting.ClientCredentials(Coordinator)), "tls: bad certificate")
	log.await(t, "connection refused", "the certificate of stranger was signed by")
	anonymous := credentials.NewTLS(&tls.Config{InsecureSkipVerify: true})
	wantError(t, call(t, address, anonymous), "certificate required")
	log.await(t, "didn't provide a certificate")
	old := credentials.NewTLS(&tls.Config{InsecureSkipVerify: true, MaxVersion: tls.VersionTLS12})
	wantError(t, call(t, address, old), "protocol version")
}

func TestTLSMismatchIsExplained(t *testing.T) {
	dir := newCA(t)
	server := open(t, issue(t, dir, "c", Coordinator))
	log := captureLog(server)
	secured := serve(t, server.ServerCredentials(), nil, Client)
	wantError(t, call(t, secured, insecure.NewCredentials()), plaintextHint)
	log.await(t, "it does not use TLS")
	plain := serve(t, insecure.NewCredentials(), nil, Client)
	wantError(t, call(t, plain, open(t, issue(t, dir, "me", Client)).ClientCredentials(Coordinator)), "does not use TLS", "leave out --tls-cert")
	if err := call(t, plain, insecure.NewCredentials()); err != nil {
		t.Errorf("a plaintext call to a plaintext server failed: %v", err)
	}
}

func TestValidityPeriodIsChecked(t *testing.T) {
	dir := newCA(t)
	address := serve(t, open(t, issue(t, dir, "c", Coordinator)).ServerCredentials(), nil, Client)
	for name, c := range map[string]struct {
		from, to time.Duration
		want     []string
	}{
		"old":   {-2 * time.Hour, -time.Hour, []string{`old expired at`, "issue a new one"}},
		"early": {time.Hour, 2 * time.Hour, []string{`early is not valid before`, "check the clocks"}},
	} {
		f := issueBetween(t, dir, name, c.from, c.to, Coordinator)
		_, err := Open(f)
		wantError(t, err, append(c.want, f.Cert)...)
		stale := open(t, issue(t, dir, name+" later", Client))
		stale.loaded.Cert = *pair(t, f)
		server := serve(t, stale.ServerCredentials(), nil, Client)
		wantError(t, call(t, server, open(t, issue(t, dir, name+"'s client", Client)).ClientCredentials(Coordinator)), c.want...)
		wantError(t, call(t, address, stale.ClientCredentials(Coordinator)), "tls: bad certificate")
	}
}

func issueBetween(t *testing.T, dir, name string, from, to time.Duration, roles ...Role) Files {
	t.Helper()
	c, err := newCertificate(name, roles, nil, year)
	if err != nil {
		t.Fatal(err)
	}
	c.NotBefore, c.NotAfter = time.Now().Add(from), time.Now().Add(to)
	f, err := sign(dir, c)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func pair(t *testing.T, f Files) *tls.Certificate {
	t.Helper()
	p, err := tls.LoadX509KeyPair(f.Cert, f.Key)
	if err != nil {
		t.Fatal(err)
	}
	return &p
}

// move replaces a file atomically.
func move(t *testing.T, from, to string) {
	t.Helper()
	b, err := os.ReadFile(from)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(to+".new", b, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := os.Rename(to+".new", to); err != nil {
		t.Fatal(err)
	}
}

// When a server's files change, open connections continue and new ones get the new
// certificate. While the files don't match, the old certificate stays in use.
func TestCertificatesRotate(t *testing.T) {
	dir := newCA(t)
	f := issue(t, dir, "before", Coordinator)
	next := issue(t, dir, "after", Coordinator)
	server := open(t, f)
	log := captureLog(server)
	address := serve(t, server.ServerCredentials(), nil, Client)
	client := open(t, issue(t, dir, "me", Client))

	established := connect(t, address, client.ClientCredentials(Coordinator))
	check := func() error {
		_, err := healthpb.NewHealthClient(established).Check(t.Context(), &healthpb.HealthCheckRequest{})
		return err
	}
	if err := check(); err != nil {
		t.Fatal(err)
	}
	served := func() string { return servedName(t, address, client) }
	if name := served(); name != "before" {
		t.Errorf("before the rotation: got the certificate %q, want the old one", name)
	}
	move(t, next.Cert, f.Cert)
	if name := served(); name != "before" {
		t.Errorf("with a mismatched key: got the certificate %q, want the old one", name)
	}
	log.await(t, "do not match")
	move(t, next.Key, f.Key)
	if name := served(); name != "after" {
		t.Errorf("after the rotation: got the certificate %q, want the new one", name)
	}
	log.await(t, "certificate changed")
	if err := check(); err != nil {
		t.Errorf("the established connection broke: %v", err)
	}
}

// servedName returns the name in a server's current certificate.
func servedName(t *testing.T, address string, as *Reloader) string {
	t.Helper()
	conn, err := tls.Dial("tcp", address, as.Client(Coordinator))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	return conn.ConnectionState().PeerCertificates[0].Subject.CommonName
}

// During a CA rotation, the CA file holds both CAs.
func TestCAsRotate(t *testing.T) {
	before, after := newCA(t), newCA(t)
	f := issue(t, before, "c", Coordinator)
	address := serve(t, open(t, f).ServerCredentials(), nil, Client)
	newcomer := issue(t, after, "me", Client)
	both := append(read(t, f.CA), read(t, newcomer.CA)...)
	if err := os.WriteFile(newcomer.CA, both, 0o644); err != nil {
		t.Fatal(err)
	}
	client := open(t, newcomer).ClientCredentials(Coordinator)
	if err := call(t, address, client); err == nil {
		t.Error("the server accepted a certificate of an unknown CA")
	}
	move(t, newcomer.CA, f.CA)
	if err := call(t, address, client); err != nil {
		t.Errorf("with both CAs: %v", err)
	}
}

func read(t *testing.T, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// A member's certificate can't sign other certificates.
func TestMembersCannotSign(t *testing.T) {
	dir := newCA(t)
	w := issue(t, dir, "w", Worker)
	c, err := newCertificate("root", []Role{Operator}, nil, year/2)
	if err != nil {
		t.Fatal(err)
	}
	f, member := issue(t, dir, "forged", Client), pair(t, w)
	forger := &issuer{cert: member.Leaf, key: member.PrivateKey.(crypto.Signer)}
	der, err := forger.sign(c, pair(t, f).Leaf.PublicKey)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(f.Cert, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600); err != nil {
		t.Fatal(err)
	}
	chain := append(read(t, f.Cert), read(t, w.Cert)...)
	if err := os.WriteFile(f.Cert, chain, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Open(f); err == nil {
		t.Error("Open accepted a certificate that a worker signed")
	}
}
