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
func startSigner(t *testing.T, dir string, valid time.Duration) (address string, r *Reloader) {
	t.Helper()
	r = open(t, issue(t, dir, "c-"+rand.Text(), Coordinator))
	signer, err := r.Signer(filepath.Join(dir, caKey), valid)
	if err != nil {
		t.Fatal(err)
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.Creds(r.ServerCredentials()))
	pb.RegisterIdentityServiceServer(s, signerService{Signer: signer, authorities: func() []byte { return read(t, filepath.Join(dir, mtls.CAFile)) }})
	go s.Serve(l) //nolint:errcheck // it ends with the test
	t.Cleanup(s.Stop)
	return l.Addr().String(), r
}

// csr returns a signing request.
func csr(t *testing.T, key crypto.Signer, subject pkix.Name) []byte {
	t.Helper()
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: subject}, key)
	if err != nil {
		t.Fatal(err)
	}
	return der
}

func freshKey(t testing.TB) *ecdsa.PrivateKey {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	return key
}

// ownWithToken returns an Own that holds a new token.
func ownWithToken(t *testing.T, dir, name string, groups []string, roles ...Role) *Own {
	t.Helper()
	text, err := NewToken(AuthorityIn(dir), TokenSpec{Name: name, Roles: roles, Groups: groups, Valid: time.Hour})
	if err != nil {
		t.Fatal(err)
	}
	token, err := ReadToken(text)
	if err != nil {
		t.Fatal(err)
	}
	o, err := OpenOwn(t.TempDir(), token)
	if err != nil {
		t.Fatal(err)
	}
	return o
}

// A request can't add roles or groups, and only a worker can choose its name.
func TestRequestsCannotEscalate(t *testing.T) {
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
		"a client's token":       {ownWithToken(t, dir, "anna", []string{"data"}, Client).Files(), "anna", []Role{Client}, []string{"data"}},
		"a worker's token":       {ownWithToken(t, dir, "token-1", nil, Worker).Files(), "greedy", []Role{Worker}, nil},
		"a token for both":       {ownWithToken(t, dir, "bob", nil, Worker, Client).Files(), "bob", []Role{Worker, Client}, nil},
		"a client's certificate": {issue(t, dir, "carla", Client), "carla", []Role{Client}, nil},
		"a worker's certificate": {issue(t, dir, "w1", Worker), "w1", []Role{Worker}, nil},
	} {
		conn := connect(t, address, open(t, c.files).ClientCredentials(Coordinator))
		got, err := pb.NewIdentityServiceClient(conn).RenewCertificate(t.Context(), &pb.RenewCertificateRequest{SigningRequest: csr(t, freshKey(t), greedy)})
		if err != nil {
			t.Errorf("%s: %v", what, err)
			continue
		}
		cert, err := x509.ParseCertificate(got.GetCertificate())
		if err != nil {
			t.Fatal(err)
		}
		if p := mtls.PeerOf(cert); p.Name != c.name || !slices.Equal(p.Roles, c.roles) || !slices.Equal(p.Groups, c.groups) || cert.IsCA {
			t.Errorf("%s: got %+v, want %s with the roles %v and the groups %v", what, p, c.name, c.roles, c.groups)
		}
	}
}

func TestBadSigningRequests(t *testing.T) {
	dir := newCA(t)
	address, _ := startSigner(t, dir, time.Hour)
	conn := connect(t, address, open(t, ownWithToken(t, dir, "token-1", nil, Worker).Files()).ClientCredentials(Coordinator))
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		t.Fatal(err)
	}
	stolen := csr(t, freshKey(t), pkix.Name{CommonName: "w"})
	stolen[len(stolen)-1] ^= 1 // an invalid signature: the sender doesn't hold the key
	for want, request := range map[string][]byte{
		"asn1":            []byte("what"),
		"may have 4096":   make([]byte, maxRequestBytes+1),
		"RSA":             csr(t, rsaKey, pkix.Name{CommonName: "w"}),
		"can't be a path": csr(t, freshKey(t), pkix.Name{CommonName: "../w"}),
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
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: "w"}}, freshKey(f))
	if err != nil {
		f.Fatal(err)
	}
	f.Add(der)
	presented := &x509.Certificate{Subject: pkix.Name{CommonName: "token-1", OrganizationalUnit: []string{mtls.PromisePrefix + "worker", mtls.RolePrefix + "newcomer"}}}
	f.Fuzz(func(t *testing.T, der []byte) {
		r, err := readRequest(der)
		if err != nil {
			return
		}
		c, err := renewalOf(presented, r.Subject.CommonName, time.Hour)
		if err != nil {
			return
		}
		if p := mtls.PeerOf(c); !slices.Equal(p.Roles, []Role{Worker}) || p.Token != "token-1" || strings.Contains(p.Name, "/") {
			t.Errorf("got %+v, want a worker of token-1 with a valid name", p)
		}
	})
}

func TestCoordinatorRenewsItsOwnCertificate(t *testing.T) {
	dir := newCA(t)
	c, err := newCertificate("c", []Role{Coordinator}, nil, time.Hour)
	if err != nil {
		t.Fatal(err)
	}
	c.NotBefore, c.NotAfter = time.Now().Add(-4*time.Hour), time.Now().Add(-time.Hour)
	files, err := sign(dir, c)
	if err != nil {
		t.Fatal(err)
	}
	_, err = Open(files)
	wantError(t, err, "expired")
	stranger := AuthorityIn(newCA(t))
	wantError(t, RenewOwn(Files{Cert: files.Cert, Key: files.Key, CA: stranger.Cert}, stranger.Key), "was not signed with")
	var versions [2]string
	for i := range versions {
		if err := RenewOwn(files, AuthorityIn(dir).Key); err != nil {
			t.Fatal(err)
		}
		versions[i] = string(read(t, files.Cert))
	}
	if err := open(t, files).Require(Coordinator); err != nil {
		t.Error(err)
	}
	if versions[0] != versions[1] {
		t.Error("a fresh certificate was renewed")
	}
}
