// Package identity says who is at the other end of a connection, and what they
// may do: certificates, roles and mutual TLS. What is decided here is whom a
// certificate makes somebody, and whether it counts; which role a call takes is
// decided by the service that serves it.
//
// A certificate's common name is its owner's name; each organizational unit
// "millrace:ROLE" in its subject is a role that they have, and each
// "millrace-group:GROUP" a group that shares their jobs. A token is a certificate
// with its key that permits nothing but to get another one, with the roles that it
// promises. Both sides of a connection check the chain up to the cluster's own CA,
// and the role; host names are not checked, since workers come and go on any address (see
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

// Role is what a certificate's owner may be.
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
	// Newcomer gets a certificate with the roles that it was promised, and may
	// nothing else: who has a token.
	Newcomer Role = "newcomer"
)

// Roles are all roles that last.
func Roles() []Role { return []Role{Worker, Client, Operator, Coordinator, Monitor} }

// unitPrefix marks the organizational units that are roles here, among those
// that a company's own CA may give, groupPrefix those that are groups,
// promisePrefix the roles that a newcomer gets, and tokenPrefix the name of the
// token by which somebody came.
const (
	unitPrefix    = "millrace:"
	groupPrefix   = "millrace-group:"
	promisePrefix = "millrace-promise:"
	tokenPrefix   = "millrace-token:"
)

// Peer is who is at the other end.
type Peer struct {
	// Name is the name in its certificate.
	Name string
	// Roles are what it may be.
	Roles []Role
	// Groups are those whose members share their jobs.
	Groups []string

	token string // by which it came; empty for others
}

// Has says whether the peer has one of the roles.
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

// has is p's roles for people.
func (p Peer) has() string {
	if len(p.Roles) == 0 {
		return "no role (no organizational unit " + unitPrefix + "ROLE)"
	}
	return "the role " + list(p.Roles, " and ")
}

func list(roles []Role, between string) string {
	names := make([]string, len(roles))
	for i, r := range roles {
		names[i] = string(r)
	}
	return strings.Join(names, between)
}

func peerOf(c *x509.Certificate) Peer {
	p := Peer{Name: c.Subject.CommonName, Roles: rolesIn(c, unitPrefix), Groups: unitsIn(c, groupPrefix)}
	if tokens := unitsIn(c, tokenPrefix); len(tokens) > 0 {
		p.token = tokens[0]
	}
	return p
}

// unitsIn are the organizational units with a prefix, without it.
func unitsIn(c *x509.Certificate, prefix string) (units []string) {
	for _, unit := range c.Subject.OrganizationalUnit {
		if rest, ok := strings.CutPrefix(unit, prefix); ok && rest != "" {
			units = append(units, rest)
		}
	}
	return units
}

// rolesIn are those that units with a prefix name, in the order of all roles.
func rolesIn(c *x509.Certificate, prefix string) (roles []Role) {
	units := unitsIn(c, prefix)
	for _, role := range append(Roles(), Newcomer) {
		if slices.Contains(units, string(role)) {
			roles = append(roles, role)
		}
	}
	return roles
}

// PeerOf is the peer of a gRPC call; false without TLS.
func PeerOf(ctx context.Context) (Peer, bool) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return Peer{}, false
	}
	info, ok := p.AuthInfo.(credentials.TLSInfo)
	if !ok {
		return Peer{}, false
	}
	if shown := info.State.PeerCertificates; len(shown) > 0 {
		return peerOf(shown[0]), true
	}
	return Peer{}, true
}

// Require is nil when the peer of a gRPC call has one of the roles, or when the
// call came without TLS, and otherwise an *api.Error with code Forbidden that
// says what it lacks.
func Require(ctx context.Context, roles ...Role) error {
	p, secured := PeerOf(ctx)
	if !secured || p.Has(roles...) {
		return nil
	}
	return api.Errorf(api.Forbidden, "the certificate of %s has %s, and this call takes %s: use a certificate with that role",
		p.Name, p.has(), list(roles, " or "))
}

// RequireName is nil when the peer of a gRPC call may call itself by a name: who
// came by a token only by that in its certificate, so that it can be thrown out by
// the name that people see. Otherwise it is an *api.Error with code Forbidden.
func RequireName(ctx context.Context, name string) error {
	if p, _ := PeerOf(ctx); p.token != "" && p.Name != name {
		return api.Errorf(api.Forbidden, "the certificate issued for the token %s has the name %s, not %q", p.token, p.Name, name)
	}
	return nil
}
