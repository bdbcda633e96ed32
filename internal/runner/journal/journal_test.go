package journal

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"os"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/runner/history"
	"github.com/millrace/millrace/internal/store"
)

func read(t *testing.T, s store.Store) *Journal {
	t.Helper()
	j, err := Read(t.Context(), s)
	if err != nil {
		t.Fatal(err)
	}
	return j
}

// fill appends entries with new files, and returns all files.
func fill(t *testing.T, j *Journal, entries, filesEach int) (all []history.File) {
	t.Helper()
	for i := range entries {
		for k := range filesEach {
			all = append(all, history.File{Path: fmt.Sprintf("s3://logs/day=%d/%d.json.gz", i, k), Version: fmt.Sprint(i * k)})
		}
		if err := j.Append(t.Context(), history.Entry{Files: all[i*filesEach:]}); err != nil {
			t.Fatal(err)
		}
	}
	return all
}

func TestEntriesForALargeBucketAreCompacted(t *testing.T) {
	s, filesEach := store.NewMemory(), 3
	if os.Getenv("BUCKET_TESTS") == "full" {
		filesEach = 10_000
	}
	all := fill(t, read(t, s), 100, filesEach)
	if got, _ := read(t, s).Select(all, nil); len(got.Read)+len(got.Skipped) > 0 {
		t.Errorf("%d files are forgotten, and %d have another version", len(got.Read), len(got.Skipped))
	}
	objects := 0
	for range s.List(t.Context(), "", "") {
		objects++
	}
	if objects > maxEntries {
		t.Errorf("the store has %d objects", objects)
	}
}

func TestARunThatMissedAnEntryStoresNone(t *testing.T) {
	for _, missed := range []int{1, maxEntries + 1} {
		s := store.NewMemory()
		stale, files := read(t, s), []history.File{{Path: "/stale"}}
		fill(t, read(t, s), missed, 1)
		if !stale.IsOvertaken(t.Context()) || read(t, s).IsOvertaken(t.Context()) {
			t.Errorf("after %d entries, the wrong run is overtaken", missed)
		}
		if err := stale.Append(t.Context(), history.Entry{Files: files, Full: true}); !errors.Is(err, ErrOvertaken) {
			t.Errorf("after %d entries: %v", missed, err)
		}
		if got, _ := read(t, s).Select(files, nil); len(got.Read) != 1 {
			t.Errorf("after %d entries, the stale entry counts", missed)
		}
	}
}

func TestAMissingEntryIsAnError(t *testing.T) {
	s := store.NewMemory()
	fill(t, read(t, s), 3, 1)
	_ = s.Delete(t.Context(), entryName(1))
	if _, err := Read(t.Context(), s); !errors.Is(err, store.ErrMissing) {
		t.Error(err)
	}
}

func TestLock(t *testing.T) {
	for _, at := range []string{t.TempDir(), "s3://state"} {
		s := store.NewMemory()
		for range 2 {
			unlock, err := Lock(t.Context(), s, at)
			if err != nil {
				t.Fatal(err)
			}
			if _, err := Lock(t.Context(), s, at); !errors.Is(err, ErrLocked) {
				t.Errorf("a second lock on %s: %v", at, err)
			}
			unlock()
		}
	}
}

const otherLease = leasePrefix + "other"

// aged is a store in which otherLease is older than the other objects.
type aged struct {
	store.Store
	by time.Duration
}

func (a aged) List(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		a.Store.List(ctx, prefix, after)(func(o store.Object, err error) bool {
			if o.Changed = time.Unix(0, 0); o.Name == otherLease {
				o.Changed = o.Changed.Add(-a.by)
			}
			return yield(o, err)
		})
	}
}

func TestLeasesOfDeadRuns(t *testing.T) {
	dead, distant := thisProcess(), holder{Host: "elsewhere", Process: math.MaxInt32}
	dead.Process = math.MaxInt32
	for _, c := range []struct {
		holder holder
		age    time.Duration
		want   error
	}{{dead, 0, nil}, {distant, leaseTime / 2, ErrLocked}, {distant, leaseTime, nil}} {
		s := aged{store.NewMemory(), c.age}
		if err := Put(t.Context(), s, otherLease, c.holder); err != nil {
			t.Fatal(err)
		}
		if unlock, err := lease(t.Context(), s); !errors.Is(err, c.want) {
			t.Errorf("%+v: %v", c, err)
		} else if err == nil {
			unlock()
		}
	}
}
