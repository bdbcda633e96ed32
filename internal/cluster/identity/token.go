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

const (
	// TokenPrefix starts every token, so that people and secret scanners recognize one.
	TokenPrefix   = "mr1-"
	maxTokenBytes = 16 << 10
)

// Token lets a worker or a person join a cluster. It contains a certificate and a key, which its user exchanges
// for a certificate of their own. It also contains the cluster's CAs, gossip keys and addresses.
type Token struct {
	cert tls.Certificate
	cas  []*x509.Certificate
	// gossipKeys is the content of the gossip key file, or nil.
	gossipKeys []byte
	addresses  Addresses
}

// Addresses lists a cluster's coordinators, each as HOST:PORT.
type Addresses struct {
	Servers []string // for clients
	Gossip  []string // for joining workers
}

// encodedToken is the ASN.1 structure of a token.
type encodedToken struct {
	Seed, Certificate, Authorities, GossipKeys []byte
	Addresses                                  Addresses `asn1:"optional"`
}

// TokenSpec describes a token.
type TokenSpec struct {
	// Name is the name of the person who gets the token. A token for workers has a name only to identify the
	// token, and each worker chooses its own name.
	Name string
	// Roles and Groups go into the certificate that the token is exchanged for.
	Roles  []Role
	Groups []string
	// Valid is how long the token can be used.
	Valid time.Duration
	// GossipKeys is the content of the gossip key file. It is included only in tokens for workers.
	GossipKeys []byte
	// Addresses may be empty.
	Addresses Addresses
}

// NewToken returns a token as text, signed with the key of one of the CAs in ca.Cert.
func NewToken(ca Authority, spec TokenSpec) (string, error) {
	c, err := newCertificate(spec.Name, spec.Roles, spec.Groups, spec.Valid)
	if err != nil {
		return "", err
	}
	for i, role := range spec.Roles {
		if role == Coordinator || role == Monitor {
			return "", fmt.Errorf("%ss can't use tokens: create a certificate (millrace admin certs)", role)
		}
		c.Subject.OrganizationalUnit[i] = mtls.PromisePrefix + string(role)
	}
	c.Subject.OrganizationalUnit = append(c.Subject.OrganizationalUnit, mtls.RolePrefix+string(Newcomer))
	setKeyUsage(c, nil)
	signer, err := openIssuer(ca.Cert, ca.Key)
	if err != nil {
		return "", err
	}
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return "", err
	}
	w := encodedToken{Seed: private.Seed(), Addresses: spec.Addresses}
	if slices.Contains(spec.Roles, Worker) {
		w.GossipKeys = spec.GossipKeys
	}
	w.Certificate, err = signer.sign(c, public)
	if err != nil {
		return "", err
	}
	for _, c := range signer.cas {
		w.Authorities = append(w.Authorities, c.Raw...)
	}
	der, err := asn1.Marshal(w)
	if err != nil {
		return "", err
	}
	token := TokenPrefix + base64.RawURLEncoding.EncodeToString(der)
	if len(token) > maxTokenBytes {
		return "", fmt.Errorf("the token would have %d bytes, but the limit is %d: remove unused CAs and keys from their files", len(token), maxTokenBytes)
	}
	return token, nil
}

// ReadToken parses a token. It doesn't check whether the token has expired.
func ReadToken(text string) (*Token, error) {
	text = strings.TrimSpace(text)
	encoded, begins := strings.CutPrefix(text, TokenPrefix)
	switch {
	case !begins:
		return nil, fmt.Errorf("this is not a token: tokens begin with %s (see millrace admin token create)", TokenPrefix)
	case len(text) > maxTokenBytes:
		return nil, fmt.Errorf("this is not a token: it has %d bytes, and the limit is %d", len(text), maxTokenBytes)
	}
	t, err := decode(encoded)
	if err != nil {
		return nil, fmt.Errorf("the token is broken; was all of it copied? (%w)", err)
	}
	return t, nil
}

func decode(encoded string) (*Token, error) {
	der, err := base64.RawURLEncoding.Strict().DecodeString(encoded)
	if err != nil {
		return nil, err
	}
	var w encodedToken
	if rest, err := asn1.Unmarshal(der, &w); err != nil {
		return nil, err
	} else if len(rest) > 0 {
		return nil, fmt.Errorf("%d bytes too many", len(rest))
	}
	t := &Token{gossipKeys: w.GossipKeys, addresses: w.Addresses}
	leaf, err := x509.ParseCertificate(w.Certificate)
	if err != nil {
		return nil, err
	}
	t.cas, err = x509.ParseCertificates(w.Authorities)
	if err != nil {
		return nil, err
	}
	if len(w.Seed) != ed25519.SeedSize {
		return nil, errors.New("its key has a wrong size")
	}
	key := ed25519.NewKeyFromSeed(w.Seed)
	if !key.Public().(ed25519.PublicKey).Equal(leaf.PublicKey) {
		return nil, errors.New("its key does not match its certificate")
	}
	if !t.signed(leaf) {
		return nil, errors.New("none of its CAs signed it")
	}
	t.cert = tls.Certificate{Certificate: [][]byte{leaf.Raw}, PrivateKey: key, Leaf: leaf}
	return t, nil
}

// signed reports whether one of the token's CAs signed a certificate.
func (t *Token) signed(c *x509.Certificate) bool {
	return slices.ContainsFunc(t.cas, func(ca *x509.Certificate) bool {
		return ca.IsCA && bytes.Equal(ca.RawSubject, c.RawIssuer) && c.CheckSignatureFrom(ca) == nil
	})
}

// predates reports whether the certificate c comes from the token's cluster and is at least as new as the token.
func (t *Token) predates(c *x509.Certificate) bool {
	return t.signed(c) && !c.NotBefore.Before(t.cert.Leaf.NotBefore)
}

// Name returns the token's name (see TokenSpec.Name).
func (t *Token) Name() string { return t.cert.Leaf.Subject.CommonName }

// Addresses are the coordinators that ran when the token was created. They are empty
// in a token that was created without a coordinator.
func (t *Token) Addresses() Addresses { return t.addresses }

// For returns an error unless the token can be exchanged for a certificate with one of the given roles.
func (t *Token) For(roles ...Role) error {
	promised := mtls.RolesIn(t.cert.Leaf, mtls.PromisePrefix)
	if slices.ContainsFunc(roles, func(r Role) bool { return slices.Contains(promised, r) }) {
		return nil
	}
	return fmt.Errorf("the token %s is for a %s, but a %s token is needed", t.Name(), mtls.JoinRoles(promised, " and "), mtls.JoinRoles(roles, " or "))
}

// checkExpiry returns an error if the token has expired.
func (t *Token) checkExpiry(now time.Time) error {
	if end := t.cert.Leaf.NotAfter; now.After(end) {
		return fmt.Errorf("the token %s expired at %s: create another one (millrace admin token create)", t.Name(), end.Format(time.RFC3339))
	}
	return nil
}

// authorities returns the token's CAs in PEM.
func (t *Token) authorities() (text []byte) {
	for _, ca := range t.cas {
		text = append(text, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.Raw})...)
	}
	return text
}
