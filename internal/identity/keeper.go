package identity

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/connlimit"
)

// Files are the paths of a certificate, its key and the fleet's CA, all in PEM. The zero value
// means no TLS. Intermediate certificates may follow the certificate in its file. The CA file
// may hold several CAs, and each of them is trusted.
type Files struct {
	Cert, Key, CA string
}

// Set reports whether any path is set, which means that TLS is wanted.
func (f Files) Set() bool { return f != Files{} }

// check returns an error for each missing path.
func (f Files) check() error {
	var errs []error
	for _, c := range []struct{ path, flag string }{{f.Cert, "--tls-cert"}, {f.Key, "--tls-key"}, {f.CA, "--tls-ca"}} {
		if c.path == "" {
			errs = append(errs, fmt.Errorf("%s is missing: --tls-cert, --tls-key and --tls-ca go together", c.flag))
		}
	}
	return errors.Join(errs...)
}

// Keeper holds a process's certificate and CAs. Before each handshake it reloads the files if
// they have changed. Open connections are not affected. If the new files are invalid, the
// keeper logs the error and keeps the old certificate.
type Keeper struct {
	files Files

	mu     sync.Mutex
	log    *slog.Logger
	stamps stamps // of the files last read, even if they were invalid
	loaded *keyMaterial
	timer  *time.Timer // for checkExpiry; nil before LogTo

	rejections connlimit.LogLimit
	bans       Bans
}

// keyMaterial is the parsed content of the three files.
type keyMaterial struct {
	cert tls.Certificate
	cas  *x509.CertPool
	ca   string // the file, for messages
}

// stamps detect changes of the three files. An entry is nil if the file is missing.
type stamps [3]os.FileInfo

// same reports whether the files are unchanged. It also compares file identity, because a
// replacement can have the same time and size.
func (s stamps) same(before stamps) bool {
	for i, now := range s {
		was := before[i]
		if (now == nil) != (was == nil) {
			return false
		}
		if now != nil && !(os.SameFile(now, was) && now.ModTime().Equal(was.ModTime()) && now.Size() == was.Size()) {
			return false
		}
	}
	return true
}

// Open reads and validates the files.
func Open(f Files) (*Keeper, error) {
	if err := f.check(); err != nil {
		return nil, err
	}
	k := &Keeper{files: f, log: slog.Default(), stamps: f.stamps()}
	var err error
	if k.loaded, err = f.read(); err != nil {
		return nil, err
	}
	return k, nil
}

// LogTo sets the logger for reloads and rejected connections, which is slog's default until
// then. It also starts the hourly warnings about the certificate's expiry.
func (k *Keeper) LogTo(log *slog.Logger) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.log = log
	k.warnExpiry(time.Now())
}

func (k *Keeper) logger() *slog.Logger {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.log
}

// Bans returns the bans that the keeper enforces.
func (k *Keeper) Bans() *Bans { return &k.bans }

// Name returns the common name of the keeper's certificate.
func (k *Keeper) Name() string { return peerOf(k.current().cert.Leaf).Name }

// Require checks that the keeper's own certificate has a role.
func (k *Keeper) Require(role Role) error {
	if own := peerOf(k.current().cert.Leaf); !own.Has(role) {
		return fmt.Errorf("the certificate %s of %s has %s, but needs the role %s: create one with millrace certs",
			k.files.Cert, own.Name, own.describeRoles(), role)
	}
	return nil
}

// current reloads the files if necessary, and returns their latest valid content.
func (k *Keeper) current() *keyMaterial {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.refresh() && k.timer != nil {
		k.warnExpiry(time.Now())
	}
	return k.loaded
}

// refresh reloads the files if they have changed, and reports whether it loaded new content.
// The caller holds mu.
func (k *Keeper) refresh() bool {
	stamps := k.files.stamps()
	if stamps.same(k.stamps) {
		return false
	}
	k.stamps = stamps
	fresh, err := k.files.read()
	if err != nil {
		k.log.Error("certificate not reloaded: the files do not match", "error", err)
		return false
	}
	k.loaded = fresh
	k.log.Info("certificate changed", "file", k.files.Cert, "name", fresh.cert.Leaf.Subject.CommonName, "expires", fresh.cert.Leaf.NotAfter)
	return true
}

func (f Files) stamps() (s stamps) {
	for i, path := range []string{f.Cert, f.Key, f.CA} {
		if info, err := os.Stat(path); err == nil {
			s[i] = info
		}
	}
	return s
}

// read reads and validates the three files.
func (f Files) read() (*keyMaterial, error) {
	cert, errCert := os.ReadFile(f.Cert)
	key, errKey := os.ReadFile(f.Key)
	ca, errCA := os.ReadFile(f.CA)
	if err := errors.Join(errCert, errKey, errCA); err != nil {
		return nil, err
	}
	return f.parse(cert, key, ca)
}

// parse validates the contents of the three files, and checks that they match. It uses the
// paths only in error messages.
func (f Files) parse(cert, key, ca []byte) (*keyMaterial, error) {
	cas, err := readCAs(f.CA, ca)
	if err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(cert, key)
	if err != nil {
		return nil, fmt.Errorf("certificate %s with key %s: %w", f.Cert, f.Key, err)
	}
	if peerOf(pair.Leaf).Has(Coordinator) && bytes.Contains(ca, []byte("BEGIN X509 CRL")) {
		return nil, fmt.Errorf("CA file %s has a revocation list, which has no effect: remove its X509 CRL block, and ban the names instead (millrace ban)", f.CA)
	}
	m := &keyMaterial{cert: pair, cas: x509.NewCertPool(), ca: f.CA}
	for _, c := range cas {
		m.cas.AddCert(c)
	}
	intermediates, err := x509.ParseCertificates(bytes.Join(pair.Certificate[1:], nil))
	if err == nil {
		err = m.verify(pair.Leaf, x509.ExtKeyUsageAny, intermediates)
	}
	if err != nil {
		return nil, fmt.Errorf("certificate %s: %w", f.Cert, err)
	}
	return m, nil
}

// readCAs parses the certificates in a CA file.
func readCAs(path string, text []byte) (cas []*x509.Certificate, err error) {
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
		return nil, fmt.Errorf("CA file %s: no certificate in it%s", path, keyHint(text))
	}
	return cas, nil
}

func keyHint(text []byte) string {
	if bytes.Contains(text, []byte("PRIVATE KEY")) {
		return ", but a private key: name ca.crt, and keep ca.key to yourself"
	}
	return ""
}
