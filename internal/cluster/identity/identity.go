// Package identity issues, renews and bans certificates, and authenticates the callers of a server. Package mtls
// decides whether a certificate is valid and what it grants. Each service decides which roles its calls require.
//
// A token is a certificate bundled with its key. Its only use is to request a regular certificate. The token lists
// the roles that this certificate will have, called the promised roles.
package identity

import (
	"context"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// These types are defined in package mtls, which the Go client uses too.
type (
	// Files are the paths of a certificate, its key and the cluster's CA.
	Files = mtls.Files
	// Peer is the authenticated identity of the other end of a connection.
	Peer = mtls.Peer
	// Role is a set of permissions that a certificate grants.
	Role = mtls.Role
)

// The roles. Package mtls describes them.
const (
	Worker      = mtls.Worker
	Client      = mtls.Client
	Operator    = mtls.Operator
	Coordinator = mtls.Coordinator
	Monitor     = mtls.Monitor
	Newcomer    = mtls.JoinToken
)

// PeerFromContext returns the peer of a gRPC call. It returns false for a call without TLS.
func PeerFromContext(ctx context.Context) (Peer, bool) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return Peer{}, false
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return Peer{}, false
	}
	if chain := info.State.PeerCertificates; len(chain) > 0 {
		return mtls.PeerFromCertificate(chain[0]), true
	}
	return Peer{}, true
}

// RequireRole checks that the peer of a gRPC call has one of the roles. A call without TLS always
// passes. The error is an *api.Error with the code Forbidden.
func RequireRole(ctx context.Context, roles ...Role) error {
	p, secured := PeerFromContext(ctx)
	if !secured || p.HasAnyRole(roles...) {
		return nil
	}
	return rpc.Errorf(api.Forbidden, "the certificate of %s has %s, and this call takes %s: use a certificate with that role",
		p.Name, p.FormatRoles(), mtls.JoinRoles(roles, " or "))
}

// RequireNameMatchesCert checks that the peer of a gRPC call may use a name. A peer that joined with a token must use
// the name in its certificate. This ensures that banning the name that an operator sees does ban the peer. The error is
// an *api.Error with the code Forbidden.
func RequireNameMatchesCert(ctx context.Context, name string) error {
	if p, _ := PeerFromContext(ctx); p.JoinTokenName != "" && p.Name != name {
		return rpc.Errorf(api.Forbidden, "the certificate issued for the token %s has the name %s, not %q", p.JoinTokenName, p.Name, name)
	}
	return nil
}
