// Package identity authenticates the peers of connections with certificates and mutual TLS. It
// decides whether a certificate is valid, and which name, roles and groups it grants. Each
// service decides which roles its calls require.
//
// A certificate's common name is its owner's name. Each organizational unit "millrace:ROLE" in
// its subject grants a role. Each unit "millrace-group:GROUP" names a group whose members
// share their jobs.
//
// A token is a certificate bundled with its key. It only permits requesting a regular
// certificate, with the roles that the token promises.
//
// Both sides of a connection verify the chain against the fleet's CA, and check the role. Host
// names are not checked, because workers come and go on any address (see
// docs/adr/0006-roles-not-host-names.md).
package identity

import (
	"context"
	"crypto/x509"
	"slices"
	"strings"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/millrace/millrace/api"
)

// Role is a set of permissions that a certificate grants.
type Role string

// The roles.
const (
	// Worker leases batches and serves outputs.
	Worker Role = "worker"
	// Client submits jobs, follows them and reads results.
	Client Role = "client"
	// Operator may do what a client may, with all jobs. It also drains workers, creates
	// tokens and bans names.
	Operator Role = "operator"
	// Coordinator serves clients and workers.
	Coordinator Role = "coordinator"
	// Monitor only reads metrics.
	Monitor Role = "monitor"
	// Newcomer is the role of a token. It only permits requesting a certificate with the
	// token's promised roles.
	Newcomer Role = "newcomer"
)

// Roles returns the roles of regular certificates: all but Newcomer.
func Roles() []Role { return []Role{Worker, Client, Operator, Coordinator, Monitor} }

// Prefixes of the organizational units that Millrace reads. Other units, which a company's own
// CA may add, are ignored.
const (
	unitPrefix    = "millrace:"         // a role
	groupPrefix   = "millrace-group:"   // a group
	promisePrefix = "millrace-promise:" // in a token: a role of the certificate that it is exchanged for
	tokenPrefix   = "millrace-token:"   // the token that a certificate was issued for
)

// Peer is the authenticated identity of the other end of a connection.
type Peer struct {
	// Name is the certificate's common name.
	Name string
	// Roles are the roles that the certificate grants.
	Roles []Role
	// Groups are the peer's groups. Members of a group share their jobs.
	Groups []string

	token string // the name of the token that it joined with, if any
}

// Has reports whether the peer has any of the roles.
func (p Peer) Has(roles ...Role) bool {
	return slices.ContainsFunc(roles, func(r Role) bool { return slices.Contains(p.Roles, r) })
}

// Names are the names under which the peer can be banned: its own, and that of the
// token with which it joined.
func (p Peer) Names() []string {
	if p.token == "" {
		return []string{p.Name}
	}
	return []string{p.Name, p.token}
}

// describeRoles formats the peer's roles for an error message.
func (p Peer) describeRoles() string {
	if len(p.Roles) == 0 {
		return "no role (no organizational unit " + unitPrefix + "ROLE)"
	}
	return "the role " + joinRoles(p.Roles, " and ")
}

func joinRoles(roles []Role, separator string) string {
	names := make([]string, len(roles))
	for i, r := range roles {
		names[i] = string(r)
	}
	return strings.Join(names, separator)
}

func peerOf(c *x509.Certificate) Peer {
	p := Peer{Name: c.Subject.CommonName, Roles: rolesIn(c, unitPrefix), Groups: unitsIn(c, groupPrefix)}
	if tokens := unitsIn(c, tokenPrefix); len(tokens) > 0 {
		p.token = tokens[0]
	}
	return p
}

// unitsIn returns the organizational units that have a prefix, with the prefix removed.
func unitsIn(c *x509.Certificate, prefix string) (units []string) {
	for _, unit := range c.Subject.OrganizationalUnit {
		if rest, ok := strings.CutPrefix(unit, prefix); ok && rest != "" {
			units = append(units, rest)
		}
	}
	return units
}

// rolesIn returns the roles that the units with a prefix name, in a fixed order.
func rolesIn(c *x509.Certificate, prefix string) (roles []Role) {
	units := unitsIn(c, prefix)
	for _, role := range append(Roles(), Newcomer) {
		if slices.Contains(units, string(role)) {
			roles = append(roles, role)
		}
	}
	return roles
}

// PeerOf returns the peer of a gRPC call. It returns false for a call without TLS.
func PeerOf(ctx context.Context) (Peer, bool) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return Peer{}, false
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return Peer{}, false
	}
	if chain := info.State.PeerCertificates; len(chain) > 0 {
		return peerOf(chain[0]), true
	}
	return Peer{}, true
}

// Require checks that the peer of a gRPC call has one of the roles. A call without TLS always
// passes. The error is an *api.Error with the code Forbidden.
func Require(ctx context.Context, roles ...Role) error {
	p, secured := PeerOf(ctx)
	if !secured || p.Has(roles...) {
		return nil
	}
	return api.Errorf(api.Forbidden, "the certificate of %s has %s, and this call takes %s: use a certificate with that role",
		p.Name, p.describeRoles(), joinRoles(roles, " or "))
}

// RequireName checks that the peer of a gRPC call may use a name. A peer that joined with a
// token must use the name in its certificate, so that an operator can ban the name that is
// displayed. The error is an *api.Error with the code Forbidden.
func RequireName(ctx context.Context, name string) error {
	if p, _ := PeerOf(ctx); p.token != "" && p.Name != name {
		return api.Errorf(api.Forbidden, "the certificate issued for the token %s has the name %s, not %q", p.token, p.Name, name)
	}
	return nil
}
