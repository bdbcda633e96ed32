package sources

import (
	"fmt"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/internal/engine/access/dataroots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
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

// Two streams read backlogs that exceed the limit on open files. The log that was written last stays open, so that it
// loses nothing when it is rotated.
func TestFileSource_StaysWithinDescriptorLimit(t *testing.T) {
	synctest.Test(t, followTwoBacklogs)
}

func followTwoBacklogs(t *testing.T) {
	const descriptors = 128
	var limit syscall.Rlimit
	must.OK(t, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit))
	must.OK(t, syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Cur: descriptors, Max: limit.Max}))
	defer syscall.Setrlimit(syscall.RLIMIT_NOFILE, &limit)

	for range 2 {
		files := &folderFixture{T: t, folder: t.TempDir()}
		files.write("app.0", 0, "live\n")
		want := []string{"live"}
		for i := range 2 * descriptors {
			name := fmt.Sprint("app.", 1000+i, ".log")
			files.write(name, 0, name+"\n")
			must.OK(t, os.Chtimes(filepath.Join(files.folder, name), time.Time{}, time.Now().Add(-time.Hour)))
			want = append(want, name)
		}
		files.rename("app.0", "app.0.log")

		f := follow(t, files.folder, nil)
		f.expectRecords(want...)
		f.rename("app.0.log", "rotated")
		f.write("rotated", os.O_APPEND, "late\n")
		f.expectRecords("late")
		f.write("app.1000.log", os.O_APPEND, "reopened\n")
		f.expectRecords("reopened")
	}
}
