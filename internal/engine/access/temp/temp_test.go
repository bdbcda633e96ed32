package temp

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/tests/otheruser"
)

func mustOpen(t *testing.T, parent string) *Folder {
	t.Helper()
	f, err := Open(parent)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { f.Close() })
	return f
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// A cleanup tool removes the folder. The worker recreates it, and other workers' cleaners leave the new folder
// alone.
func TestFolder_IsRecreatedAfterRemoval(t *testing.T) {
	f := mustOpen(t, t.TempDir())
	made := f.CreationCount()
	if removed, err := f.recreateIfMissing(made); removed || err != nil {
		t.Fatalf("recreate = %v, %v; nothing was amiss", removed, err)
	}
	if err := os.RemoveAll(filepath.Dir(f.Path())); err != nil {
		t.Fatal(err)
	}
	for range 2 { // two attempts have failed because of the removal
		if said, err := f.RecoverFromError(t.Context(), errors.New("no file"), made); !strings.Contains(said, "removed") || err != nil {
			t.Fatalf("it says %q, %v", said, err)
		}
	}
	<-mustOpen(t, filepath.Dir(f.Path())).cleaner.done
	if !exists(f.Path()) {
		t.Error("another worker has cleaned it up")
	}
}

// The next worker removes a dead worker's folder, but not a folder that is in use.
func TestCleaner_RemovesOnlyOrphanedFolders(t *testing.T) {
	parent := filepath.Join(t.TempDir(), "[odd]*")
	alive := mustOpen(t, parent)
	<-alive.cleaner.done // otherwise this cleaner would also work on the crashed folder
	crashed, foreign := filepath.Join(parent, folderNamePrefix+"crashed"), filepath.Join(parent, folderNamePrefix+"of-cotton")
	if err := errors.Join(os.Mkdir(crashed, 0o700), os.Mkdir(foreign, 0o700),
		os.WriteFile(filepath.Join(crashed, lockFileName), nil, 0o600), os.WriteFile(filepath.Join(crashed, "run"), []byte("x"), 0o600)); err != nil {
		t.Fatal(err)
	}
	<-mustOpen(t, parent).cleaner.done
	for path, want := range map[string]bool{crashed: false, alive.Path(): true, foreign: true} {
		if exists(path) != want {
			t.Errorf("%s is there: %v, want %v", path, !want, want)
		}
	}
}

// A batch is not blamed for a disk that is full of a dead worker's files. The attempt waits until these files are
// removed.
func TestFullDisk_RecoveryWaitsForCleaner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := mustOpen(t, t.TempDir())
		excuse := func(ctx context.Context, err error) string {
			said, fault := f.RecoverFromError(ctx, err, f.CreationCount())
			if fault != nil {
				t.Error(fault)
			}
			return said
		}
		<-f.cleaner.done
		if said := excuse(t.Context(), syscall.ENOSPC); said != "" {
			t.Errorf("nothing was left, and it says %q", said)
		}
		clean := func(removes bool) func() {
			f.cleaner = &orphanCleaner{quit: make(chan struct{}), done: make(chan struct{}), foundOrphan: removes}
			return sync.OnceFunc(func() { close(f.cleaner.done) })
		}
		time.AfterFunc(time.Second, clean(false)) // ends the cleaning while RecoverFromError waits
		if said := excuse(t.Context(), syscall.ENOSPC); said != "" {
			t.Errorf("the cleaning found nothing, and it says %q", said)
		}
		cleaned := clean(true)
		defer cleaned()
		ended, end := context.WithCancel(t.Context())
		end()
		if said := excuse(ended, syscall.ENOSPC); said == "" {
			t.Error("an attempt that was ended waits")
		}
		if said := excuse(t.Context(), syscall.EIO); said != "" {
			t.Errorf("a broken disk: %q", said)
		}
		time.AfterFunc(time.Second, cleaned) // ends the cleaning while RecoverFromError waits
		began := time.Now()
		if said := excuse(t.Context(), syscall.EDQUOT); !strings.Contains(said, "dead workers") || time.Since(began) != time.Second {
			t.Errorf("it says %q after %v", said, time.Since(began))
		}
	})
}

// Several workers start at the same time, with the same parent folder.
func TestCleaner_SparesConcurrentlyCreatedFolders(t *testing.T) {
	parent := t.TempDir()
	var all sync.WaitGroup
	for range 8 {
		all.Go(func() {
			for range 10 {
				f, err := Open(parent)
				if err != nil {
					t.Error(err)
					return
				}
				<-f.cleaner.done
				if !exists(filepath.Join(f.Path(), lockFileName)) {
					t.Error("the folder was taken for one that was left")
				}
				f.Close()
			}
		})
	}
	all.Wait()
}

// WithFolder removes its own folder and the folders of crashed processes. It doesn't follow symbolic links.
func TestWithFolder_RemovesOwnAndOrphanedFolders(t *testing.T) {
	parent, elsewhere := t.TempDir(), t.TempDir()
	t.Setenv("TMPDIR", parent)
	crashed, link := filepath.Join(parent, folderNamePrefix+"crashed"), filepath.Join(parent, folderNamePrefix+"link")
	if err := errors.Join(os.Mkdir(crashed, 0o700), os.WriteFile(filepath.Join(crashed, lockFileName), nil, 0o600),
		os.Symlink(elsewhere, link), os.WriteFile(filepath.Join(elsewhere, lockFileName), nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	failure := errors.New("the job failed")
	err := WithFolder(func(folder string) error {
		if err := os.WriteFile(filepath.Join(folder, "run"), nil, 0o600); err != nil {
			t.Error(err)
		}
		return failure
	})
	if err != failure {
		t.Errorf("With = %v", err)
	}
	if left, _ := os.ReadDir(parent); len(left) != 1 || !exists(filepath.Join(link, lockFileName)) {
		t.Errorf("left: %v, want only the link and what it points to", left)
	}
}

func TestRemoveActiveFolders(t *testing.T) {
	t.Setenv("TMPDIR", t.TempDir())
	err := WithFolder(func(folder string) error {
		RemoveActiveFolders()
		_, err := os.Stat(folder)
		return err
	})
	if !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the abandoned folder: %v", err)
	}
}

// The cleaner doesn't follow a symbolic link that replaces a folder after the folder was listed.
func TestCleaner_DoesNotFollowSymlinks(t *testing.T) {
	cluster, link := t.TempDir(), filepath.Join(t.TempDir(), folderNamePrefix+"1")
	keys := filepath.Join(cluster, "keys")
	if err := errors.Join(os.Symlink(cluster, link), os.Mkdir(keys, 0o700), os.WriteFile(filepath.Join(cluster, lockFileName), nil, 0o600)); err != nil {
		t.Fatal(err)
	}
	if new(orphanCleaner).removeIfOrphaned(link); !exists(keys) {
		t.Error("the link's target was emptied")
	}
}

func TestFolder_OfAnotherUserIsNotUsedOrRemoved(t *testing.T) {
	parent := t.TempDir()
	f, err := Open(parent)
	if err != nil {
		t.Fatal(err)
	}
	f.ownerCheckedAt.Store(new(time.Now().Add(-ownerCheckInterval)))
	otheruser.Chown(t, f.Path())
	if f.CheckOwnerCached() == nil {
		t.Error("the folder passes the check")
	}
	f.Close()
	if RemoveOrphanedFolders(parent); !exists(filepath.Join(f.Path(), lockFileName)) {
		t.Error("the folder was removed")
	}
}
