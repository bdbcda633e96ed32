package fileperm

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/otheruser"
)

// setUpLinkedFolder changes to a new working directory that contains a folder "folder" and a symbolic link "link" to
// it.
func setUpLinkedFolder(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := errors.Join(os.Mkdir("folder", 0o755), os.Symlink("folder", "link")); err != nil {
		t.Fatal(err)
	}
}

func TestMakePrivateFolder_RestrictsExistingFolder(t *testing.T) {
	setUpLinkedFolder(t)
	err := MakePrivateFolder("link")
	if info, _ := os.Stat("folder"); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("got %v, %v", info.Mode(), err)
	}
}

func TestMakePrivateFolder_RejectsOtherOwner(t *testing.T) {
	for _, c := range []struct{ planted, path string }{{"folder", "folder"}, {"folder", "link"}, {"link", "link"}, {"link", "link//"}} {
		setUpLinkedFolder(t)
		otheruser.Chown(t, c.planted)
		if err := MakePrivateFolder(c.path); !strings.Contains(fmt.Sprint(err), c.planted+" belongs to another user") {
			t.Errorf("%v: got %v", c, err)
		}
	}
}

func TestOpenCheckedFolder_RejectsReplacedFolder(t *testing.T) {
	setUpLinkedFolder(t)
	checked, err := os.Lstat(t.TempDir())
	if err = errors.Join(err, syscall.Mkfifo("pipe", 0o600)); err != nil {
		t.Fatal(err)
	}
	for _, swapped := range []string{"folder", "link", "pipe"} {
		if _, err := OpenCheckedFolder(swapped, checked); err == nil {
			t.Errorf("the %s was opened", swapped)
		}
	}
}
