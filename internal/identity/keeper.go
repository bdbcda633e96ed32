package identity

import (
	"fmt"
	"log/slog"
	"os"
	"sync"
	"time"

	"github.com/millrace/millrace/internal/connlimit"
	"github.com/millrace/millrace/internal/mtls"
)

// Keeper holds a process's certificate and CAs. Before each handshake it reloads the files if
// they have changed. Open connections are not affected. If the new files are invalid, the
// keeper logs the error and keeps the old certificate.
type Keeper struct {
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
func Open(f Files) (*Keeper, error) {
	if err := f.Check(); err != nil {
		return nil, err
	}
	k := &Keeper{files: f, log: slog.Default(), stamps: stampsOf(f)}
	var err error
	if k.loaded, err = f.Read(); err != nil {
		return nil, err
	}
	return k, nil
}

// LogTo sets the logger for reloads and rejected connections. Until it is called, slog's default logger is used.
// LogTo also starts the hourly check that warns about the certificate's expiry.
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
func (k *Keeper) Name() string { return mtls.PeerOf(k.current().Cert.Leaf).Name }

// Require checks that the keeper's own certificate has a role.
func (k *Keeper) Require(role Role) error {
	if own := mtls.PeerOf(k.current().Cert.Leaf); !own.Has(role) {
		return fmt.Errorf("the certificate %s of %s has %s, but needs the role %s: create one with millrace admin certs",
			k.files.Cert, own.Name, own.DescribeRoles(), role)
	}
	return nil
}

// current reloads the files if necessary, and returns their latest valid content.
func (k *Keeper) current() *mtls.Keys {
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
	stamps := stampsOf(k.files)
	if stamps.same(k.stamps) {
		return false
	}
	k.stamps = stamps
	fresh, err := k.files.Read()
	if err != nil {
		k.log.Error("certificate not reloaded: the files do not match", "error", err)
		return false
	}
	k.loaded = fresh
	k.log.Info("certificate changed", "file", k.files.Cert, "name", fresh.Cert.Leaf.Subject.CommonName, "expires", fresh.Cert.Leaf.NotAfter)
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
