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

// unsuitableStore is a store that violates one guarantee.
type unsuitableStore struct {
	*store.Memory
	overwrites   bool // Create replaces an existing object
	checksFirst  bool // Create checks for the name, and writes later
	losesObjects bool // Create loses the object
}

func (s unsuitableStore) Create(ctx context.Context, name string, content io.Reader) error {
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

func TestCheckGuarantees_DetectsUnsuitableStores(t *testing.T) {
	for _, s := range []unsuitableStore{{overwrites: true}, {checksFirst: true}, {losesObjects: true}} {
		synctest.Test(t, func(t *testing.T) {
			s.Memory = store.NewMemory()
			if err := store.CheckGuarantees(t.Context(), s); !errors.Is(err, store.ErrUnsuitable) {
				t.Errorf("%+v: got %v, want ErrUnsuitable", s, err)
			}
		})
	}
}

// An interrupted CheckGuarantees leaves its objects behind.
func TestCheckGuarantees_DeletesStaleObjects(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := store.NewMemory()
		for _, name := range []string{"check/old/one", "log/1", "check/young/one"} {
			if err := m.Create(t.Context(), name, strings.NewReader("")); err != nil {
				t.Fatal(err)
			}
			time.Sleep(23 * time.Hour)
		}
		if err := store.CheckGuarantees(t.Context(), m); err != nil {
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

func TestCheckGuarantees_TransientErrorIsNotViolation(t *testing.T) {
	runs := map[bool]int{}
	for seed := range uint64(50) {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			s := storetest.NewFaultyStore(store.NewMemory(), seed, storetest.FaultRates{FailedCall: 0.001, LostResponse: 0.001, MaxDelay: time.Second})
			err := store.CheckGuarantees(ctx, s)
			if errors.Is(err, store.ErrUnsuitable) {
				t.Errorf("seed %d: %v", seed, err)
			}
			runs[err == nil]++
		})
	}
	if runs[true] == 0 || runs[false] == 0 {
		t.Errorf("got the runs %v by success, want both successes and failures", runs)
	}
}
