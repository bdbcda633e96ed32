package identity

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// This file signs the certificates that workers and people request from a coordinator. The caller authenticates with
// its current certificate or token, and sends a signing request for a new key. The roles and groups of the new
// certificate always come from the old one and never from the request, so a renewal cannot add permissions.

// The limits on certificate requests.
const (
	maxSigningRequestBytes = 4 << 10
	// The rate limit. The burst lets a whole cluster start at once.
	maxSignaturesPerSecond, maxSignatureBurst = 20, 200
)

// issuer is a CA with its private key.
type issuer struct {
	cert           *x509.Certificate
	key            crypto.Signer
	trustedCACerts []*x509.Certificate // all CAs in the CA file
}

// openIssuer reads a CA's key, and finds the matching certificate in a CA file.
func openIssuer(caFile, keyFile string) (*issuer, error) {
	text, errCA := os.ReadFile(caFile)
	keyText, errKey := os.ReadFile(keyFile)
	if err := errors.Join(errCA, errKey); err != nil {
		return nil, err
	}
	cas, err := mtls.ParseCAs(caFile, text)
	if err != nil {
		return nil, err
	}

	for _, ca := range cas {
		var pair tls.Certificate
		pair, err = tls.X509KeyPair(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.Raw}), keyText)
		if key, ok := pair.PrivateKey.(crypto.Signer); err == nil && ok {
			return &issuer{cert: ca, key: key, trustedCACerts: cas}, nil
		}
	}
	return nil, fmt.Errorf("the key %s belongs to no CA in %s: %w", keyFile, caFile, err)
}

// sign signs a certificate for a key. The certificate expires no later than the CA.
func (ca *issuer) sign(c *x509.Certificate, key crypto.PublicKey) ([]byte, error) {
	if c.NotAfter.After(ca.cert.NotAfter) {
		c.NotAfter = ca.cert.NotAfter
	}
	return x509.CreateCertificate(rand.Reader, c, ca.cert, key, ca.key)
}

// Signer renews certificates and exchanges tokens for certificates.
type Signer struct {
	certReloader *CertReloader
	caKeyFile    string
	certValidity time.Duration
	rateLimiter  *rate.Limiter
}

// NewSigner returns a signer that issues certificates with the given validity. The key must
// belong to one of the reloader's CAs.
func (r *CertReloader) NewSigner(caKeyFile string, validity time.Duration) (*Signer, error) {
	if _, err := openIssuer(r.files.CA, caKeyFile); err != nil {
		return nil, err
	}
	return &Signer{
		certReloader: r,
		caKeyFile:    caKeyFile,
		certValidity: validity,
		rateLimiter:  rate.NewLimiter(maxSignaturesPerSecond, maxSignatureBurst),
	}, nil
}

// currentIssuer returns the CA to sign with. With a self-issued certificate, that is the CA which the reloader has
// accepted, because the files may contain one that it has rejected.
func (s *Signer) currentIssuer() (*issuer, error) {
	r := s.certReloader
	if r.selfIssuance == nil {
		return openIssuer(r.files.CA, s.caKeyFile)
	}

	r.loadLatestKeys()
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.selfIssuance.ca, nil
}

// TrustedCAs returns the certificates of the cluster's CAs, in PEM.
func (s *Signer) TrustedCAs() ([]byte, error) {
	ca, err := s.currentIssuer()
	if err != nil {
		return nil, err
	}
	return encodeCertificates(ca.trustedCACerts), nil
}

// NewToken returns a token as text.
func (s *Signer) NewToken(spec TokenSpec) (string, error) {
	ca, err := s.currentIssuer()
	if err != nil {
		return "", err
	}
	return ca.newToken(spec)
}

// Renew issues a certificate for the key in a signing request (PKCS #10, in DER). It returns the certificate and
// its owner's identity. The certificate has the same roles and groups as the caller. If the caller authenticated
// with a token, the certificate gets the roles that the token promises. Errors about the request are *api.Error
// values.
func (s *Signer) Renew(ctx context.Context, request []byte) ([]byte, Peer, error) {
	caller, _ := peer.FromContext(ctx)
	info, secured := caller.AuthInfo.(credentials.TLSInfo)
	if !secured {
		return nil, Peer{}, rpc.Errorf(api.Invalid, "a certificate request needs a client certificate: use TLS")
	}
	chain := info.State.PeerCertificates
	if err := s.certReloader.verifyClient(chain); err != nil {
		// The caller's certificate has expired or been banned since the handshake.
		return nil, Peer{}, rpc.Errorf(api.Forbidden, "%v", err)
	}
	if !s.rateLimiter.Allow() {
		return nil, Peer{}, rpc.TryAgainErrorf("too many certificate requests")
	}

	csr, err := parseSigningRequest(request)
	if err != nil {
		return nil, Peer{}, rpc.Errorf(api.Invalid, "the signing request: %v", err)
	}
	cert, err := newRenewalTemplate(chain[0], csr.Subject.CommonName, s.certValidity)
	if err != nil {
		return nil, Peer{}, rpc.Errorf(api.Invalid, "the signing request: %v", err)
	}

	ca, err := s.currentIssuer()
	if err != nil {
		return nil, Peer{}, err
	}
	subject := mtls.PeerFromCertificate(cert)
	if err := s.certReloader.bans.Check(subject); err != nil {
		return nil, Peer{}, err
	}
	der, err := ca.sign(cert, csr.PublicKey)
	if err != nil {
		return nil, subject, err
	}

	s.certReloader.logger().Info("certificate issued", "name", subject.Name, "roles", subject.Roles, "groups", subject.Groups,
		"by", chain[0].Subject.CommonName, "from", formatAddr(caller.Addr), "expires", cert.NotAfter)
	return der, subject, nil
}

// parseSigningRequest parses a signing request and checks that its sender holds the private key.
func parseSigningRequest(der []byte) (*x509.CertificateRequest, error) {
	if len(der) > maxSigningRequestBytes {
		return nil, fmt.Errorf("it has %d bytes, and may have %d", len(der), maxSigningRequestBytes)
	}
	r, err := x509.ParseCertificateRequest(der)
	if err != nil {
		return nil, err
	}
	switch r.PublicKey.(type) {
	case *ecdsa.PublicKey, ed25519.PublicKey:
		return r, r.CheckSignature()
	}
	return nil, fmt.Errorf("a key of %v: it must be one of ECDSA or Ed25519", r.PublicKeyAlgorithm)
}

// newRenewalTemplate returns an unsigned certificate with the same identity as the old certificate and a new validity
// period. If the old one is a token, the roles that it promises become real roles. The argument workerName is used
// only for a worker's token; otherwise the old name is kept.
func newRenewalTemplate(old *x509.Certificate, workerName string, validity time.Duration) (*x509.Certificate, error) {
	name := old.Subject.CommonName
	isWorkerToken := slices.Equal(mtls.RolesWithPrefix(old, mtls.PromisedRolePrefix), []Role{Worker})
	if isWorkerToken {
		name = workerName
	}
	if err := checkCommonName(name); err != nil {
		return nil, err
	}
	cert, err := newCertTemplate(name, validity)
	if err != nil {
		return nil, err
	}

	for _, unit := range old.Subject.OrganizationalUnit {
		if role, promised := strings.CutPrefix(unit, mtls.PromisedRolePrefix); promised {
			unit = mtls.RolePrefix + role
		}
		if unit == mtls.RolePrefix+string(Newcomer) {
			unit = mtls.TokenPrefix + old.Subject.CommonName // so that banning the token also bans this certificate
		}
		cert.Subject.OrganizationalUnit = append(cert.Subject.OrganizationalUnit, unit)
	}

	cert.DNSNames = old.DNSNames
	cert.IPAddresses = old.IPAddresses
	peer := mtls.PeerFromCertificate(cert)
	setKeyUsage(cert, peer.Roles)

	// Some clients, such as grpcio, verify the common name of a server that has no alternative names. A worker chooses its
	// common name, so it could otherwise pass for a coordinator.
	if slices.Equal(peer.Roles, []Role{Worker}) && len(cert.DNSNames)+len(cert.IPAddresses) == 0 {
		cert.DNSNames = []string{"worker.invalid"}
	}
	return cert, nil
}
