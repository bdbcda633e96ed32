package identity

import (
	"crypto/tls"
	"crypto/x509"
	"net"

	"github.com/millrace/millrace/internal/base/mtls"
)

// Server returns a server's configuration for mutual TLS 1.3. It verifies the client's chain
// and checks the bans. Roles are checked per call, with Require. For gRPC, use
// ServerCredentials, which also logs rejections.
func (r *Reloader) Server() *tls.Config {
	c := &tls.Config{
		MinVersion:             tls.VersionTLS13,
		ClientAuth:             tls.RequireAnyClientCert, // the certificate is verified in VerifyConnection
		SessionTicketsDisabled: true,                     // a resumed session could stay valid after its CA is removed
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) {
			return &r.current().Cert, nil
		},
	}
	c.VerifyConnection = func(s tls.ConnectionState) error {
		return r.accept(s.PeerCertificates)
	}
	return c
}

// accept checks a client's chain, and that the client is not banned.
func (r *Reloader) accept(chain []*x509.Certificate) error {
	peer, err := r.current().VerifyPeer(chain, x509.ExtKeyUsageClientAuth)
	if err != nil {
		return err
	}
	return r.bans.Check(peer)
}

// Client returns a client's TLS configuration. It accepts a server that has one of the given roles and is not
// banned. The server's host name is not checked.
func (r *Reloader) Client(want ...Role) *tls.Config {
	c := mtls.ClientConfig(r.current, want...)
	verify := c.VerifyConnection
	c.VerifyConnection = func(s tls.ConnectionState) error {
		if err := verify(s); err != nil {
			return err
		}
		return r.bans.Check(mtls.PeerOf(s.PeerCertificates[0]))
	}
	return c
}

// addrText formats an address, which may be nil, for a message.
func addrText(a net.Addr) string {
	if a == nil {
		return "unknown"
	}
	return a.String()
}
