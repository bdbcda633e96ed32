package sources

import (
	"os"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A file is refused if it is replaced by a named pipe or a link between listing and opening.
func TestFileSource_RefusesFileSwappedForPipeOrSymlink(t *testing.T) {
	root := t.TempDir()
	pipe, link, secret := filepath.Join(root, "pipe"), filepath.Join(root, "link"), filepath.Join(t.TempDir(), "secret")
	allowed, err := dataroots.Open([]string{root})
	for _, err := range []error{err, syscall.Mkfifo(pipe, 0o644), os.WriteFile(secret, []byte("key\n"), 0o644), os.Symlink(secret, link)} {
		if err != nil {
			t.Fatal(err)
		}
	}
	defer allowed.Close()
	for _, c := range []struct {
		roots *dataroots.Roots
		path  string
	}{{allowed, pipe}, {nil, pipe}, {allowed, link}} {
		if _, _, err := (&FileSource{DataRoots: c.roots}).openFile(&workpb.Fragment{Path: c.path}); err == nil {
			t.Errorf("%s was opened", c.path)
		}
	}
}
