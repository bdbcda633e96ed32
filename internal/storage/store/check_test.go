package store_test

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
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
	time.Sleep(20 * time.Millisecond)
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
			time.Sleep(23 * time.Hour)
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

func TestTransientErrorsAreNotUnfit(t *testing.T) {
	runs := map[bool]int{}
	for seed := range uint64(50) {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			s := storetest.NewFaults(store.NewMemory(), seed, storetest.Odds{Fail: 0.001, Lose: 0.001, Delay: time.Second})
			err := store.Check(ctx, s)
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
