package identity

import (
	"bytes"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/asn1"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/mtls"
)

// This file creates and parses tokens. A token's text is TokenPrefix followed by an encodedToken, in ASN.1 and then in
// base64. Its certificate has only the role Newcomer, which permits nothing but a request for a regular certificate.
// The roles of that future certificate are listed in the token as promised roles (see newRenewalTemplate).

const (
	// TokenPrefix starts every token, so that people and secret scanners recognize one.
	TokenPrefix   = "mr1-"
	maxTokenBytes = 16 << 10
)

// Token lets a worker or a person join a cluster. It contains a certificate and a key, which its user exchanges
// for a certificate of their own. It also contains the cluster's CAs, gossip keys and addresses.
type Token struct {
	cert    tls.Certificate
	caCerts []*x509.Certificate
	// gossipKeys is the content of the gossip key file, or nil.
	gossipKeys []byte
	addresses  CoordinatorAddresses
}

// CoordinatorAddresses lists a cluster's coordinators, each as HOST:PORT.
type CoordinatorAddresses struct {
	Servers []string // for clients
	Gossip  []string // for joining workers
}

// encodedToken is the ASN.1 structure of a token.
type encodedToken struct {
	PrivateKeySeed, Certificate, CACertificates, GossipKeys []byte
	Addresses                                               CoordinatorAddresses `asn1:"optional"`
}

// TokenSpec describes a token.
type TokenSpec struct {
	// Name is the name of the person who gets the token. A token for workers has a name only to identify the
	// token, and each worker chooses its own name.
	Name string
	// Roles and Groups go into the certificate that the token is exchanged for.
	Roles  []Role
	Groups []string
	// Validity is how long the token can be used.
	Validity time.Duration
	// GossipKeys is the content of the gossip key file. It is included only in tokens for workers.
	GossipKeys []byte
	// Addresses may be empty.
	Addresses CoordinatorAddresses
}

// NewToken returns a token as text, signed with the key of one of the CAs in ca.Cert.
func NewToken(ca CAFiles, spec TokenSpec) (string, error) {
	signer, err := openIssuer(ca.Cert, ca.Key)
	if err != nil {
		return "", err
	}
	return signer.newToken(spec)
}

func (ca *issuer) newToken(spec TokenSpec) (string, error) {
	cert, err := newUnsignedCertificate(spec.Name, spec.Roles, spec.Groups, spec.Validity)
	if err != nil {
		return "", err
	}

	// Turn the roles, which are the first organizational units, into promised roles.
	for i, role := range spec.Roles {
		if role == Coordinator || role == Monitor {
			return "", fmt.Errorf("%ss can't use tokens: create a certificate (millrace admin certs)", role)
		}
		cert.Subject.OrganizationalUnit[i] = mtls.PromisedRolePrefix + string(role)
	}
	cert.Subject.OrganizationalUnit = append(cert.Subject.OrganizationalUnit, mtls.RolePrefix+string(Newcomer))
	setKeyUsage(cert, nil)

	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return "", err
	}

	encoded := encodedToken{PrivateKeySeed: private.Seed(), Addresses: spec.Addresses}
	if slices.Contains(spec.Roles, Worker) {
		encoded.GossipKeys = spec.GossipKeys
	}
	encoded.Certificate, err = ca.sign(cert, public)
	if err != nil {
		return "", err
	}
	for _, caCert := range ca.trustedCACerts {
		encoded.CACertificates = append(encoded.CACertificates, caCert.Raw...)
	}

	der, err := asn1.Marshal(encoded)
	if err != nil {
		return "", err
	}
	token := TokenPrefix + base64.RawURLEncoding.EncodeToString(der)
	if len(token) > maxTokenBytes {
		return "", fmt.Errorf("the token would have %d bytes, but the limit is %d: remove unused CAs and keys from their files",
			len(token), maxTokenBytes)
	}
	return token, nil
}

// ParseToken parses a token. It doesn't check whether the token has expired.
func ParseToken(text string) (*Token, error) {
	text = strings.TrimSpace(text)
	encoded, hasPrefix := strings.CutPrefix(text, TokenPrefix)
	switch {
	case !hasPrefix:
		return nil, fmt.Errorf("this is not a token: tokens begin with %s (see millrace admin token create)", TokenPrefix)
	case len(text) > maxTokenBytes:
		return nil, fmt.Errorf("this is not a token: it has %d bytes, and the limit is %d", len(text), maxTokenBytes)
	}
	t, err := decodeToken(encoded)
	if err != nil {
		return nil, fmt.Errorf("the token is broken; was all of it copied? (%w)", err)
	}
	return t, nil
}

// decodeToken decodes the text after TokenPrefix, and checks that its key, certificate and CAs belong together.
func decodeToken(encoded string) (*Token, error) {
	der, err := base64.RawURLEncoding.Strict().DecodeString(encoded)
	if err != nil {
		return nil, err
	}
	var fields encodedToken
	rest, err := asn1.Unmarshal(der, &fields)
	if err != nil {
		return nil, err
	}
	if len(rest) > 0 {
		return nil, fmt.Errorf("it has %d extra bytes at its end", len(rest))
	}

	t := &Token{gossipKeys: fields.GossipKeys, addresses: fields.Addresses}
	leaf, err := x509.ParseCertificate(fields.Certificate)
	if err != nil {
		return nil, err
	}
	t.caCerts, err = x509.ParseCertificates(fields.CACertificates)
	if err != nil {
		return nil, err
	}

	if len(fields.PrivateKeySeed) != ed25519.SeedSize {
		return nil, errors.New("its key has a wrong size")
	}
	key := ed25519.NewKeyFromSeed(fields.PrivateKeySeed)
	if !key.Public().(ed25519.PublicKey).Equal(leaf.PublicKey) {
		return nil, errors.New("its key does not match its certificate")
	}
	if !t.trustsIssuerOf(leaf) {
		return nil, errors.New("none of its CAs signed it")
	}

	t.cert = tls.Certificate{Certificate: [][]byte{leaf.Raw}, PrivateKey: key, Leaf: leaf}
	return t, nil
}

// trustsIssuerOf reports whether one of the token's CAs signed a certificate.
func (t *Token) trustsIssuerOf(c *x509.Certificate) bool {
	return slices.ContainsFunc(t.caCerts, func(ca *x509.Certificate) bool {
		return ca.IsCA && bytes.Equal(ca.RawSubject, c.RawIssuer) && c.CheckSignatureFrom(ca) == nil
	})
}

// isSupersededByCert reports whether the certificate c comes from the token's cluster and is at least as new as the
// token.
func (t *Token) isSupersededByCert(c *x509.Certificate) bool {
	return t.trustsIssuerOf(c) && !c.NotBefore.Before(t.cert.Leaf.NotBefore)
}

// Name returns the token's name (see TokenSpec.Name).
func (t *Token) Name() string { return t.cert.Leaf.Subject.CommonName }

// Addresses returns the addresses of the coordinators that ran when the token was created. They are empty
// in a token that was created without a coordinator.
func (t *Token) Addresses() CoordinatorAddresses { return t.addresses }

// RequireGrantsRole returns an error unless the token can be exchanged for a certificate with one of the given roles.
func (t *Token) RequireGrantsRole(roles ...Role) error {
	promised := mtls.RolesWithPrefix(t.cert.Leaf, mtls.PromisedRolePrefix)
	if slices.ContainsFunc(roles, func(r Role) bool { return slices.Contains(promised, r) }) {
		return nil
	}
	return fmt.Errorf("the token %s is for a %s, but a %s token is needed",
		t.Name(), mtls.JoinRoles(promised, " and "), mtls.JoinRoles(roles, " or "))
}

// checkExpiry returns an error if the token has expired.
func (t *Token) checkExpiry(now time.Time) error {
	if end := t.cert.Leaf.NotAfter; now.After(end) {
		return fmt.Errorf("the token %s expired at %s: create another one (millrace admin token create)", t.Name(), end.Format(time.RFC3339))
	}
	return nil
}

// encodeCertificates returns certificates in PEM.
func encodeCertificates(certs []*x509.Certificate) (text []byte) {
	for _, c := range certs {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Raw})...)
	}
	return text
}
