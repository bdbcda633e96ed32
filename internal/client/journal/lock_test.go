package journal

import (
	"context"
	"errors"
	"iter"
	"math"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/storage/store"
)

func TestLock_ExcludesSecondOwner(t *testing.T) {
	for _, at := range []string{t.TempDir(), "s3://state"} {
		s := store.NewMemory()
		for range 2 {
			unlock, err := AcquireLock(t.Context(), s, at, "")
			if err != nil {
				t.Fatal(err)
			}
			if _, err := AcquireLock(t.Context(), s, at, ""); !errors.Is(err, ErrLocked) {
				t.Errorf("a second lock on %s: %v", at, err)
			}
			before := isLocked(t.Context(), s, at, "")
			if unlock(); !before || isLocked(t.Context(), s, at, "") {
				t.Errorf("isLocked is wrong about %s", at)
			}
		}
	}
}

const otherLease = leaseSuffix + "other"

// agedLeaseStore is a store in which otherLease is older than the other objects.
type agedLeaseStore struct {
	store.Store
	leaseAge time.Duration
}

func (a agedLeaseStore) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		a.Store.List(ctx, prefix, after)(func(o store.Object, err error) bool {
			if o.ModifiedAt = time.Unix(0, 0); o.Name == otherLease {
				o.ModifiedAt = o.ModifiedAt.Add(-a.leaseAge)
			}
			return yield(o, err)
		})
	}
}

func TestLock_TakesOverDeadOrExpiredLease(t *testing.T) {
	dead, distant := currentLockOwner(), lockOwner{Host: "elsewhere", Process: math.MaxInt32}
	dead.Process = math.MaxInt32
	for _, c := range []struct {
		lockOwner lockOwner
		age       time.Duration
		want      error
	}{{dead, 0, nil}, {distant, leaseDuration / 2, ErrLocked}, {distant, leaseDuration, nil}} {
		s := agedLeaseStore{store.NewMemory(), c.age}
		if err := c.lockOwner.writeLease(t.Context(), s, otherLease); err != nil {
			t.Fatal(err)
		}
		if unlock, err := acquireLease(t.Context(), s, leaseSuffix); !errors.Is(err, c.want) {
			t.Errorf("%+v: %v", c, err)
		} else if err == nil {
			unlock()
		}
	}
}
