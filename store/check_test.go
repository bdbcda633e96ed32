package store_test

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/store"
	"github.com/millrace/millrace/store/storetest"
)

// liar is a store that violates one guarantee.
type liar struct {
	*store.Memory
	overwrites  bool // Create replaces an existing object
	checksFirst bool // Create checks for the name, and writes later
	forgets     bool // Create loses the object
}

func (l liar) Create(ctx context.Context, name string, content io.Reader) error {
	_, err := l.Memory.Read(ctx, name, 0, 0)
	free := errors.Is(err, store.ErrMissing)
	<-time.After(20 * time.Millisecond)
	if l.overwrites || l.checksFirst && free {
		l.Memory.Delete(ctx, name) //nolint:errcheck // it can't fail
	}
	if err := l.Memory.Create(ctx, name, content); err != nil || !l.forgets {
		return err
	}
	return l.Memory.Delete(ctx, name)
}

func TestCheckFindsLiars(t *testing.T) {
	for _, l := range []liar{{overwrites: true}, {checksFirst: true}, {forgets: true}} {
		synctest.Test(t, func(t *testing.T) {
			l.Memory = store.NewMemory()
			if err := store.Check(t.Context(), l); !errors.Is(err, store.ErrUnfit) {
				t.Errorf("%+v: %v", l, err)
			}
		})
	}
}

// Check deletes the old objects of interrupted checks.
func TestCheckDeletesStaleObjects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := store.NewMemory()
		for _, name := range []string{"check/old/one", "log/1", "check/young/one"} {
			if err := m.Create(t.Context(), name, strings.NewReader("")); err != nil {
				t.Fatal(err)
			}
			<-time.After(23 * time.Hour)
		}
		if err := store.Check(t.Context(), m); err != nil {
			t.Fatal(err)
		}
		var left []string
		for o := range m.List(t.Context(), "", "") {
			left = append(left, o.Name)
		}
		if !slices.Equal(left, []string{"check/young/one", "log/1"}) {
			t.Errorf("%v are left", left)
		}
	})
}

func race(ctx context.Context, a, b store.Store) error {
	errs := make([]error, 2)
	var group sync.WaitGroup
	for i, s := range []store.Store{a, b} {
		group.Go(func() { errs[i] = store.Race(ctx, s, "ab") })
	}
	group.Wait()
	return errors.Join(errs...)
}

// split makes Create atomic only within one process, as gocloud's folder store does.
type split struct {
	store.Store
	mine map[string]bool
	mu   sync.Mutex
}

func (s *split) Create(ctx context.Context, name string, content io.Reader) error {
	if !strings.Contains(name, "/object/") {
		return s.Store.Create(ctx, name, content)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.mine[name] {
		return store.ErrExists
	}
	s.mine[name] = true
	return nil
}

func TestRaceFindsLiars(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := store.NewMemory()
		a, b := &split{Store: m, mine: map[string]bool{}}, &split{Store: m, mine: map[string]bool{}}
		if err := store.Check(t.Context(), a); err != nil {
			t.Errorf("one process sees what only two can: %v", err)
		}
		if err := race(t.Context(), a, b); !errors.Is(err, store.ErrUnfit) {
			t.Errorf("%v", err)
		}
	})
}

func TestRaceAlone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := store.Race(ctx, store.NewMemory(), "ab")
		if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, store.ErrUnfit) {
			t.Error(err)
		}
	})
}

// Transient errors never make a store unfit.
func TestTransientErrorsAreNotUnfit(t *testing.T) {
	ended := map[bool]int{}
	for seed := range uint64(50) {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			s := storetest.NewFaults(store.NewMemory(), seed, storetest.Odds{Fail: 0.001, Lose: 0.001, Delay: time.Second})
			err := errors.Join(store.Check(ctx, s), race(ctx, s, s))
			if errors.Is(err, store.ErrUnfit) {
				t.Errorf("seed %d: %v", seed, err)
			}
			ended[err == nil]++
		})
	}
	if ended[true] == 0 || ended[false] == 0 {
		t.Errorf("with and without faults: %v", ended)
	}
}
