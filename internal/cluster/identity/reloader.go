package identity

import (
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/base/connlimit"
	"github.com/millrace/millrace/internal/base/mtls"
)

// CertReloader holds a process's certificate and CAs. Before each handshake it reloads the files if
// they have changed. Open connections are not affected. If the new files are invalid, the
// reloader logs the error and keeps the old certificate. If Files.SelfIssuedRole is set, the reloader
// issues and renews the certificate itself (see self_issued.go).
type CertReloader struct {
	files Files

	mu            sync.Mutex
	log           *slog.Logger
	lastFileStats fileStats // the files' state at the last read, even if their content was invalid
	loadedTLSKeys *mtls.Keys
	expiryTimer   *time.Timer   // calls onExpiryTimer; nil before StartLogging
	selfIssuance  *selfIssuance // nil if the certificate is not self-issued

	handshakeLogLimit connlimit.LogLimiter
	bans              Bans
}

// fileStats holds the file info of the certificate, key and CA files, for detecting changes. An entry is nil if the
// file is missing.
type fileStats [3]os.FileInfo

// unchangedSince reports whether all three files are unchanged.
func (s fileStats) unchangedSince(before fileStats) bool {
	for i := range s {
		if !isSameFileVersion(s[i], before[i]) {
			return false
		}
	}
	return true
}

// isSameFileVersion reports whether a file is unchanged, or still missing. It also compares file identity, because a
// replacement can have the same time and size.
func isSameFileVersion(a, b os.FileInfo) bool {
	if a == nil || b == nil {
		return a == nil && b == nil
	}
	return os.SameFile(a, b) && a.ModTime().Equal(b.ModTime()) && a.Size() == b.Size()
}

// OpenCertReloader reads and validates the files.
func OpenCertReloader(f Files) (*CertReloader, error) {
	if err := f.Check(); err != nil {
		return nil, err
	}

	// Stat the files before reading them, so that a concurrent change causes a reload.
	r := &CertReloader{files: f, log: slog.Default(), lastFileStats: statFiles(f)}
	var err error
	if f.IsSelfIssued() {
		err = r.startSelfIssuance()
	} else {
		r.loadedTLSKeys, err = f.Read()
	}
	if err != nil {
		return nil, err
	}
	return r, nil
}

// StartLogging sets the logger for reloads and rejected connections. Until it is called, slog's default logger is used.
// StartLogging also starts the hourly check that warns about the certificate's expiry.
func (r *CertReloader) StartLogging(log *slog.Logger) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.log = log
	r.warnIfExpiring(time.Now())
}

func (r *CertReloader) logger() *slog.Logger {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.log
}

// Bans returns the bans that the reloader enforces.
func (r *CertReloader) Bans() *Bans { return &r.bans }

// CommonName returns the common name of the reloader's certificate.
func (r *CertReloader) CommonName() string {
	return mtls.PeerFromCertificate(r.loadLatestKeys().Cert.Leaf).Name
}

// RequireOwnRole checks that the reloader's own certificate has a role.
func (r *CertReloader) RequireOwnRole(role Role) error {
	if own := mtls.PeerFromCertificate(r.loadLatestKeys().Cert.Leaf); !own.HasAnyRole(role) {
		return fmt.Errorf("the certificate %s of %s has %s, but needs the role %s: create one with millrace admin certs",
			r.files.Cert, own.Name, own.FormatRoles(), role)
	}
	return nil
}

// loadLatestKeys reloads the files if necessary, and returns their latest valid content.
func (r *CertReloader) loadLatestKeys() *mtls.Keys {
	r.mu.Lock()
	defer r.mu.Unlock()
	reloaded := r.reloadIfChanged()
	if reloaded && r.expiryTimer != nil {
		r.warnIfExpiring(time.Now())
	}
	return r.loadedTLSKeys
}

// reloadIfChanged reloads the files if they have changed, and reports whether it loaded new content.
// The caller holds mu.
func (r *CertReloader) reloadIfChanged() bool {
	if r.selfIssuance != nil {
		return r.reissueIfNeeded(time.Now())
	}

	stats := statFiles(r.files)
	if stats.unchangedSince(r.lastFileStats) {
		return false
	}

	r.lastFileStats = stats
	fresh, err := r.files.Read()
	if err != nil {
		r.log.Error("certificate not reloaded: the files do not match", "error", err)
		return false
	}
	r.loadedTLSKeys = fresh
	r.log.Info("certificate changed", "file", r.files.Cert, "name", fresh.Cert.Leaf.Subject.CommonName, "expires", fresh.Cert.Leaf.NotAfter)
	return true
}

func statFiles(f Files) (s fileStats) {
	for i, path := range []string{f.Cert, f.Key, f.CA} {
		if info, err := os.Stat(path); err == nil {
			s[i] = info
		}
	}
	return s
}
