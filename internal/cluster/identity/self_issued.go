package identity

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"encoding/base64"
	"fmt"
	"math/big"
	"os"
	"slices"
	"time"

	"github.com/millrace/millrace/internal/contract/renewal"
)

// This file lets a process run from a read-only folder that contains only a CA, such as a Kubernetes Secret. The
// process issues its own certificate in memory, and derives the cluster's symmetric keys from the CA's key, so all
// processes that share the folder form one cluster.
//
// The CA's key and subject are the cluster's identity. A CertReloader therefore follows a renewed CA certificate only
// if both are unchanged. Certificates name their issuer by its subject and are verified with its key, so those from
// before and after such a renewal are valid under either CA certificate.

const (
	// selfIssuedValidity is the lifetime of a certificate in memory, unless the CA expires sooner.
	selfIssuedValidity = 365 * 24 * time.Hour
	// caRetryInterval is how long a CertReloader waits before it reads a rejected CA again. The files need not change
	// to become acceptable: a certificate from a machine whose clock is ahead is merely not valid yet.
	caRetryInterval = time.Minute
)

// SelfIssuedFiles returns the Files of a process that issues its own certificate with a CA's key.
func SelfIssuedFiles(ca CAFiles, role Role) Files {
	return Files{Cert: ca.Cert, Key: ca.Key, CA: ca.Cert, SelfIssuedRole: role}
}

// selfIssuance is the state of a CertReloader that issues its own certificate.
type selfIssuance struct {
	ca        *issuer   // the last CA that was accepted
	hostNames []string  // the certificate's subject alternative names
	retryAt   time.Time // when to try again after a failure; zero if the last attempt succeeded
}

// startSelfIssuance reads the CA, and issues the reloader's first certificate.
func (r *CertReloader) startSelfIssuance() error {
	ca, err := openIssuer(r.files.CA, r.files.Key)
	if err != nil {
		return err
	}

	r.selfIssuance = &selfIssuance{}
	if r.files.SelfIssuedRole == Coordinator {
		// Millrace doesn't verify host names, but other TLS clients do.
		r.selfIssuance.hostNames = []string{string(Coordinator), "millrace", "localhost", "127.0.0.1", "::1"}
		if host, err := os.Hostname(); err == nil {
			r.selfIssuance.addHostNames(host)
		}
	}
	return r.issueOwnCertificate(ca)
}

// addHostNames skips duplicates, and names that a certificate cannot contain, which would make it unusable.
func (s *selfIssuance) addHostNames(hosts ...string) {
	for _, host := range hosts {
		isPrintableASCII := host != "" && !slices.ContainsFunc([]byte(host), func(b byte) bool { return b <= ' ' || b > '~' })
		if isPrintableASCII && !slices.Contains(s.hostNames, host) {
			s.hostNames = append(s.hostNames, host)
		}
	}
}

// AddHostNames adds host names or IP addresses to a self-issued certificate. It does nothing if the certificate
// comes from a file.
func (r *CertReloader) AddHostNames(hosts ...string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.selfIssuance == nil {
		return nil
	}
	r.selfIssuance.addHostNames(hosts...)
	return r.issueOwnCertificate(r.selfIssuance.ca)
}

// issueOwnCertificate replaces the reloader's certificate and CA. It changes nothing if it fails. The caller holds mu.
func (r *CertReloader) issueOwnCertificate(ca *issuer) error {
	role := r.files.SelfIssuedRole
	cert, err := newUnsignedCertificate(string(role), []Role{role}, nil, selfIssuedValidity)
	if err != nil {
		return err
	}
	setAltNames(cert, r.selfIssuance.hostNames)
	if now := time.Now(); now.After(ca.cert.NotAfter) {
		return fmt.Errorf("the CA certificate %s expired at %s: renew it with the same key and subject",
			r.files.CA, ca.cert.NotAfter.Format(time.RFC3339))
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	der, err := ca.sign(cert, key.Public())
	if err != nil {
		return fmt.Errorf("sign a certificate with %s: %w", r.files.Key, err)
	}
	files, err := renewal.EncodeFiles(key, der, encodeCertificates(ca.trustedCACerts), nil)
	if err != nil {
		return err
	}
	keys, err := files.ParseKeys(r.files)
	if err != nil {
		return err
	}

	r.selfIssuance.ca = ca
	r.loadedTLSKeys = keys
	return nil
}

// reissueIfNeeded issues a new certificate if the CA's files have changed or renewal is due, and reports whether it
// did. The caller holds mu.
func (r *CertReloader) reissueIfNeeded(now time.Time) bool {
	s := r.selfIssuance
	before := r.loadedTLSKeys

	stats := statFiles(r.files)
	isRetryDue := !s.retryAt.IsZero() && now.After(s.retryAt)
	if isRetryDue || !stats.unchangedSince(r.lastFileStats) {
		r.lastFileStats = stats
		s.retryAt = time.Time{}
		if err := r.followRenewedCA(); err != nil {
			r.log.Error("the changed CA is not used; continuing with the previous one", "error", err)
			s.retryAt = now.Add(caRetryInterval)
		}
	}

	// A certificate that already ends with the CA cannot be extended until the CA is renewed.
	if own := r.loadedTLSKeys.Cert.Leaf; isInLastThirdOfLifetime(own, now) && own.NotAfter.Before(s.ca.cert.NotAfter) {
		if err := r.issueOwnCertificate(s.ca); err != nil {
			r.log.Error("certificate not renewed", "error", err)
		}
	}

	if r.loadedTLSKeys == before {
		return false
	}
	r.log.Info("certificate renewed", "ca", r.files.CA, "expires", r.loadedTLSKeys.Cert.Leaf.NotAfter)
	return true
}

// followRenewedCA reads the CA's files again, and switches to them if they belong to the same cluster. The caller holds
// mu.
func (r *CertReloader) followRenewedCA() error {
	renewed, err := openIssuer(r.files.CA, r.files.Key)
	if err != nil {
		return err
	}

	const advice = "which would start a new cluster: restore the previous CA, or restart all processes and replace all tokens and logins"
	switch current := r.selfIssuance.ca.cert; {
	case !bytes.Equal(renewed.cert.RawSubjectPublicKeyInfo, current.RawSubjectPublicKeyInfo):
		return fmt.Errorf("%s contains a different key, %s", r.files.Key, advice)
	case !bytes.Equal(renewed.cert.RawSubject, current.RawSubject):
		return fmt.Errorf("%s has a different subject, %s", r.files.CA, advice)
	}
	return r.issueOwnCertificate(renewed)
}

// KeyPurpose identifies one of the symmetric keys that are derived from a CA's key.
type KeyPurpose string

// These values are inputs of the derivation, so changing one would split a cluster during an upgrade.
const (
	GossipKey KeyPurpose = "millrace gossip key"
	LeaseKey  KeyPurpose = "millrace lease key"
)

// DeriveKey derives a symmetric key from a CA's key with HKDF, and returns it as the content of a key file. The result
// doesn't depend on the CA's certificate, or on how its key is encoded.
func DeriveKey(ca CAFiles, purpose KeyPurpose) ([]byte, error) {
	signer, err := openIssuer(ca.Cert, ca.Key)
	if err != nil {
		return nil, err
	}

	var secret []byte
	switch key := signer.key.(type) {
	case *ecdsa.PrivateKey:
		secret, err = key.Bytes()
	case ed25519.PrivateKey:
		secret = key.Seed()
	case *rsa.PrivateKey:
		// One RSA key has several valid private exponents, and its primes may be listed in any order.
		secret = slices.MinFunc(key.Primes, (*big.Int).Cmp).Bytes()
	default:
		err = fmt.Errorf("the key type %T is not supported", key)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", ca.Key, err)
	}

	derived, err := hkdf.Key(sha256.New, secret, nil, string(purpose), sha256.Size)
	if err != nil {
		return nil, err
	}
	return []byte(base64.StdEncoding.EncodeToString(derived) + "\n"), nil
}
