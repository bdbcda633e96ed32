package identity

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"time"

	"github.com/millrace/millrace/internal/contract/renewal"
)

// ephemeralCAValidity is how long an EphemeralCA's certificates are valid. It is longer than any run takes.
const ephemeralCAValidity = 365 * 24 * time.Hour

// EphemeralCA is a certificate authority whose key exists only in this process.
type EphemeralCA struct{ issuer }

// NewEphemeralCA creates a certificate authority in memory.
func NewEphemeralCA() (*EphemeralCA, error) {
	der, key, err := generateCA(ephemeralCAValidity)
	if err != nil {
		return nil, err
	}
	cert, err := x509.ParseCertificate(der)
	return &EphemeralCA{issuer{cert: cert, key: key}}, err
}

// IssueWorkerCredentials returns a new key and certificate for NewInMemoryCertStore.
func (ca *EphemeralCA) IssueWorkerCredentials(name string) (CredentialFiles, error) {
	cert, err := newUnsignedCertificate("worker", []Role{Worker}, nil, ephemeralCAValidity)
	if err != nil {
		return nil, err
	}
	cert.Subject.CommonName = name // the name is not used for a file, so it needs no check

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	der, err := ca.sign(cert, key.Public())
	if err != nil {
		return nil, err
	}
	caPEM := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: ca.cert.Raw})
	return renewal.EncodeFiles(key, der, caPEM, nil)
}
