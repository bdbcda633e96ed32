package lent

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/canary"
	"github.com/millrace/millrace/internal/tests/must"
)

// Each method meets a trap, both as the last part of its name and as a parent. A method that blocks ends the test
// with a timeout.
func TestSwapsLeadNowhere(t *testing.T) {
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
		"unlock":    (*Folder).unlock,
	}
	parent := t.TempDir()
	for trap, plant := range traps {
		for method, call := range methods {
			for _, name := range []string{"trap", "trap/" + canary.Name} {
				f := must.Get(Make(parent, "out-"))
				if err := errors.Join(plant(f.Path("trap")), os.WriteFile(f.Path("own"), nil, 0o600)); err != nil {
					t.Fatal(err)
				}
				call(f, name)
				if err := f.Discard(); err != nil {
					t.Error(err)
				}
				keys.Check(t, method+" "+name+" with "+trap)
			}
		}
	}
	if left := must.Get(os.ReadDir(parent)); len(left) > 0 {
		t.Errorf("left are %v", left)
	}
}

func TestAWalkEndsInDeepFolders(t *testing.T) {
	f := must.Get(Make(t.TempDir(), "out-"))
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

// For root, permissions are no obstacle.
func TestLockedFoldersAreDiscarded(t *testing.T) {
	attempt := must.Get(os.MkdirTemp(t.TempDir(), ""))
	for _, discard := range []func(*Folder) error{(*Folder).Discard, func(*Folder) error { return Discard(attempt) }} {
		f := must.Get(Make(attempt, "out-"))
		defer f.Close()
		must.Get(f.Create("a/b/file", 0o600)).Close()
		err := errors.Join(os.Chmod(f.Path("a/b"), 0o500), os.Chmod(f.Path("a"), 0o400), os.Chmod(f.Path("."), 0))
		if err = errors.Join(err, discard(f)); err != nil {
			t.Error(err)
		}
		if _, err := os.Lstat(f.Path(".")); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("the folder is still there: %v", err)
		}
	}
}
