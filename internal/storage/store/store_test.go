package store_test

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

func TestMemory_PassesConformanceSuite(t *testing.T) {
	storetest.RunSuite(t, store.NewMemory(), 10_000)
}

// Memory passes the suite with all, some or none of its objects in memory.
func TestMemory_PassesConformanceSuiteWhenSpilling(t *testing.T) {
	for _, memory := range []int64{0, 100, 1 << 20} {
		folder, err := store.OpenFolderWithoutSync(filepath.Join(t.TempDir(), "store"))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { folder.Close() })
		storetest.RunSuite(t, store.NewMemoryWithSpill(memory, folder), 100_000)
	}
}

// A failed Create and a Delete free the memory or the file of their content.
func TestMemory_FreesMemoryAndSpillFiles(t *testing.T) {
	where := t.TempDir()
	folder, err := store.OpenFolderWithoutSync(where)
	if err != nil {
		t.Fatal(err)
	}
	s := store.NewMemoryWithSpill(10, folder)
	defer s.Close()
	check := func(what string, err, want error, spilled int) {
		t.Helper()
		entries, _ := os.ReadDir(where) // includes the folder for temporary files, which is subtracted below
		if !errors.Is(err, want) || len(entries)-1 != spilled {
			t.Errorf("%s: got %v and %d files, want %v and %d", what, err, len(entries)-1, want, spilled)
		}
	}
	create := func(name string, size int) error {
		return s.Create(t.Context(), name, strings.NewReader(strings.Repeat("x", size)))
	}
	check("create in memory", create("a", 5), nil, 0)
	check("repeat in memory", create("a", 5), store.ErrExists, 0)
	check("create a file", create("b", 6), nil, 1)
	check("repeat in a file", create("b", 6), store.ErrExists, 1)
	check("delete", store.DeleteAll(t.Context(), s, ""), nil, 0)
	check("use the whole budget", create("c", 10), nil, 0)
	check("exceed it", create("d", 1), nil, 1)
}

func TestFolder_PassesConformanceSuite(t *testing.T) {
	for name, open := range map[string]func(string) (*store.Folder, error){"synced": store.OpenFolder, "scratch": store.OpenFolderWithoutSync} {
		t.Run(name, func(t *testing.T) {
			s, err := open(filepath.Join(t.TempDir(), "store"))
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { s.Close() })
			storetest.RunSuite(t, s, 1_000_000)
		})
	}
}

// Opening a folder removes old temporary files and keeps recent ones. List ignores both.
func TestFolder_OpenRemovesOldTempFiles(t *testing.T) {
	where := t.TempDir()
	s, err := store.OpenFolder(where)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	old, young := filepath.Join(where, ".aside", "old"), filepath.Join(where, ".aside", "young")
	for _, path := range []string{old, young} {
		if err := os.WriteFile(path, []byte("half"), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	hour := time.Now().Add(-time.Hour)
	if err := os.Chtimes(old, hour, hour); err != nil {
		t.Fatal(err)
	}
	again, err := store.OpenFolder(where)
	if err != nil {
		t.Fatal(err)
	}
	defer again.Close()
	left, _ := os.ReadDir(filepath.Dir(old))
	if len(left) != 1 || left[0].Name() != "young" {
		t.Errorf("got the files %v, want only young", left)
	}
	for o := range again.List(t.Context(), "", "") {
		t.Errorf("List returns the temporary file %s", o.Name)
	}
}

// Delete removes empty folders without breaking concurrent creates.
func TestFolder_DeleteRemovesEmptyFolders(t *testing.T) {
	where := t.TempDir()
	s, err := store.OpenFolderWithoutSync(where)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	var group sync.WaitGroup
	for i := range 4 {
		group.Go(func() {
			for range 500 {
				name := fmt.Sprint("jobs/7/out/", i)
				if err := errors.Join(s.Create(t.Context(), name, strings.NewReader("x")), s.Delete(t.Context(), name)); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	group.Wait()
	if left, _ := os.ReadDir(where); len(left) != 1 {
		t.Errorf("got the entries %v, want only the folder for temporary files", left)
	}
}

// A symbolic link can't lead out of the folder.
func TestFolder_SymlinksCannotEscape(t *testing.T) {
	where, outside := t.TempDir(), t.TempDir()
	s, err := store.OpenFolder(where)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if err := os.Symlink(outside, filepath.Join(where, "out")); err != nil {
		t.Skip(err)
	}
	if err := s.Create(t.Context(), "out/x", strings.NewReader("x")); err == nil {
		t.Error("Create followed a link out of the store")
	}
}
