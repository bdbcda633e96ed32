package durable

import (
	"errors"
	"io/fs"
	"os"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

func wantOnlyFile(t *testing.T, name, content string) {
	t.Helper()
	if got := string(must.Get(os.ReadFile(name))); got != content {
		t.Errorf("%s contains %q, want %q", name, got, content)
	}
	if entries := must.Get(os.ReadDir(".")); len(entries) != 1 {
		t.Errorf("the folder contains %v, want only %s", entries, name)
	}
}

func TestWriteFile_ReplacesOnlyOnRequest(t *testing.T) {
	t.Chdir(t.TempDir())
	must.OK(t, WriteFile("key", []byte("first"), 0o600, FailIfExists))
	if err := WriteFile("key", []byte("second"), 0o600, FailIfExists); !errors.Is(err, fs.ErrExist) {
		t.Errorf("got %v, want fs.ErrExist", err)
	}
	wantOnlyFile(t, "key", "first")

	must.OK(t, WriteFile("key", []byte("third"), 0o600, ReplaceIfExists))
	wantOnlyFile(t, "key", "third")
	if mode := must.Get(os.Stat("key")).Mode(); mode != 0o600 {
		t.Errorf("the file has the mode %v, want 0600", mode)
	}
}

func TestWriteFile_RefusesDanglingLink(t *testing.T) {
	t.Chdir(t.TempDir())
	must.OK(t, os.Symlink("elsewhere", "key"))
	if err := WriteFile("key", nil, 0o600, FailIfExists); !errors.Is(err, fs.ErrExist) {
		t.Errorf("got %v, want fs.ErrExist", err)
	}
}

func TestPendingFile_IsDiscardedUnlessPublished(t *testing.T) {
	t.Chdir(t.TempDir())
	must.OK(t, os.WriteFile("out", []byte("old"), 0o600))
	draft := must.Get(NewPendingFile("out", 0o600))
	must.Get(draft.WriteString("new"))
	draft.Close()
	wantOnlyFile(t, "out", "old")
}

func TestMkdirAll_ResolvesDotDotAfterLink(t *testing.T) {
	t.Chdir(t.TempDir())
	must.OK(t, MkdirAll("real/inner/", 0o700), os.Symlink("real/inner", "link"))
	must.OK(t, MkdirAll("link/../a//b", 0o700), WriteFile("link/../a/b/key", nil, 0o600, FailIfExists))
	if _, err := os.Stat("real/a/b/key"); err != nil {
		t.Error(err)
	}
}
