// Package mtls decides whether a certificate is valid, which name, roles and groups it grants, and
// how a client verifies a server. It doesn't issue or ban certificates: package identity does.
// It imports nothing of Millrace, so that package api can use it.
//
// A certificate's common name is its owner's name. Each organizational unit "millrace:ROLE" in
// its subject grants a role. Each unit "millrace-group:GROUP" names a group whose members
// share their jobs.
//
// Both sides of a connection verify the chain against the cluster's CA, and check the role. Host
// names are not checked, because workers come and go on any address, and would need
// a new certificate at every start.
package mtls

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"

	"google.golang.org/grpc/credentials"
)

// ClientConfig returns a client's configuration for mutual TLS 1.3. It accepts a server that has one of the given
// roles, and doesn't check the host name. The function `keys` is called for each handshake, so the certificate can
// be replaced at any time.
func ClientConfig(keys func() *Keys, want ...Role) *tls.Config {
	return &tls.Config{
		MinVersion: tls.VersionTLS13,
		// The standard verification checks the host name and can't check roles.
		// VerifyConnection checks the chain and the role instead.
		InsecureSkipVerify: true,
		VerifyConnection: func(s tls.ConnectionState) error {
			server, err := keys().VerifyPeer(s.PeerCertificates, x509.ExtKeyUsageServerAuth)
			if err != nil {
				return err
			}
			if !server.HasAnyRole(want...) {
				return fmt.Errorf("the certificate of %s has %s, but needs the role %s",
					server.Name, server.FormatRoles(), JoinRoles(want, " or "))
			}
			return nil
		},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &keys().Cert, nil
		},
	}
}

// ClientCredentials wraps a client's configuration for gRPC. It explains the error when the server
// doesn't use TLS.
func ClientCredentials(config *tls.Config) credentials.TransportCredentials {
	return &clientCredentials{credentials.NewTLS(config)}
}

type clientCredentials struct {
	credentials.TransportCredentials
}

// ClientHandshake runs the TLS handshake.
func (c *clientCredentials) ClientHandshake(ctx context.Context, authority string, conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	secured, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, conn)
	if err == nil {
		return secured, info, nil
	}
	if _, ok := errors.AsType[tls.RecordHeaderError](err); ok {
		err = fmt.Errorf("the server at %s does not use TLS: leave out --tls-cert, --tls-key, --tls-ca and --pki, or start it with them", conn.RemoteAddr())
	}
	return nil, nil, err
}

// Clone returns a copy.
func (c *clientCredentials) Clone() credentials.TransportCredentials {
	return &clientCredentials{c.TransportCredentials.Clone()}
}
