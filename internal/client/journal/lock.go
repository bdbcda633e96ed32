package journal

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/store"
	framing "github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file implements locks between processes, which are released even if their owner is killed. In a folder, a lock
// is a flock on an empty file. In a bucket, or on a file system without flock, it is a lease: an object that names its
// owner, and that the owner replaces four times per leaseDuration. Another process may delete a lease once it has
// expired, or at once if the owner ran on the same machine and has died.

// ErrLocked means that another process holds a lock.
var ErrLocked = errors.New("another run is using it")

const (
	// leaseDuration is how long a lock in a bucket stays valid without renewal, for example after a run on another
	// machine has died.
	leaseDuration = time.Minute
	// A file lock is tried maxLockAttempts times, because isLocked in another process may hold it for a moment.
	maxLockAttempts, lockRetryDelay = 20, 10 * time.Millisecond
	// LockSuffix is the suffix of a lock file's name. The file itself is empty.
	LockSuffix  = "lock"
	leaseSuffix = "lease-"
)

// AcquireLock takes a lock in the store s, whose path or URL is storeLocation. The lock is held until this process
// calls unlock or dies. The name of the lock file or lease begins with prefix.
func AcquireLock(ctx context.Context, s store.Store, storeLocation, prefix string) (unlock func(), err error) {
	if location.IsURL(storeLocation) {
		return acquireLease(ctx, s, prefix+leaseSuffix)
	}

	for range maxLockAttempts {
		switch unlock, err = lockFile(filepath.Join(storeLocation, prefix+LockSuffix)); {
		case errors.Is(err, errors.ErrUnsupported):
			return acquireLease(ctx, s, prefix+leaseSuffix)
		// ErrNotExist is retried too, because the store may have just removed the lock's folder for being empty.
		case !errors.Is(err, ErrLocked) && !errors.Is(err, fs.ErrNotExist):
			return unlock, err
		}
		<-time.After(lockRetryDelay)
	}
	return nil, fmt.Errorf("%w: let it finish", err)
}

// lockFile creates and locks a file. The returned function unlocks and removes the file.
func lockFile(path string) (unlock func(), err error) {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	file, err := os.OpenFile(path, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, err
	}

	unlock = func() {
		os.Remove(path)
		file.Close()
	}
	err = syscall.Flock(int(file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB)
	if err != nil && !errors.Is(err, syscall.EWOULDBLOCK) { // the file system has no locks
		unlock()
		return nil, errors.ErrUnsupported
	}

	opened, _ := file.Stat()
	// The lock counts only if path still names the locked file, which the previous owner may have removed.
	if named, _ := os.Stat(path); err != nil || !os.SameFile(opened, named) {
		file.Close()
		return nil, ErrLocked
	}
	return unlock, nil
}

// isLocked reports whether some process may hold the lock. It writes nothing, so it can't learn the store's time,
// and judges a lease's age by this machine's clock.
func isLocked(ctx context.Context, s store.Store, storeLocation, prefix string) bool {
	if file, err := os.Open(filepath.Join(storeLocation, prefix+LockSuffix)); err == nil {
		defer file.Close()
		return syscall.Flock(int(file.Fd()), syscall.LOCK_SH|syscall.LOCK_NB) != nil
	}

	for o, err := range s.List(ctx, prefix+leaseSuffix, "") {
		if err != nil || checkLeaseExpired(ctx, s, o, time.Now()) != nil {
			return true
		}
	}
	return false
}

// lockOwner identifies the process that holds a lock. It is stored in the lease object.
type lockOwner struct {
	Host string
	// Namespace is the PID namespace. Process IDs from different containers can't be compared.
	Namespace string
	Process   int
}

func currentLockOwner() lockOwner {
	owner := lockOwner{Process: os.Getpid()}
	owner.Host, _ = os.Hostname()
	owner.Namespace, _ = os.Readlink("/proc/self/ns/pid") // stays empty on systems other than Linux
	return owner
}

func (owner lockOwner) writeLease(ctx context.Context, s store.Store, name string) error {
	text, _ := json.Marshal(owner) // can't fail, because it has only strings and a number
	return s.Create(ctx, name, bytes.NewReader(framing.EncodeSingleFrame(text)))
}

// hasDied reports whether the owner is known to have ended.
func (owner lockOwner) hasDied() bool {
	self := currentLockOwner()
	return owner.Host == self.Host && owner.Namespace == self.Namespace && errors.Is(syscall.Kill(owner.Process, 0), syscall.ESRCH)
}

// acquireLease takes a lock by creating an object in the store, and renews the lock by replacing the object
// periodically. Each run creates its object before it looks for other runs' objects, so at least one of two runs sees
// the other.
func acquireLease(ctx context.Context, s store.Store, prefix string) (unlock func(), err error) {
	own := prefix + rand.Text()
	if err := currentLockOwner().writeLease(ctx, s, own); err != nil {
		return nil, err
	}

	detachedCtx := context.WithoutCancel(ctx)
	if err := checkOtherLeases(ctx, s, prefix, own); err != nil {
		return nil, errors.Join(err, s.Delete(detachedCtx, own))
	}

	// Renew the lease until it is released. The new object is created before the old one is deleted, so that the lock
	// is never free in between.
	stop := make(chan struct{})
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		for ticks := time.Tick(leaseDuration / 4); ; {
			select {
			case <-stop:
				_ = s.Delete(detachedCtx, own) // if this fails, the lease expires
				return
			case <-ticks:
			}
			if next := prefix + rand.Text(); currentLockOwner().writeLease(detachedCtx, s, next) == nil {
				_ = s.Delete(detachedCtx, own)
				own = next
			}
		}
	}()
	return func() { close(stop); <-stopped }, nil
}

// checkOtherLeases fails if another run has a valid lease, and deletes the leases of dead runs. It uses only the
// store's clock.
func checkOtherLeases(ctx context.Context, s store.Store, prefix, own string) error {
	var now time.Time // by the store's clock: the time at which our own lease was written
	var others []store.Object
	for object, err := range s.List(ctx, prefix, "") {
		switch {
		case err != nil:
			return err
		case object.Name == own:
			now = object.ModifiedAt
		default:
			others = append(others, object)
		}
	}

	for _, other := range others {
		// The other lease was just renewed under a new name, or released. List the leases again.
		if err := checkLeaseExpired(ctx, s, other, now); errors.Is(err, store.ErrMissing) {
			return checkOtherLeases(ctx, s, prefix, own)
		} else if err != nil {
			return err
		}
		if err := s.Delete(ctx, other.Name); err != nil {
			return err
		}
	}
	return nil
}

// checkLeaseExpired returns ErrLocked if another run's lease is still valid.
func checkLeaseExpired(ctx context.Context, s store.Store, lease store.Object, now time.Time) error {
	if now.Sub(lease.ModifiedAt) >= leaseDuration {
		return nil
	}

	var owner lockOwner
	text, err := framing.ReadSingleFrame(ctx, s, lease.Name, diskBlockBytes)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(text, &owner); err != nil {
		return err
	}
	if owner.hasDied() {
		return nil
	}
	return fmt.Errorf("%w (process %d on %s): let it finish; if it has died, try again in a minute", ErrLocked, owner.Process, owner.Host)
}
