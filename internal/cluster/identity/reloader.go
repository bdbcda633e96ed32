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

// Reloader holds a process's certificate and CAs. Before each handshake it reloads the files if
// they have changed. Open connections are not affected. If the new files are invalid, the
// reloader logs the error and keeps the old certificate.
type Reloader struct {
	files Files

	mu     sync.Mutex
	log    *slog.Logger
	stamps stamps // the files' state at the last read, even if their content was invalid
	loaded *mtls.Keys
	timer  *time.Timer // for checkExpiry; nil before LogTo

	rejections connlimit.LogLimit
	bans       Bans
}

// stamps holds the file info of the certificate, key and CA files, for detecting changes. An entry is nil if the
// file is missing.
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
func Open(f Files) (*Reloader, error) {
	if err := f.Check(); err != nil {
		return nil, err
	}
	r := &Reloader{files: f, log: slog.Default(), stamps: stampsOf(f)}
	var err error
	r.loaded, err = f.Read()
	if err != nil {
		return nil, err
	}
	return r, nil
}

// LogTo sets the logger for reloads and rejected connections. Until it is called, slog's default logger is used.
// LogTo also starts the hourly check that warns about the certificate's expiry.
func (r *Reloader) LogTo(log *slog.Logger) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.log = log
	r.warnExpiry(time.Now())
}

func (r *Reloader) logger() *slog.Logger {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.log
}

// Bans returns the bans that the reloader enforces.
func (r *Reloader) Bans() *Bans { return &r.bans }

// Name returns the common name of the reloader's certificate.
func (r *Reloader) Name() string { return mtls.PeerOf(r.current().Cert.Leaf).Name }

// Require checks that the reloader's own certificate has a role.
func (r *Reloader) Require(role Role) error {
	if own := mtls.PeerOf(r.current().Cert.Leaf); !own.Has(role) {
		return fmt.Errorf("the certificate %s of %s has %s, but needs the role %s: create one with millrace admin certs",
			r.files.Cert, own.Name, own.DescribeRoles(), role)
	}
	return nil
}

// current reloads the files if necessary, and returns their latest valid content.
func (r *Reloader) current() *mtls.Keys {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.refresh() && r.timer != nil {
		r.warnExpiry(time.Now())
	}
	return r.loaded
}

// refresh reloads the files if they have changed, and reports whether it loaded new content.
// The caller holds mu.
func (r *Reloader) refresh() bool {
	stamps := stampsOf(r.files)
	if stamps.same(r.stamps) {
		return false
	}
	r.stamps = stamps
	fresh, err := r.files.Read()
	if err != nil {
		r.log.Error("certificate not reloaded: the files do not match", "error", err)
		return false
	}
	r.loaded = fresh
	r.log.Info("certificate changed", "file", r.files.Cert, "name", fresh.Cert.Leaf.Subject.CommonName, "expires", fresh.Cert.Leaf.NotAfter)
	return true
}

func stampsOf(f Files) (s stamps) {
	for i, path := range []string{f.Cert, f.Key, f.CA} {
		if info, err := os.Stat(path); err == nil {
			s[i] = info
		}
	}
	return s
}
