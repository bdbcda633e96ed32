package sandboxdir

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/canary"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// Each method meets a trap, both as the last part of its name and as a parent. A method that blocks ends the test
// with a timeout.
func TestFolder_ResistsSymlinksAndPipes(t *testing.T) {
	keys := canary.New(t, t.TempDir())
	traps := map[string]func(path string) error{
		"a link to a folder":  func(path string) error { return os.Symlink(keys.Folder, path) },
		"a link with a slash": func(path string) error { return os.Symlink(keys.Folder+"/", path) },
		"a link to a file":    func(path string) error { return os.Symlink(keys.File, path) },
		"a relative link": func(path string) error {
			return os.Symlink(must.Get(filepath.Rel(filepath.Dir(path), keys.Folder)), path)
		},
		"a named pipe": func(path string) error { return syscall.Mkfifo(path, 0o600) },
	}
	methods := map[string]func(f *Folder, name string){
		"Open": func(f *Folder, name string) {
			if _, err := f.Open(name); err == nil {
				t.Errorf("%s was opened", name)
			}
		},
		"Create":    func(f *Folder, name string) { file, _ := f.Create(name, 0o600); file.Close() },
		"MkdirAll":  func(f *Folder, name string) { _ = f.MkdirAll(name + "/new") },
		"Move from": func(f *Folder, name string) { _ = f.Move(name, f, "moved") },
		"Move to":   func(f *Folder, name string) { _ = f.Move("own", f, name) },
		"Remove":    func(f *Folder, name string) { _ = f.Remove(name) },
		"unlock":    (*Folder).restorePermissions,
	}
	parent := t.TempDir()
	for trap, plant := range traps {
		for method, call := range methods {
			for _, name := range []string{"trap", "trap/" + canary.FileName} {
				f := must.Get(MakeTemp(parent, "out-"))
				if err := errors.Join(plant(f.Path("trap")), os.WriteFile(f.Path("own"), nil, 0o600)); err != nil {
					t.Fatal(err)
				}
				call(f, name)
				if err := f.Discard(); err != nil {
					t.Error(err)
				}
				keys.CheckUntouched(t, method+" "+name+" with "+trap)
			}
		}
	}
	if left := must.Get(os.ReadDir(parent)); len(left) > 0 {
		t.Errorf("left are %v", left)
	}
}

func TestFolder_WalkStopsAtMaxPathLength(t *testing.T) {
	f := must.Get(MakeTemp(t.TempDir(), "out-"))
	if err := f.MkdirAll(strings.Repeat(strings.Repeat("x", 99)+"/", 50)); err != nil {
		t.Fatal(err)
	}
	err := fs.WalkDir(f, ".", func(_ string, _ fs.DirEntry, err error) error { return err })
	if !errors.Is(err, syscall.ENAMETOOLONG) {
		t.Errorf("got %v", err)
	}
	if err := f.Discard(); err != nil {
		t.Error(err)
	}
}

// dropRootCapabilities takes root's capabilities from the test's thread, which ends with the test.
func dropRootCapabilities(t *testing.T) {
	runtime.LockOSThread()
	var none [2]unix.CapUserData
	must.OK(t, unix.Capset(&unix.CapUserHeader{Version: unix.LINUX_CAPABILITY_VERSION_3}, &none[0]))
}

// makeNestedFolders creates a chain of folders, each of which contains some files and ends up with the given mode.
func makeNestedFolders(top string, depth, files int, mode uint32) {
	const name = "a-subfolder-with-a-long-name"
	at := must.Get(unix.Open(top, unix.O_DIRECTORY, 0))
	for range depth {
		for i := range files {
			must.Do(unix.Mknodat(at, strconv.Itoa(i), unix.S_IFREG, 0))
		}
		must.Do(unix.Mkdirat(at, name, 0o700))
		below := must.Get(unix.Openat(at, name, unix.O_DIRECTORY, 0))
		must.Do(errors.Join(unix.Fchmod(at, mode), unix.Close(at)))
		at = below
	}
	unix.Close(at)
}

func TestRemoval_HandlesDeepAndUnreadableFolders(t *testing.T) {
	dropRootCapabilities(t)
	const descriptors = 100
	var limit syscall.Rlimit
	must.Do(syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit))
	must.Do(syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: descriptors, Max: limit.Max}))
	defer syscall.Setrlimit(syscall.RLIMIT_NOFILE, &limit)

	trees := map[string]func(top string){
		"deep":            func(top string) { makeNestedFolders(top, 2*descriptors, 0, 0o700) },
		"deep and locked": func(top string) { makeNestedFolders(top, longtest.Size(2*descriptors, 10_000), 1, 0) },
		"read-only":       func(top string) { makeNestedFolders(top, 5, 1, 0o500) },
		"write-only":      func(top string) { makeNestedFolders(top, 5, 1, 0o300) },
		"wide":            func(top string) { makeNestedFolders(top, 2, readDirBatchSize+1, 0o400) },
	}
	ways := map[string]func(parent, f *Folder) error{
		"by its handle":   func(_, f *Folder) error { return f.Discard() },
		"by its path":     func(_, f *Folder) error { return Discard(f.Path(".")) },
		"with its parent": func(parent, _ *Folder) error { return parent.Discard() },
		"as an entry":     func(parent, f *Folder) error { return parent.Remove(filepath.Base(f.Path("."))) },
	}
	for tree, fill := range trees {
		for way, remove := range ways {
			parent := must.Get(MakeTemp(t.TempDir(), "attempt-"))
			f := must.Get(MakeTemp(parent.Path("."), "out-"))
			fill(f.Path("."))
			err := remove(parent, f)
			if _, missing := os.Lstat(f.Path(".")); err != nil || !errors.Is(missing, fs.ErrNotExist) {
				t.Errorf("a %s folder was not removed %s: %.200v", tree, way, err)
			}
			f.Close()
			parent.Close()
		}
	}
}

func TestRemoval_RetriesAfterFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		parent := t.TempDir()
		f := must.Get(MakeTemp(parent, "uploads-"))
		must.OK(t, f.MkdirAll("old"))
		f.Close() // like a peer that keeps locking the folder, this makes every access fail
		if f.Discard() == nil {
			t.Fatal("the first removal has succeeded")
		}
		must.OK(t, os.MkdirAll(f.Path("new"), 0o700))
		time.Sleep(2 * discardRetryDelay)
		if left := must.Get(filepath.Glob(parent + "/*/*")); len(left) != 1 || left[0] != f.Path("new") {
			t.Errorf("got %q, want only the new folder", left)
		}
	})
}
