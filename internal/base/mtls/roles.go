package mtls

import (
	"crypto/x509"
	"slices"
	"strings"
)

// Role is a set of permissions that a certificate grants.
type Role string

// The roles.
const (
	// Worker leases batches and serves outputs.
	Worker Role = "worker"
	// Client submits jobs, watches them and reads results.
	Client Role = "client"
	// Operator has a client's permissions on the jobs of all users. An operator can also drain workers, create
	// tokens and ban names.
	Operator Role = "operator"
	// Coordinator serves clients and workers.
	Coordinator Role = "coordinator"
	// Monitor only reads metrics.
	Monitor Role = "monitor"
	// JoinToken is the role of a token. It only permits exchanging the token for a regular certificate, which gets
	// the roles listed in the token.
	JoinToken Role = "newcomer"
)

// RegularRoles returns the roles of regular certificates: all but JoinToken.
func RegularRoles() []Role { return []Role{Worker, Client, Operator, Coordinator, Monitor} }

// Prefixes of the organizational units that Millrace reads. Other units, which a company's own
// CA may add, are ignored.
const (
	RolePrefix         = "millrace:"         // a role
	GroupPrefix        = "millrace-group:"   // a group
	PromisedRolePrefix = "millrace-promise:" // in a token: a role that the token's user will get
	TokenPrefix        = "millrace-token:"   // the token that a certificate was issued for
)

// Peer is the authenticated identity of the other end of a connection.
type Peer struct {
	// Name is the certificate's common name.
	Name string
	// Roles are the roles that the certificate grants.
	Roles []Role
	// Groups are the peer's groups. Members of a group share their jobs.
	Groups []string
	// JoinTokenName is the name of the token that the peer joined with, or empty.
	JoinTokenName string
}

// HasAnyRole reports whether the peer has any of the roles.
func (p Peer) HasAnyRole(roles ...Role) bool {
	return slices.ContainsFunc(roles, func(r Role) bool { return slices.Contains(p.Roles, r) })
}

// BannableNames returns the names under which the peer can be banned: its own name, and the name of the token that it
// joined with.
func (p Peer) BannableNames() []string {
	if p.JoinTokenName == "" {
		return []string{p.Name}
	}
	return []string{p.Name, p.JoinTokenName}
}

// FormatRoles formats the peer's roles for an error message.
func (p Peer) FormatRoles() string {
	if len(p.Roles) == 0 {
		return "no role (no organizational unit " + RolePrefix + "ROLE)"
	}
	return "the role " + JoinRoles(p.Roles, " and ")
}

// JoinRoles formats roles with a separator between them.
func JoinRoles(roles []Role, separator string) string {
	names := make([]string, len(roles))
	for i, r := range roles {
		names[i] = string(r)
	}
	return strings.Join(names, separator)
}

// PeerFromCertificate returns the identity that a certificate states. It doesn't verify the certificate.
func PeerFromCertificate(c *x509.Certificate) Peer {
	p := Peer{Name: c.Subject.CommonName, Roles: RolesWithPrefix(c, RolePrefix), Groups: orgUnitsWithPrefix(c, GroupPrefix)}
	if tokens := orgUnitsWithPrefix(c, TokenPrefix); len(tokens) > 0 {
		p.JoinTokenName = tokens[0]
	}
	return p
}

// orgUnitsWithPrefix returns the organizational units that have a prefix, with the prefix removed.
func orgUnitsWithPrefix(c *x509.Certificate, prefix string) (units []string) {
	for _, unit := range c.Subject.OrganizationalUnit {
		if rest, ok := strings.CutPrefix(unit, prefix); ok && rest != "" {
			units = append(units, rest)
		}
	}
	return units
}

// RolesWithPrefix returns the roles in a certificate's organizational units that have the given prefix. The order of
// the roles is fixed.
func RolesWithPrefix(c *x509.Certificate, prefix string) (roles []Role) {
	units := orgUnitsWithPrefix(c, prefix)
	for _, role := range append(RegularRoles(), JoinToken) {
		if slices.Contains(units, string(role)) {
			roles = append(roles, role)
		}
	}
	return roles
}
