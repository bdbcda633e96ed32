package remote_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"syscall"
	"testing"
	"testing/iotest"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// failingMidway is a store whose Create consumes some content, and then fails.
type failingMidway struct {
	store.Store
	after int64
	err   error
}

func (s failingMidway) Create(_ context.Context, _ string, content io.Reader) error {
	_, _ = io.CopyN(io.Discard, content, s.after)
	return s.err
}

func TestFallback_CompletesFailedCalls(t *testing.T) {
	shared, want := store.NewMemory(), text(600_000)
	relay := client(t, shared)
	directs := []store.Store{
		failingMidway{shared, 300_000, syscall.EIO},
		failingMidway{shared, 700_000, syscall.EIO},
		storetest.NewFaultyStore(shared, 0, storetest.FaultRates{LostResponse: 1}),
	}
	for seed := range uint64(8) {
		directs = append(directs, storetest.NewFaultyStore(shared, seed, storetest.FaultRates{FailedCall: 1}))
	}
	for i, direct := range directs {
		faults := 0
		f := &remote.FallbackStore{Direct: direct, ViaCoordinator: relay, OnDirectFailure: func(error) { faults++ }}
		name := fmt.Sprint("bookmarks/b/", i)
		must.OK(t, f.Create(t.Context(), name, strings.NewReader(want)))
		if read(t, f, name, 0, -1) != want || read(t, f, name, 5, 100) != want[5:105] {
			t.Errorf("store %d: the object differs from its content", i)
		}
		listed := 0
		for _, err := range f.List(t.Context(), "bookmarks/b/", "") {
			must.OK(t, err)
			listed++
		}
		if listed != i+1 || faults == 0 {
			t.Errorf("store %d: listed %d objects, and reported %d faults", i, listed, faults)
		}
		must.OK(t, f.Delete(t.Context(), "jobs/1/unused"))
	}
}

func TestFallback_ReturnsOtherErrors(t *testing.T) {
	shared := store.NewMemory()
	f := &remote.FallbackStore{Direct: shared, ViaCoordinator: client(t, shared), OnDirectFailure: func(err error) { t.Errorf("%v counts as a fault", err) }}
	if _, err := f.Read(t.Context(), "jobs/1/o", 0, -1); !errors.Is(err, store.ErrMissing) {
		t.Errorf("a missing object: got %v", err)
	}
	if err := f.Create(t.Context(), "jobs/1/o", iotest.ErrReader(syscall.EIO)); !errors.Is(err, syscall.EIO) {
		t.Errorf("unreadable content: got %v", err)
	}
	for _, want := range []error{store.ErrExists, store.FullError{Reason: "full"}} {
		f.Direct = failingMidway{err: want}
		if err := f.Create(t.Context(), "jobs/1/o", strings.NewReader("x")); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestFallback_LosesOutputWithoutCopy(t *testing.T) {
	for folder, ctx := range map[string]context.Context{t.TempDir(): remote.WithoutSpool(t.Context()), "/missing/folder": t.Context()} {
		f := &remote.FallbackStore{Direct: store.NewMemory(), ViaCoordinator: remote.NewClient(folder, nil), OnDirectFailure: func(error) {}}
		must.OK(t, f.Create(ctx, "jobs/1/o", strings.NewReader("abc")))
		f.Direct = failingMidway{after: 1, err: syscall.EIO}
		if err := f.Create(ctx, "jobs/1/o", strings.NewReader("abc")); !errors.Is(err, remote.ErrOutputLost) {
			t.Errorf("with the folder %s: got %v, want ErrOutputLost", folder, err)
		}
	}
}
