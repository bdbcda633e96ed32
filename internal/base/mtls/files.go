package mtls

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// CAFile is the name of the CA's certificate in a key folder.
const CAFile = "ca.crt"

// Files are the paths of a certificate, its key and the cluster's CA, all in PEM. The zero value
// means no TLS. Intermediate certificates may follow the certificate in its file. The CA file
// may hold several CAs, and each of them is trusted.
type Files struct {
	Cert, Key, CA string
	// SelfIssuedRole is set if the process has no certificate on disk. Cert and Key are then the CA's own files, with
	// which an identity.CertReloader issues a certificate for this role in memory. Read doesn't apply to such Files.
	SelfIssuedRole Role
}

// IsSelfIssued reports whether the process issues its own certificate; see SelfIssuedRole.
func (f Files) IsSelfIssued() bool { return f.SelfIssuedRole != "" }

// IsSet reports whether any path is set, which means that TLS is wanted.
func (f Files) IsSet() bool { return f != Files{} }

// Check returns an error for each missing path.
func (f Files) Check() error {
	var errs []error
	for _, c := range []struct{ path, flag string }{{f.Cert, "--tls-cert"}, {f.Key, "--tls-key"}, {f.CA, "--tls-ca"}} {
		if c.path == "" {
			errs = append(errs, fmt.Errorf("%s is missing: --tls-cert, --tls-key and --tls-ca go together", c.flag))
		}
	}
	return errors.Join(errs...)
}

// FilesIn returns the paths of the files for the certificate with the given name in a CA's folder.
func FilesIn(dir, name string) Files {
	return Files{Cert: filepath.Join(dir, name+".crt"), Key: filepath.Join(dir, name+".key"), CA: filepath.Join(dir, CAFile)}
}

// Keys holds the parsed certificate, key and CA files.
type Keys struct {
	// Cert is this process's certificate, with its key.
	Cert tls.Certificate
	// CAs are the authorities that this process trusts.
	CAs *x509.CertPool

	caFile string // the CA file's path, for error messages
}

// Read reads and validates the certificate, key and CA files.
func (f Files) Read() (*Keys, error) {
	cert, errCert := os.ReadFile(f.Cert)
	key, errKey := os.ReadFile(f.Key)
	ca, errCA := os.ReadFile(f.CA)
	if err := errors.Join(errCert, errKey, errCA); err != nil {
		return nil, err
	}

	if f.Key == f.Cert {
		key = cert // another process may have replaced the file with a renewed pair between the two reads
	}
	return f.Parse(cert, key, ca)
}

// Parse validates the contents of the certificate, key and CA files, and checks that they match. It uses the paths
// in f only in error messages.
func (f Files) Parse(cert, key, ca []byte) (*Keys, error) {
	cas, err := ParseCAs(f.CA, ca)
	if err != nil {
		return nil, err
	}

	pair, err := tls.X509KeyPair(cert, key)
	if err != nil {
		return nil, fmt.Errorf("certificate %s with key %s: %w", f.Cert, f.Key, err)
	}
	// Reject a revocation list rather than ignore it, or the operator would believe that it is enforced.
	if PeerFromCertificate(pair.Leaf).HasAnyRole(Coordinator) && bytes.Contains(ca, []byte("BEGIN X509 CRL")) {
		return nil, fmt.Errorf("CA file %s has a revocation list, which has no effect: remove its X509 CRL block, and ban the names instead (millrace admin ban)", f.CA)
	}

	k := &Keys{Cert: pair, CAs: x509.NewCertPool(), caFile: f.CA}
	for _, c := range cas {
		k.CAs.AddCert(c)
	}

	intermediates, err := x509.ParseCertificates(bytes.Join(pair.Certificate[1:], nil))
	if err != nil {
		return nil, fmt.Errorf("certificate %s: %w", f.Cert, err)
	}
	if err := k.verifyChain(pair.Leaf, x509.ExtKeyUsageAny, intermediates); err != nil {
		return nil, fmt.Errorf("certificate %s: %w", f.Cert, err)
	}
	return k, nil
}

// ParseCAs parses the certificates in a CA file.
func ParseCAs(path string, text []byte) (cas []*x509.Certificate, err error) {
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if block.Type != "CERTIFICATE" {
			continue
		}
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, fmt.Errorf("CA file %s: %w", path, err)
		}
		if !c.IsCA {
			return nil, fmt.Errorf("CA file %s: the certificate of %q is not a CA's", path, c.Subject.CommonName)
		}
		cas = append(cas, c)
	}

	if len(cas) == 0 {
		return nil, fmt.Errorf("CA file %s: no certificate in it%s", path, privateKeyHint(text))
	}
	return cas, nil
}

// privateKeyHint returns advice for a user who has passed the CA's key instead of its certificate, and otherwise "".
func privateKeyHint(text []byte) string {
	if bytes.Contains(text, []byte("PRIVATE KEY")) {
		return ", but a private key: specify ca.crt instead, and keep ca.key to yourself"
	}
	return ""
}

// VerifyPeer checks the chain that a peer has sent, and returns the peer.
func (k *Keys) VerifyPeer(chain []*x509.Certificate, usage x509.ExtKeyUsage) (Peer, error) {
	if len(chain) == 0 {
		return Peer{}, errors.New("the peer sent no certificate")
	}
	if err := k.verifyChain(chain[0], usage, chain[1:]); err != nil {
		return Peer{}, err
	}
	return PeerFromCertificate(chain[0]), nil
}

// verifyChain checks a certificate's chain. Its errors tell the user how to fix the problem.
func (k *Keys) verifyChain(c *x509.Certificate, usage x509.ExtKeyUsage, intermediates []*x509.Certificate) error {
	pool := x509.NewCertPool()
	for _, intermediate := range intermediates {
		pool.AddCert(intermediate)
	}

	_, err := c.Verify(x509.VerifyOptions{Roots: k.CAs, Intermediates: pool, KeyUsages: []x509.ExtKeyUsage{usage}})
	if err == nil {
		return nil
	}

	name := c.Subject.CommonName
	if invalid, ok := errors.AsType[x509.CertificateInvalidError](err); ok && invalid.Reason == x509.Expired {
		return newValidityError(invalid.Cert, time.Now())
	}
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		return fmt.Errorf("the certificate of %s was signed by %s, and not by a CA in %s: use certificates of one CA, or put both CAs into the file",
			name, c.Issuer.CommonName, k.caFile)
	}
	return fmt.Errorf("the certificate of %s: %w", name, err)
}

// ValidityError means that a certificate has expired or is not valid yet.
type ValidityError struct {
	// Problem names the certificate and the date on which its validity starts or ends. Unlike the full error
	// message, it doesn't include the current time.
	Problem string

	checkedAt time.Time
	advice    string
}

// Error returns the problem, the current time and what to do.
func (e *ValidityError) Error() string {
	return fmt.Sprintf("%s, and it is %s here: %s", e.Problem, e.checkedAt.UTC().Format(time.RFC3339), e.advice)
}

// newValidityError explains that a certificate has expired or is not valid yet.
func newValidityError(c *x509.Certificate, now time.Time) error {
	name := c.Subject.CommonName
	if now.Before(c.NotBefore) {
		return &ValidityError{
			Problem:   fmt.Sprintf("the certificate of %s is not valid before %s", name, c.NotBefore.Format(time.RFC3339)),
			checkedAt: now,
			advice:    "check the clocks",
		}
	}
	return &ValidityError{
		Problem:   fmt.Sprintf("the certificate of %s expired at %s", name, c.NotAfter.Format(time.RFC3339)),
		checkedAt: now,
		advice:    "issue a new one, for example by repeating the millrace admin certs command that created it",
	}
}
