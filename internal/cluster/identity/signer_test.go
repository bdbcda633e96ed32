package identity

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/mtls"
)

// signerService serves a Signer as a coordinator does, but without role checks.
type signerService struct {
	pb.UnimplementedIdentityServiceServer
	*Signer
	authorities func() []byte
}

func (s signerService) RenewCertificate(ctx context.Context, r *pb.RenewCertificateRequest) (*pb.RenewCertificateResponse, error) {
	der, _, err := s.Renew(ctx, r.GetSigningRequest())
	if err != nil {
		return nil, api.AsError(err)
	}
	return &pb.RenewCertificateResponse{Certificate: der, Authorities: s.authorities()}, nil
}

// startSigner starts a server that signs with the CA in a folder.
func startSigner(t *testing.T, dir string, valid time.Duration) (address string, r *CertReloader) {
	t.Helper()
	r = mustOpenReloader(t, mustIssue(t, dir, "c-"+rand.Text(), Coordinator))
	signer, err := r.NewSigner(filepath.Join(dir, caKeyFileName), valid)
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.Creds(r.ServerCredentials()))
	pb.RegisterIdentityServiceServer(s, signerService{Signer: signer, authorities: func() []byte { return mustReadFile(t, filepath.Join(dir, mtls.CAFile)) }})
	go s.Serve(l) //nolint:errcheck // it ends with the test
	t.Cleanup(s.Stop)
	return l.Addr().String(), r
}

// newSigningRequest returns a signing request.
func newSigningRequest(t *testing.T, key crypto.Signer, subject pkix.Name) []byte {
	t.Helper()
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: subject}, key)
	if err != nil {
		t.Fatal(err)
	}
	return der
}

func generateKey(t testing.TB) *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

// newCertStoreWithToken returns a CertStore that holds a new token.
func newCertStoreWithToken(t *testing.T, dir, name string, groups []string, roles ...Role) *CertStore {
	t.Helper()
	text, err := NewToken(CAFilesIn(dir), TokenSpec{Name: name, Roles: roles, Groups: groups, Validity: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	token, err := ParseToken(text)
	if err != nil {
		t.Fatal(err)
	}
	o, err := OpenCertStore(t.TempDir(), token)
	if err != nil {
		t.Fatal(err)
	}
	return o
}

// A request can't add roles or groups, and only a worker can choose its name.
func TestSigner_RequestCannotAddRolesOrGroups(t *testing.T) {
	dir := newCA(t)
	address, _ := startSigner(t, dir, time.Hour)
	greedy := pkix.Name{CommonName: "greedy", OrganizationalUnit: []string{
		"millrace:operator", "millrace:coordinator", "millrace:worker", "millrace-promise:operator", "millrace-group:admins",
	}}
	for what, c := range map[string]struct {
		files  Files
		name   string
		roles  []Role
		groups []string
	}{
		"a client's token":       {newCertStoreWithToken(t, dir, "anna", []string{"data"}, Client).TLSFiles(), "anna", []Role{Client}, []string{"data"}},
		"a worker's token":       {newCertStoreWithToken(t, dir, "token-1", nil, Worker).TLSFiles(), "greedy", []Role{Worker}, nil},
		"a token for both":       {newCertStoreWithToken(t, dir, "bob", nil, Worker, Client).TLSFiles(), "bob", []Role{Worker, Client}, nil},
		"a client's certificate": {mustIssue(t, dir, "carla", Client), "carla", []Role{Client}, nil},
		"a worker's certificate": {mustIssue(t, dir, "w1", Worker), "w1", []Role{Worker}, nil},
	} {
		conn := connect(t, address, mustOpenReloader(t, c.files).ClientCredentials(Coordinator))
		got, err := pb.NewIdentityServiceClient(conn).RenewCertificate(t.Context(), &pb.RenewCertificateRequest{SigningRequest: newSigningRequest(t, generateKey(t), greedy)})
		if err != nil {
			t.Errorf("%s: %v", what, err)
			continue
		}
		cert, err := x509.ParseCertificate(got.GetCertificate())
		if err != nil {
			t.Fatal(err)
		}
		if p := mtls.PeerFromCertificate(cert); p.Name != c.name || !slices.Equal(p.Roles, c.roles) || !slices.Equal(p.Groups, c.groups) || cert.IsCA {
			t.Errorf("%s: got %+v, want %s with the roles %v and the groups %v", what, p, c.name, c.roles, c.groups)
		}
	}
}

func TestSigner_RejectsInvalidRequests(t *testing.T) {
	dir := newCA(t)
	address, _ := startSigner(t, dir, time.Hour)
	conn := connect(t, address, mustOpenReloader(t, newCertStoreWithToken(t, dir, "token-1", nil, Worker).TLSFiles()).ClientCredentials(Coordinator))
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	stolen := newSigningRequest(t, generateKey(t), pkix.Name{CommonName: "w"})
	stolen[len(stolen)-1] ^= 1 // an invalid signature: the sender doesn't hold the key
	for want, request := range map[string][]byte{
		"asn1":            []byte("what"),
		"may have 4096":   make([]byte, maxSigningRequestBytes+1),
		"RSA":             newSigningRequest(t, rsaKey, pkix.Name{CommonName: "w"}),
		"can't be a path": newSigningRequest(t, generateKey(t), pkix.Name{CommonName: "../w"}),
		"verification":    stolen,
	} {
		_, err := pb.NewIdentityServiceClient(conn).RenewCertificate(t.Context(), &pb.RenewCertificateRequest{SigningRequest: request})
		wantError(t, err, want)
		if api.CodeOf(err) != api.Invalid {
			t.Errorf("%s: got the code %v, want INVALID", want, api.CodeOf(err))
		}
	}
}

func FuzzSigningRequest(f *testing.F) {
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: "w"}}, generateKey(f))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(der)
	presented := &x509.Certificate{Subject: pkix.Name{CommonName: "token-1", OrganizationalUnit: []string{mtls.PromisedRolePrefix + "worker", mtls.RolePrefix + "newcomer"}}}
	f.Fuzz(func(t *testing.T, der []byte) {
		r, err := parseSigningRequest(der)
		if err != nil {
			return
		}
		c, err := newRenewalTemplate(presented, r.Subject.CommonName, time.Hour)
		if err != nil {
			return
		}
		if p := mtls.PeerFromCertificate(c); !slices.Equal(p.Roles, []Role{Worker}) || p.JoinTokenName != "token-1" || strings.Contains(p.Name, "/") {
			t.Errorf("got %+v, want a worker of token-1 with a valid name", p)
		}
	})
}

func TestRenewWithCAKey_RenewsExpiredButNotFreshCertificate(t *testing.T) {
	dir := newCA(t)
	c, err := newUnsignedCertificate("c", []Role{Coordinator}, nil, time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	c.NotBefore, c.NotAfter = time.Now().Add(-4*time.Hour), time.Now().Add(-time.Hour)
	files, err := signAndSave(dir, c)
	if err != nil {
		t.Fatal(err)
	}
	_, err = OpenCertReloader(files)
	wantError(t, err, "expired")
	stranger := CAFilesIn(newCA(t))
	wantError(t, RenewWithCAKeyIfDue(Files{Cert: files.Cert, Key: files.Key, CA: stranger.Cert}, stranger.Key), "was not signed with")
	var versions [2]string
	for i := range versions {
		if err := RenewWithCAKeyIfDue(files, CAFilesIn(dir).Key); err != nil {
			t.Fatal(err)
		}
		versions[i] = string(mustReadFile(t, files.Cert))
	}
	if err := mustOpenReloader(t, files).RequireOwnRole(Coordinator); err != nil {
		t.Error(err)
	}
	if versions[0] != versions[1] {
		t.Error("a fresh certificate was renewed")
	}
}

// grpcio verifies the common name of a certificate that has no alternative names.
func TestRenewal_WorkerCannotChooseItsHostName(t *testing.T) {
	token := &x509.Certificate{Subject: pkix.Name{CommonName: "token-1", OrganizationalUnit: []string{mtls.PromisedRolePrefix + string(Worker)}}}
	cert, err := newRenewalTemplate(token, "coordinator", time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	if len(cert.DNSNames) == 0 || cert.VerifyHostname("coordinator") == nil {
		t.Errorf("the worker's certificate has the alternative names %q", cert.DNSNames)
	}
}
