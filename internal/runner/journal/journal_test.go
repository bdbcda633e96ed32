package journal

import (
	"errors"
	"fmt"
	"os"
	"testing"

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
