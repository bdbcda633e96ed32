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
	if err := CreateCA(dir, 2*year); err != nil {
		t.Fatal(err)
	}
	return dir
}

func mustIssue(t *testing.T, dir, name string, roles ...Role) Files {
	t.Helper()
	f, err := IssueCertificate(dir, name, roles, nil, year)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func mustOpenReloader(t *testing.T, f Files) *CertReloader {
	t.Helper()
	r, err := OpenCertReloader(f)
	if err != nil {
		t.Fatal(err)
	}
	r.StartLogging(slog.New(slog.DiscardHandler))
	return r
}

// syncBuffer is a log buffer that can be read while another goroutine writes to it.
type syncBuffer struct {
	mu      sync.Mutex
	buffer  bytes.Buffer
	changed chan struct{}
}

// Write records a line.
func (s *syncBuffer) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	close(s.changed)
	s.changed = make(chan struct{})
	return s.buffer.Write(p)
}

func (s *syncBuffer) snapshot() (text string, change <-chan struct{}) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.buffer.String(), s.changed
}

// awaitText waits until the log contains all the given words. Waiting is necessary because the client may get its
// error before the server logs it.
func (s *syncBuffer) awaitText(t *testing.T, words ...string) {
	t.Helper()
	deadline := time.After(30 * time.Second)
	for _, w := range words {
		for text, change := s.snapshot(); !strings.Contains(text, w); text, change = s.snapshot() {
			select {
			case <-change:
			case <-deadline:
				t.Fatalf("%q is not in the log: %s", w, text)
			}
		}
	}
}

func captureLog(r *CertReloader) *syncBuffer {
	b := &syncBuffer{changed: make(chan struct{})}
	r.StartLogging(slog.New(slog.NewTextHandler(b, nil)))
	return b
}

// startRoleCheckingServer starts a server whose calls require one of the roles, and returns its address. The callback
// onCall receives each caller's identity.
func startRoleCheckingServer(t *testing.T, creds credentials.TransportCredentials, onCall func(Peer), roles ...Role) string {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	guard := func(ctx context.Context) error {
		if p, ok := PeerFromContext(ctx); ok && onCall != nil {
			onCall(p)
		}
		return RequireRole(ctx, roles...)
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

// callHealthCheck connects and calls once.
func callHealthCheck(t *testing.T, address string, creds credentials.TransportCredentials) error {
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

func TestRoles_RPCRequiresMatchingRole(t *testing.T) {
	dir := newCA(t)
	var mu sync.Mutex
	var seen Peer
	server := mustOpenReloader(t, mustIssue(t, dir, "c", Coordinator))
	address := startRoleCheckingServer(t, server.ServerCredentials(), func(p Peer) {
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
		err := callHealthCheck(t, address, mustOpenReloader(t, mustIssue(t, dir, name, c.roles...)).ClientCredentials(Coordinator))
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
func TestRoles_IgnoreUnrelatedOrganizationalUnits(t *testing.T) {
	dir := newCA(t)
	c, err := newUnsignedCertificate("staff", []Role{Client}, nil, year)
	if err != nil {
		t.Fatal(err)
	}
	c.Subject.OrganizationalUnit = []string{"operator", "Accounting", "millrace:cook"}
	f, err := signAndSave(dir, c)
	if err != nil {
		t.Fatal(err)
	}
	address := startRoleCheckingServer(t, mustOpenReloader(t, mustIssue(t, dir, "c", Coordinator)).ServerCredentials(), nil, mtls.RegularRoles()...)
	wantError(t, callHealthCheck(t, address, mustOpenReloader(t, f).ClientCredentials(Coordinator)), "staff", "no role", "millrace:ROLE")
}

func TestRoles_ClientChecksServerRole(t *testing.T) {
	dir := newCA(t)
	address := startRoleCheckingServer(t, mustOpenReloader(t, mustIssue(t, dir, "w", Worker)).ServerCredentials(), nil, Client)
	client := mustOpenReloader(t, mustIssue(t, dir, "me", Client))
	wantError(t, callHealthCheck(t, address, client.ClientCredentials(Coordinator)), `w has the role worker`, "needs the role coordinator")
	if err := callHealthCheck(t, address, client.ClientCredentials(Coordinator, Worker)); err != nil {
		t.Error(err)
	}
	// A client certificate can't be used by a server.
	impostor := startRoleCheckingServer(t, mustOpenReloader(t, mustIssue(t, dir, "impostor", Client)).ServerCredentials(), nil, Client)
	wantError(t, callHealthCheck(t, impostor, client.ClientCredentials(Client)), "impostor", "key usage")
}

func TestHandshake_BothSidesRejectUnknownCA(t *testing.T) {
	ours, theirs := newCA(t), newCA(t)
	server := mustOpenReloader(t, mustIssue(t, ours, "c", Coordinator))
	log := captureLog(server)
	address := startRoleCheckingServer(t, server.ServerCredentials(), nil, Client)

	stranger := mustIssue(t, theirs, "stranger", Client)
	wantError(t, callHealthCheck(t, address, mustOpenReloader(t, stranger).ClientCredentials(Coordinator)), `c was signed by`, stranger.CA, "one CA")
	trusting := mustOpenReloader(t, stranger)
	trusting.loadedTLSKeys.CAs = server.loadedTLSKeys.CAs // this client trusts the server, but the server doesn't trust the client
	wantError(t, callHealthCheck(t, address, trusting.ClientCredentials(Coordinator)), "tls: bad certificate")
	log.awaitText(t, "connection refused", "the certificate of stranger was signed by")
	anonymous := credentials.NewTLS(&tls.Config{InsecureSkipVerify: true})
	wantError(t, callHealthCheck(t, address, anonymous), "certificate required")
	log.awaitText(t, "didn't provide a certificate")
	old := credentials.NewTLS(&tls.Config{InsecureSkipVerify: true, MaxVersion: tls.VersionTLS12})
	wantError(t, callHealthCheck(t, address, old), "protocol version")
}

func TestHandshake_ExplainsWhenOnlyOneSideUsesTLS(t *testing.T) {
	dir := newCA(t)
	server := mustOpenReloader(t, mustIssue(t, dir, "c", Coordinator))
	log := captureLog(server)
	secured := startRoleCheckingServer(t, server.ServerCredentials(), nil, Client)
	wantError(t, callHealthCheck(t, secured, insecure.NewCredentials()), tlsRequiredMessage)
	log.awaitText(t, "it does not use TLS")
	plain := startRoleCheckingServer(t, insecure.NewCredentials(), nil, Client)
	wantError(t, callHealthCheck(t, plain, mustOpenReloader(t, mustIssue(t, dir, "me", Client)).ClientCredentials(Coordinator)), "does not use TLS", "leave out --tls-cert")
	if err := callHealthCheck(t, plain, insecure.NewCredentials()); err != nil {
		t.Errorf("a plaintext call to a plaintext server failed: %v", err)
	}
}

func TestHandshake_RejectsCertificateOutsideValidityPeriod(t *testing.T) {
	dir := newCA(t)
	address := startRoleCheckingServer(t, mustOpenReloader(t, mustIssue(t, dir, "c", Coordinator)).ServerCredentials(), nil, Client)
	for name, c := range map[string]struct {
		from, to time.Duration
		want     []string
	}{
		"old":   {-2 * time.Hour, -time.Hour, []string{`old expired at`, "issue a new one"}},
		"early": {time.Hour, 2 * time.Hour, []string{`early is not valid before`, "check the clocks"}},
	} {
		f := issueWithValidity(t, dir, name, c.from, c.to, Coordinator)
		_, err := OpenCertReloader(f)
		wantError(t, err, append(c.want, f.Cert)...)
		stale := mustOpenReloader(t, mustIssue(t, dir, name+" later", Client))
		stale.loadedTLSKeys.Cert = *loadKeyPair(t, f)
		server := startRoleCheckingServer(t, stale.ServerCredentials(), nil, Client)
		wantError(t, callHealthCheck(t, server, mustOpenReloader(t, mustIssue(t, dir, name+"'s client", Client)).ClientCredentials(Coordinator)), c.want...)
		wantError(t, callHealthCheck(t, address, stale.ClientCredentials(Coordinator)), "tls: bad certificate")
	}
}

func issueWithValidity(t *testing.T, dir, name string, from, to time.Duration, roles ...Role) Files {
	t.Helper()
	c, err := newUnsignedCertificate(name, roles, nil, year)
	if err != nil {
		t.Fatal(err)
	}
	c.NotBefore, c.NotAfter = time.Now().Add(from), time.Now().Add(to)
	f, err := signAndSave(dir, c)
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func loadKeyPair(t *testing.T, f Files) *tls.Certificate {
	t.Helper()
	p, err := tls.LoadX509KeyPair(f.Cert, f.Key)
	if err != nil {
		t.Fatal(err)
	}
	return &p
}

// replaceFile replaces a file atomically.
func replaceFile(t *testing.T, from, to string) {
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
func TestCertReloader_RotatesWithoutClosingConnections(t *testing.T) {
	dir := newCA(t)
	f := mustIssue(t, dir, "before", Coordinator)
	next := mustIssue(t, dir, "after", Coordinator)
	server := mustOpenReloader(t, f)
	log := captureLog(server)
	address := startRoleCheckingServer(t, server.ServerCredentials(), nil, Client)
	client := mustOpenReloader(t, mustIssue(t, dir, "me", Client))

	established := connect(t, address, client.ClientCredentials(Coordinator))
	check := func() error {
		_, err := healthpb.NewHealthClient(established).Check(t.Context(), &healthpb.HealthCheckRequest{})
		return err
	}
	if err := check(); err != nil {
		t.Fatal(err)
	}
	served := func() string { return serverCommonName(t, address, client) }
	if name := served(); name != "before" {
		t.Errorf("before the rotation: got the certificate %q, want the old one", name)
	}
	replaceFile(t, next.Cert, f.Cert)
	if name := served(); name != "before" {
		t.Errorf("with a mismatched key: got the certificate %q, want the old one", name)
	}
	log.awaitText(t, "do not match")
	replaceFile(t, next.Key, f.Key)
	if name := served(); name != "after" {
		t.Errorf("after the rotation: got the certificate %q, want the new one", name)
	}
	log.awaitText(t, "certificate changed")
	if err := check(); err != nil {
		t.Errorf("the established connection broke: %v", err)
	}
}

// serverCommonName returns the name in a server's current certificate.
func serverCommonName(t *testing.T, address string, as *CertReloader) string {
	t.Helper()
	conn, err := tls.Dial("tcp", address, as.ClientTLSConfig(Coordinator))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	return conn.ConnectionState().PeerCertificates[0].Subject.CommonName
}

// During a CA rotation, the CA file holds both CAs.
func TestCertReloader_TrustsCAAddedToFile(t *testing.T) {
	before, after := newCA(t), newCA(t)
	f := mustIssue(t, before, "c", Coordinator)
	address := startRoleCheckingServer(t, mustOpenReloader(t, f).ServerCredentials(), nil, Client)
	newcomer := mustIssue(t, after, "me", Client)
	both := append(mustReadFile(t, f.CA), mustReadFile(t, newcomer.CA)...)
	if err := os.WriteFile(newcomer.CA, both, 0o644); err != nil {
		t.Fatal(err)
	}
	client := mustOpenReloader(t, newcomer).ClientCredentials(Coordinator)
	if err := callHealthCheck(t, address, client); err == nil {
		t.Error("the server accepted a certificate of an unknown CA")
	}
	replaceFile(t, newcomer.CA, f.CA)
	if err := callHealthCheck(t, address, client); err != nil {
		t.Errorf("with both CAs: %v", err)
	}
}

func mustReadFile(t *testing.T, path string) []byte {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// A member's certificate can't sign other certificates.
func TestCertReloader_RejectsCertificateSignedByWorker(t *testing.T) {
	dir := newCA(t)
	w := mustIssue(t, dir, "w", Worker)
	c, err := newUnsignedCertificate("root", []Role{Operator}, nil, year/2)
	if err != nil {
		t.Fatal(err)
	}
	f, member := mustIssue(t, dir, "forged", Client), loadKeyPair(t, w)
	forger := &issuer{cert: member.Leaf, key: member.PrivateKey.(crypto.Signer)}
	der, err := forger.sign(c, loadKeyPair(t, f).Leaf.PublicKey)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(f.Cert, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600); err != nil {
		t.Fatal(err)
	}
	chain := append(mustReadFile(t, f.Cert), mustReadFile(t, w.Cert)...)
	if err := os.WriteFile(f.Cert, chain, 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := OpenCertReloader(f); err == nil {
		t.Error("OpenCertReloader accepted a certificate that a worker signed")
	}
}
