package journal

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/store"
)

// ErrLocked means that another run holds the store's lock.
var ErrLocked = errors.New("another run is using this --store")

const (
	leasePrefix = Prefix + "lease-"
	// leaseTime is how long a store in a bucket stays locked after a run on another machine has died.
	leaseTime = time.Minute
)

// Lock reserves the store at a location for this process, until it calls unlock or dies.
func Lock(ctx context.Context, s store.Store, at string) (unlock func(), err error) {
	if location.IsURL(at) {
		return lease(ctx, s)
	}
	folder, err := os.Open(at)
	if err != nil {
		return nil, err
	}
	if err = syscall.Flock(int(folder.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err == nil {
		return func() {
			_ = syscall.Flock(int(folder.Fd()), syscall.LOCK_UN) // a child that is just starting has the file open too
			folder.Close()
		}, nil
	}
	if folder.Close(); errors.Is(err, syscall.EWOULDBLOCK) {
		return nil, fmt.Errorf("%w: let it finish", ErrLocked)
	}
	return lease(ctx, s) // the file system has no locks
}

// holder is the content of a lease.
type holder struct {
	Host string
	// Namespace tells containers apart, whose process IDs mean nothing to each other.
	Namespace string
	Process   int
}

func thisProcess() holder {
	h := holder{Process: os.Getpid()}
	h.Host, _ = os.Hostname()
	h.Namespace, _ = os.Readlink("/proc/self/ns/pid") // only Linux has it
	return h
}

// hasDied reports whether the holder is known to have ended.
func (h holder) hasDied() bool {
	self := thisProcess()
	return h.Host == self.Host && h.Namespace == self.Namespace && errors.Is(syscall.Kill(h.Process, 0), syscall.ESRCH)
}

// lease locks a store with an object, and keeps replacing that by a newer one. Each run creates its object
// before it looks for others, so at least one of two runs sees the other.
func lease(ctx context.Context, s store.Store) (unlock func(), err error) {
	own := leasePrefix + rand.Text()
	if err := Put(ctx, s, own, thisProcess()); err != nil {
		return nil, err
	}
	lasting := context.WithoutCancel(ctx)
	if err := checkLeases(ctx, s, own); err != nil {
		return nil, errors.Join(err, s.Delete(lasting, own))
	}
	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		for ticks := time.Tick(leaseTime / 4); ; {
			select {
			case <-stop:
				_ = s.Delete(lasting, own) // otherwise it expires
				return
			case <-ticks:
			}
			if next := leasePrefix + rand.Text(); Put(lasting, s, next, thisProcess()) == nil {
				_ = s.Delete(lasting, own)
				own = next
			}
		}
	}()
	return func() { close(stop); <-stopped }, nil
}

// checkLeases fails if another run has a valid lease, and deletes those of dead runs. It uses only the
// store's clock.
func checkLeases(ctx context.Context, s store.Store, own string) error {
	var now time.Time
	var others []store.Object
	for object, err := range s.List(ctx, leasePrefix, "") {
		switch {
		case err != nil:
			return err
		case object.Name == own:
			now = object.Changed
		default:
			others = append(others, object)
		}
	}
	for _, other := range others {
		if now.Sub(other.Changed) < leaseTime {
			var h holder
			switch err := Get(ctx, s, other.Name, &h); {
			case errors.Is(err, store.ErrMissing): // it was just renewed or released
				return checkLeases(ctx, s, own)
			case err != nil:
				return err
			case !h.hasDied():
				return fmt.Errorf("%w (process %d on %s): let it finish; if it has died, try again in a minute", ErrLocked, h.Process, h.Host)
			}
		}
		if err := s.Delete(ctx, other.Name); err != nil {
			return err
		}
	}
	return nil
}
