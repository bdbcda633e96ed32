package identity

import (
	"bytes"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/base/durable"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/renewal"
)

// This file renews a certificate in place, on a machine that has the CA's key. The certificate keeps its key, so only
// one file changes, and a CertReloader never sees a key and a certificate that don't match.

// RenewWithCAKeyIfDue renews the certificate in f.Cert once two thirds of its lifetime have passed, even if it has
// already expired. The new certificate has the same key, and a lifetime of the same length. caKeyFile holds the key of
// the CA that signed the certificate.
func RenewWithCAKeyIfDue(f Files, caKeyFile string) error {
	old, err := readLeafCertificate(f.Cert)
	if err != nil {
		return err
	}
	if !isInLastThirdOfLifetime(old, time.Now()) {
		return nil
	}

	ca, err := openIssuer(f.CA, caKeyFile)
	if err != nil {
		return err
	}
	validity := old.NotAfter.Sub(old.NotBefore) - renewal.ClockSkewAllowance
	cert, err := newRenewalTemplate(old, "", validity)
	if err != nil {
		return err
	}
	return ca.replaceCertificate(f.Cert, old, cert)
}

// ReissueIfDue is like RenewWithCAKeyIfDue for a certificate from IssueCertificate, but takes the new validity from the
// caller. It reports whether it renewed the certificate. A renewal keeps the old roles and groups, so ReissueIfDue
// fails if the caller asks for different ones, rather than extend rights that the caller meant to withdraw.
func ReissueIfDue(dir, name string, roles []Role, validity time.Duration, groups ...string) (renewed bool, err error) {
	files := mtls.FilesIn(dir, name)
	old, err := readLeafCertificate(files.Cert)
	if err != nil {
		return false, err
	}
	if !isInLastThirdOfLifetime(old, time.Now()) {
		return false, nil
	}

	subject := mtls.PeerFromCertificate(old)
	changesGroups := len(groups) > 0 && !sameSet(subject.Groups, groups)
	if changesGroups || !sameSet(subject.Roles, roles) {
		return false, fmt.Errorf("the certificate has the roles %v and the groups %v: to change them, move it and its key away first",
			subject.Roles, subject.Groups)
	}

	ca, err := openIssuer(files.CA, CAFilesIn(dir).Key)
	if err != nil {
		return false, err
	}
	cert, err := newRenewalTemplate(old, "", validity)
	if err != nil {
		return false, err
	}
	if err := ca.checkOutlivesCert(cert, dir); err != nil {
		return false, err
	}
	if err := ca.replaceCertificate(files.Cert, old, cert); err != nil {
		return false, err
	}
	return true, nil
}

// isInLastThirdOfLifetime reports whether two thirds of a certificate's lifetime are over.
func isInLastThirdOfLifetime(c *x509.Certificate, now time.Time) bool {
	return c.NotAfter.Sub(now) <= c.NotAfter.Sub(c.NotBefore)/3
}

func sameSet[S ~string](a, b []S) bool {
	set := func(list []S) []S { return slices.Compact(slices.Sorted(slices.Values(list))) }
	return slices.Equal(set(a), set(b))
}

// readLeafCertificate returns the first certificate in a PEM file, without verifying it.
func readLeafCertificate(path string) (*x509.Certificate, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		if block.Type == "CERTIFICATE" {
			return x509.ParseCertificate(block.Bytes)
		}
	}
	return nil, fmt.Errorf("%s contains no certificate", path)
}

// replaceCertificate signs renewed for the key of the old certificate, and atomically replaces old in the file at path.
func (ca *issuer) replaceCertificate(path string, old, renewed *x509.Certificate) error {
	if old.CheckSignatureFrom(ca.cert) != nil {
		return fmt.Errorf("the certificate %s was not signed with the key of %s", path, ca.cert.Subject.CommonName)
	}
	der, err := ca.sign(renewed, old.PublicKey)
	if err != nil {
		return err
	}

	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	before, err := os.ReadFile(path)
	if err != nil {
		return err
	}

	// Replace only the certificate's PEM block, because the file may also hold the key.
	var text []byte
	for block, rest := pem.Decode(before); block != nil; block, rest = pem.Decode(rest) {
		if bytes.Equal(block.Bytes, old.Raw) {
			block.Bytes = der
		}
		text = append(text, pem.EncodeToMemory(block)...)
	}

	draft, err := durable.NewPendingFile(path, 0o600)
	if err != nil {
		return err
	}
	defer draft.Close()
	if _, err := draft.Write(text); err != nil {
		return err
	}
	if err := copyPermissions(draft.File, info); err != nil {
		return err
	}
	return draft.Publish(durable.ReplaceIfExists)
}

// copyPermissions gives f the mode of another file. Root also copies the owner, so that a service can still read a
// certificate that root has renewed for it.
func copyPermissions(f *os.File, from fs.FileInfo) error {
	if stat, ok := from.Sys().(*syscall.Stat_t); ok && os.Geteuid() == 0 {
		if err := f.Chown(int(stat.Uid), int(stat.Gid)); err != nil {
			return err
		}
	}
	return f.Chmod(from.Mode().Perm())
}
