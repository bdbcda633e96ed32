package store

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/base/fileperm"
	"github.com/millrace/millrace/internal/tests/otheruser"
)

// Linking the same file again succeeds, as after a lost NFS reply. Linking another file fails.
func TestFolder_PublishIsIdempotent(t *testing.T) {
	f, err := OpenFolder(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	var files [2]tempFile
	for i := range files {
		if files[i], err = f.writeTempFile(t.Context(), strings.NewReader("x")); err != nil {
			t.Fatal(err)
		}
	}
	for range 2 {
		if err := f.publishTempFile(files[0], "a/b"); err != nil {
			t.Error(err)
		}
	}
	if err := f.publishTempFile(files[1], "a/b"); !errors.Is(err, ErrExists) {
		t.Errorf("got %v, want %v", err, ErrExists)
	}
}

// existingFolder changes to a new working directory that contains a folder "store" with one subfolder.
func existingFolder(t *testing.T, mode fs.FileMode, entry string) {
	t.Chdir(t.TempDir())
	if err := errors.Join(os.MkdirAll("store/"+entry, 0o755), os.Chmod("store", mode)); err != nil {
		t.Fatal(err)
	}
}

func TestFolderPermissions_MakesExistingFolderPrivate(t *testing.T) {
	for entry, top := range map[string]fs.FileMode{"": 0o700, "jobs": 0o700, "results": 0o755} {
		existingFolder(t, 0o755, entry)
		f, err := OpenFolder("store")
		if err != nil {
			t.Fatal(err)
		}
		if err := errors.Join(f.Create(t.Context(), "jobs/1/spec", strings.NewReader("secret")), f.Close()); err != nil {
			t.Fatal(err)
		}
		for name, want := range map[string]fs.FileMode{"": top, tempFolder: 0o700, "jobs": 0o700, "jobs/1": 0o700, "jobs/1/spec": 0o600} {
			if info, _ := os.Stat("store/" + name); info.Mode().Perm() != want {
				t.Errorf("with %q, store/%s has mode %v, want %v", entry, name, info.Mode(), want)
			}
		}
	}
}

func TestFolderPermissions_KeepsProjectFoldersReadable(t *testing.T) {
	for entry, want := range map[string]fs.FileMode{"src": 0o755, tempFolder: 0o700} {
		existingFolder(t, 0o755, entry)
		if err := errors.Join(os.Mkdir("store/log", 0o755), os.WriteFile("store/README", nil, 0o644)); err != nil {
			t.Fatal(err)
		}
		f, err := OpenFolder("store")
		if err != nil {
			t.Fatal(err)
		}
		f.Close()
		if info, _ := os.Stat("store/log"); info.Mode().Perm() != want {
			t.Errorf("beside %s, log has mode %v, want %v", entry, info.Mode(), want)
		}
	}
}

func TestFolderPermissions_RejectsFolderOthersControl(t *testing.T) {
	for _, c := range []struct {
		mode                 fs.FileMode
		entry, planted, want string
	}{
		{0o777 | fs.ModeSticky, "", "", "other users can write to store"},
		{0o775, "results", "", "other users can write to store"},
		{0o777, "", "store", "store belongs to another user"},
		{0o777, "runs", "store/runs", "store/runs belongs to another user"},
	} {
		if existingFolder(t, c.mode, c.entry); c.planted != "" {
			otheruser.Chown(t, c.planted)
		}
		if _, err := OpenFolder("store"); !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("got %v, want %q", err, c.want)
		}
	}
}

func TestFolderPermissions_RejectsOtherUsersStateFolder(t *testing.T) {
	t.Setenv("XDG_STATE_HOME", t.TempDir())
	state, err := MakeStateFolder()
	if err != nil {
		t.Fatal(err)
	}
	otheruser.Chown(t, state)
	if _, err := fileperm.StateFolder(); !strings.Contains(fmt.Sprint(err), "belongs to another user") {
		t.Errorf("got %v", err)
	}
}
