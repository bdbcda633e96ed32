package identity

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"time"
)

// Server returns a server's configuration for mutual TLS 1.3. It verifies the client's chain
// and checks the bans. Roles are checked per call, with Require. For gRPC, use
// ServerCredentials, which also logs rejections.
func (k *Keeper) Server() *tls.Config {
	c := &tls.Config{
		MinVersion:             tls.VersionTLS13,
		ClientAuth:             tls.RequireAnyClientCert, // checked in VerifyConnection
		SessionTicketsDisabled: true,                     // a resumed session could outlive its CA
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			return &k.current().cert, nil
		},
	}
	c.VerifyConnection = func(s tls.ConnectionState) error {
		return k.verify(s, x509.ExtKeyUsageClientAuth, nil)
	}
	return c
}

// Client returns a client's TLS configuration. It accepts a server that has one of the roles,
// under any host name.
func (k *Keeper) Client(want ...Role) *tls.Config {
	c := &tls.Config{
		MinVersion: tls.VersionTLS13,
		// The standard verification checks the host name and can't check roles.
		// VerifyConnection checks the chain and the role instead.
		InsecureSkipVerify: true,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &k.current().cert, nil
		},
	}
	c.VerifyConnection = func(s tls.ConnectionState) error {
		return k.verify(s, x509.ExtKeyUsageServerAuth, want)
	}
	return c
}

// verify checks the peer's chain, and its role unless want is nil.
func (k *Keeper) verify(s tls.ConnectionState, usage x509.ExtKeyUsage, want []Role) error {
	chain := s.PeerCertificates
	if len(chain) == 0 {
		return errors.New("the peer sent no certificate")
	}
	if err := k.accept(chain, usage); err != nil {
		return err
	}
	if p := peerOf(chain[0]); want != nil && !p.Has(want...) {
		return fmt.Errorf("the certificate of %s has %s, but needs the role %s", p.Name, p.describeRoles(), joinRoles(want, " or "))
	}
	return nil
}

// accept checks a peer's chain, and that the peer is not banned.
func (k *Keeper) accept(chain []*x509.Certificate, usage x509.ExtKeyUsage) error {
	if err := k.current().verify(chain[0], usage, chain[1:]); err != nil {
		return err
	}
	return k.bans.Check(peerOf(chain[0]))
}

// verify checks a certificate's chain. Its errors name the fix.
func (m *keyMaterial) verify(c *x509.Certificate, usage x509.ExtKeyUsage, intermediates []*x509.Certificate) error {
	pool := x509.NewCertPool()
	for _, b := range intermediates {
		pool.AddCert(b)
	}
	_, err := c.Verify(x509.VerifyOptions{Roots: m.cas, Intermediates: pool, KeyUsages: []x509.ExtKeyUsage{usage}})
	if err == nil {
		return nil
	}
	name := c.Subject.CommonName
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		return validityError(invalid.Cert, time.Now())
	}
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		return fmt.Errorf("the certificate of %s was signed by %s, and not by a CA in %s: use certificates of one CA, or put both CAs into the file",
			name, c.Issuer.CommonName, m.ca)
	}
	return fmt.Errorf("the certificate of %s: %w", name, err)
}

// nowIs precedes the current time in an error message. Function reason cuts the message there.
const nowIs = ", and it is "

// validityError explains that a certificate has expired or is not valid yet.
func validityError(c *x509.Certificate, now time.Time) error {
	if now.Before(c.NotBefore) {
		return fmt.Errorf("the certificate of %s is not valid before %s"+nowIs+"%s here: check the clocks",
			c.Subject.CommonName, c.NotBefore.Format(time.RFC3339), now.UTC().Format(time.RFC3339))
	}
	return fmt.Errorf("the certificate of %s expired at %s"+nowIs+"%s here: issue a new one",
		c.Subject.CommonName, c.NotAfter.Format(time.RFC3339), now.UTC().Format(time.RFC3339))
}

// addrText formats an address, which may be nil, for a message.
func addrText(a net.Addr) string {
	if a == nil {
		return "unknown"
	}
	return a.String()
}
