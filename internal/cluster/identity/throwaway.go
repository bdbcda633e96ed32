package identity

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"time"
)

// throwawayValidity is how long a Throwaway's certificates are valid. It is longer than any run takes.
const throwawayValidity = 365 * 24 * time.Hour

// Throwaway is a certificate authority whose key exists only in this process.
type Throwaway struct{ issuer }

// NewThrowaway creates a certificate authority in memory.
func NewThrowaway() (*Throwaway, error) {
	der, key, err := newAuthority(throwawayValidity)
	if err != nil {
		return nil, err
	}
	cert, err := x509.ParseCertificate(der)
	return &Throwaway{issuer{cert: cert, key: key}}, err
}

// IssueWorker returns a new key and certificate for OwnInMemory.
func (t *Throwaway) IssueWorker(name string) (Content, error) {
	c, err := newCertificate("worker", []Role{Worker}, nil, throwawayValidity)
	if err != nil {
		return nil, err
	}
	c.Subject.CommonName = name // the name is not used for a file, so it needs no check
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	der, err := t.sign(c, key.Public())
	if err != nil {
		return nil, err
	}
	return contentOf(key, der, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: t.cert.Raw}), nil)
}
