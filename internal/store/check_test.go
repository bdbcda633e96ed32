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

	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/storetest"
)

// unfitStore is a store that violates one guarantee.
type unfitStore struct {
	*store.Memory
	overwrites   bool // Create replaces an existing object
	checksFirst  bool // Create checks for the name, and writes later
	losesObjects bool // Create loses the object
}

func (s unfitStore) Create(ctx context.Context, name string, content io.Reader) error {
	_, err := s.Memory.Read(ctx, name, 0, 0)
	free := errors.Is(err, store.ErrMissing)
	<-time.After(20 * time.Millisecond)
	if s.overwrites || s.checksFirst && free {
		s.Memory.Delete(ctx, name) //nolint:errcheck // it can't fail
	}
	if err := s.Memory.Create(ctx, name, content); err != nil || !s.losesObjects {
		return err
	}
	return s.Memory.Delete(ctx, name)
}

func TestCheckFindsUnfitStores(t *testing.T) {
	for _, s := range []unfitStore{{overwrites: true}, {checksFirst: true}, {losesObjects: true}} {
		synctest.Test(t, func(t *testing.T) {
			s.Memory = store.NewMemory()
			if err := store.Check(t.Context(), s); !errors.Is(err, store.ErrUnfit) {
				t.Errorf("%+v: got %v, want ErrUnfit", s, err)
			}
		})
	}
}

// An interrupted Check leaves its objects behind.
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
			t.Errorf("got %v, want check/young/one and log/1", left)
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

// localCreate makes Create atomic only within one process, as gocloud's folder store does.
type localCreate struct {
	store.Store
	created map[string]bool
	mu      sync.Mutex
}

func (s *localCreate) Create(ctx context.Context, name string, content io.Reader) error {
	if !strings.Contains(name, "/object/") {
		return s.Store.Create(ctx, name, content)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.created[name] {
		return store.ErrExists
	}
	s.created[name] = true
	return nil
}

func TestRaceFindsNonAtomicCreate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := store.NewMemory()
		a, b := &localCreate{Store: m, created: map[string]bool{}}, &localCreate{Store: m, created: map[string]bool{}}
		if err := store.Check(t.Context(), a); err != nil {
			t.Errorf("Check found a fault that needs two processes: %v", err)
		}
		if err := race(t.Context(), a, b); !errors.Is(err, store.ErrUnfit) {
			t.Errorf("got %v, want ErrUnfit", err)
		}
	})
}

func TestRaceTimesOutWithoutAPeer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := store.Race(ctx, store.NewMemory(), "ab")
		if !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, store.ErrUnfit) {
			t.Errorf("got %v, want a timeout that is not ErrUnfit", err)
		}
	})
}

func TestTransientErrorsAreNotUnfit(t *testing.T) {
	runs := map[bool]int{}
	for seed := range uint64(50) {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			s := storetest.NewFaults(store.NewMemory(), seed, storetest.Odds{Fail: 0.001, Lose: 0.001, Delay: time.Second})
			err := errors.Join(store.Check(ctx, s), race(ctx, s, s))
			if errors.Is(err, store.ErrUnfit) {
				t.Errorf("seed %d: %v", seed, err)
			}
			runs[err == nil]++
		})
	}
	if runs[true] == 0 || runs[false] == 0 {
		t.Errorf("got the runs %v by success, want both successes and failures", runs)
	}
}
