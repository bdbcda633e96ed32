package identity

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
	"unicode"

	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/renewal"
)

// This file creates a certificate authority (CA) and issues certificates from its folder, without a coordinator. A
// certificate's common name is its holder's name, and its organizational units list the holder's roles and groups.

// caKeyFileName is the file name of the CA's private key in the CA's folder.
const caKeyFileName = "ca.key"

// CAFiles has the paths of a CA's certificate and key.
type CAFiles struct{ Cert, Key string }

// CAFilesIn returns the paths that CreateCA writes in a folder.
func CAFilesIn(dir string) CAFiles {
	return CAFiles{Cert: filepath.Join(dir, mtls.CAFile), Key: filepath.Join(dir, caKeyFileName)}
}

// maxNameBytes limits the length of a certificate's name and of its group names.
const maxNameBytes = 63

// caExpirySlack is how far a requested certificate may outlast its CA without an error. Such a certificate is
// shortened to expire with the CA. The slack lets a user create a CA and then a certificate with the same validity
// period.
const caExpirySlack = 24 * time.Hour

// CreateCA creates a certificate authority in dir: the public ca.crt and the secret ca.key. It
// creates dir if necessary, and never overwrites a file.
func CreateCA(dir string, validity time.Duration) error {
	if err := durable.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	der, key, err := generateCA(validity)
	if err != nil {
		return err
	}
	files := CAFilesIn(dir)
	return writeCertAndKey(files.Cert, files.Key, der, key)
}

// generateCA creates a CA, and returns its DER-encoded certificate and its private key.
func generateCA(validity time.Duration) ([]byte, *ecdsa.PrivateKey, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}

	cert, err := newCertTemplate("millrace CA "+rand.Text()[:8], validity)
	if err != nil {
		return nil, nil, err
	}
	cert.IsCA = true
	cert.BasicConstraintsValid = true
	cert.MaxPathLenZero = true
	cert.KeyUsage = x509.KeyUsageCertSign

	der, err := x509.CreateCertificate(rand.Reader, cert, cert, key.Public(), key)
	return der, key, err
}

// IssueCertificate creates the files NAME.crt and NAME.key in dir, signed by the CA in dir. It never overwrites a file.
// The altNames become subject alternative names. Millrace doesn't check these names, but other programs may.
func IssueCertificate(dir, name string, roles []Role, altNames []string, validity time.Duration, groups ...string) (Files, error) {
	cert, err := newUnsignedCertificate(name, roles, groups, validity)
	if err != nil {
		return Files{}, err
	}
	setAltNames(cert, altNames)
	return signAndSave(dir, cert)
}

// setAltNames adds host names and IP addresses to an unsigned certificate.
func setAltNames(cert *x509.Certificate, altNames []string) {
	for _, host := range altNames {
		if ip := net.ParseIP(host); ip != nil {
			cert.IPAddresses = append(cert.IPAddresses, ip)
		} else {
			cert.DNSNames = append(cert.DNSNames, host)
		}
	}
}

// signAndSave generates a key and signs cert for it. It writes the key and the certificate into the CA's folder.
func signAndSave(dir string, cert *x509.Certificate) (Files, error) {
	name := cert.Subject.CommonName
	files := mtls.FilesIn(dir, name)
	ca, err := openIssuer(files.CA, filepath.Join(dir, caKeyFileName))
	if err != nil {
		return Files{}, fmt.Errorf("the CA in %s: %w", dir, err)
	}
	if err := ca.checkOutlivesCert(cert, dir); err != nil {
		return Files{}, err
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return Files{}, err
	}
	der, err := ca.sign(cert, key.Public())
	if err != nil {
		return Files{}, err
	}
	return files, writeCertAndKey(files.Cert, files.Key, der, key)
}

// checkOutlivesCert returns an error if the CA, whose folder is dir, would expire well before the certificate c.
func (ca *issuer) checkOutlivesCert(c *x509.Certificate, dir string) error {
	if c.NotAfter.Sub(ca.cert.NotAfter) >= caExpirySlack {
		return fmt.Errorf("the certificate of %q would outlive the CA in %s, which expires at %s: choose a shorter validity",
			c.Subject.CommonName, dir, ca.cert.NotAfter.Format(time.RFC3339))
	}
	return nil
}

// newUnsignedCertificate returns an unsigned certificate. If the arguments are invalid, the error lists all their
// problems.
func newUnsignedCertificate(name string, roles []Role, groups []string, validity time.Duration) (*x509.Certificate, error) {
	cert, err := newCertTemplate(name, validity)
	errs := []error{err, checkCommonName(name)}
	if len(roles) == 0 {
		errs = append(errs, fmt.Errorf("no role: give one or more of %s", mtls.JoinRoles(mtls.RegularRoles(), ", ")))
	}
	for _, r := range roles {
		if !slices.Contains(mtls.RegularRoles(), r) {
			errs = append(errs, fmt.Errorf("the role %q: it is one of %s", r, mtls.JoinRoles(mtls.RegularRoles(), ", ")))
		}
	}
	for _, g := range groups {
		if g == "" || len(g) > maxNameBytes {
			errs = append(errs, fmt.Errorf("the group %.100q: it must have 1 to %d bytes", g, maxNameBytes))
		}
	}
	if err := errors.Join(errs...); err != nil {
		return nil, err
	}

	for _, r := range roles {
		cert.Subject.OrganizationalUnit = append(cert.Subject.OrganizationalUnit, mtls.RolePrefix+string(r))
	}
	for _, g := range groups {
		cert.Subject.OrganizationalUnit = append(cert.Subject.OrganizationalUnit, mtls.GroupPrefix+g)
	}
	setKeyUsage(cert, roles)
	return cert, nil
}

// setKeyUsage allows a certificate to authenticate a client. For a worker or a coordinator, it also allows server
// authentication.
func setKeyUsage(c *x509.Certificate, roles []Role) {
	c.KeyUsage = x509.KeyUsageDigitalSignature
	c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if slices.Contains(roles, Worker) || slices.Contains(roles, Coordinator) {
		c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
	}
}

// checkCommonName rejects names that can't be typed or used as a file name in the CA's folder.
func checkCommonName(name string) error {
	if strings.ContainsFunc(name, unicode.IsControl) { // an operator could not type such a name in order to ban it
		return fmt.Errorf("the name %.100q has a control character", name)
	}
	hasValidLength := name != "" && len(name) <= maxNameBytes
	isSafeFileName := !strings.ContainsAny(name, `/\`) && name != "ca"
	if !hasValidLength || !isSafeFileName {
		return fmt.Errorf("the name %.100q: it must have 1 to %d bytes, and can't be a path or ca", name, maxNameBytes)
	}
	return nil
}

// newCertTemplate returns an unsigned certificate. Signing gives it a random serial number.
func newCertTemplate(name string, validity time.Duration) (*x509.Certificate, error) {
	if validity <= 0 {
		return nil, fmt.Errorf("a validity of %v: it must be positive", validity)
	}
	now := time.Now()
	return &x509.Certificate{
		Subject:   pkix.Name{CommonName: name},
		NotBefore: now.Add(-renewal.ClockSkewAllowance),
		NotAfter:  now.Add(validity),
	}, nil
}

// writeCertAndKey writes a certificate and its key. It writes neither if one of the files exists.
func writeCertAndKey(certPath, keyPath string, der []byte, key *ecdsa.PrivateKey) error {
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return err
	}
	if _, err := os.Lstat(certPath); err == nil {
		return fmt.Errorf("%s already exists: move it away first", certPath)
	}

	if err := writePEM(keyPath, "PRIVATE KEY", keyDER, 0o600); err != nil {
		return err
	}
	return writePEM(certPath, "CERTIFICATE", der, 0o644)
}

func writePEM(path, blockType string, der []byte, mode fs.FileMode) error {
	err := durable.WriteFile(path, pem.EncodeToMemory(&pem.Block{Type: blockType, Bytes: der}), mode, durable.FailIfExists)
	if errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("%s already exists: move it away first", path)
	}
	return err
}
