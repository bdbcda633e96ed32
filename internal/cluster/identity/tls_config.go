package identity

import (
	"crypto/tls"
	"crypto/x509"
	"net"

	"github.com/millrace/millrace/internal/base/mtls"
)

// ServerTLSConfig returns a server's configuration for mutual TLS 1.3. It verifies the client's chain
// and checks the bans. Roles are checked per call, with RequireRole. For gRPC, use
// ServerCredentials, which also logs rejections.
func (r *CertReloader) ServerTLSConfig() *tls.Config {
	c := &tls.Config{
		MinVersion:             tls.VersionTLS13,
		ClientAuth:             tls.RequireAnyClientCert, // the certificate is verified in VerifyConnection
		SessionTicketsDisabled: true,                     // a resumed session could stay valid after its CA is removed
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			return &r.loadLatestKeys().Cert, nil
		},
	}
	c.VerifyConnection = func(s tls.ConnectionState) error {
		return r.verifyClient(s.PeerCertificates)
	}
	return c
}

// verifyClient checks a client's chain, and that the client is not banned.
func (r *CertReloader) verifyClient(chain []*x509.Certificate) error {
	peer, err := r.loadLatestKeys().VerifyPeer(chain, x509.ExtKeyUsageClientAuth)
	if err != nil {
		return err
	}
	return r.bans.Check(peer)
}

// ClientTLSConfig returns a client's TLS configuration. It accepts a server that has one of the given roles and is not
// banned. The server's host name is not checked.
func (r *CertReloader) ClientTLSConfig(serverRoles ...Role) *tls.Config {
	c := mtls.ClientConfig(r.loadLatestKeys, serverRoles...)
	verify := c.VerifyConnection
	c.VerifyConnection = func(s tls.ConnectionState) error {
		if err := verify(s); err != nil {
			return err
		}
		return r.bans.Check(mtls.PeerFromCertificate(s.PeerCertificates[0]))
	}
	return c
}

// formatAddr formats an address, which may be nil, for a message.
func formatAddr(a net.Addr) string {
	if a == nil {
		return "unknown"
	}
	return a.String()
}
