package streaming

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"golang.org/x/sys/unix"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/tests/otheruser"
	"github.com/millrace/millrace/internal/tests/sinktest"
)

// filesIn returns a function that makes sinks for one job in a data root.
func filesIn(t *testing.T, root string) func() sink.Sink {
	allowed, err := roots.Open([]string{root})
	check(t, err)
	t.Cleanup(func() { allowed.Close() })
	return func() sink.Sink {
		return &Files{Roots: allowed, To: &pb.FileSink{Folder: allowed.Folders()[0]}, Format: pb.Format_FORMAT_CSV, Job: "job"}
	}
}

func TestFilesKeepLargeMarks(t *testing.T) { sinktest.LargeMarks(t, filesIn(t, t.TempDir())) }

// The hidden folder is swapped with a link to the outside, again and again.
func TestFilesStayBelowTheRoots(t *testing.T) {
	root, outside := t.TempDir(), t.TempDir()
	hidden, link, open := filepath.Join(root, "_progress-job"), filepath.Join(root, "link"), filesIn(t, root)
	check(t, os.Mkdir(hidden, 0o755))
	check(t, os.Symlink(outside, link))
	ctx, stop := context.WithCancel(t.Context())
	var swapper sync.WaitGroup
	swapper.Go(func() {
		for err := error(nil); err == nil && ctx.Err() == nil; {
			err = unix.Renameat2(unix.AT_FDCWD, hidden, unix.AT_FDCWD, link, unix.RENAME_EXCHANGE)
		}
	})
	for range 3000 {
		to := open()
		to.Last(ctx) //nolint:errcheck // it fails whenever it meets the link
		to.Close()
	}
	stop()
	swapper.Wait()
	if made, err := os.ReadDir(outside); err != nil || len(made) > 0 {
		t.Errorf("written outside the root: %v, %v", made, err)
	}
}

func TestFilesRespectReadOnlyRoots(t *testing.T) {
	root := t.TempDir()
	_, err := filesIn(t, root+":ro")().Fence(t.Context())
	if made, _ := os.ReadDir(root); err == nil || !strings.Contains(err.Error(), "read-only") || len(made) > 0 {
		t.Errorf("made %v: %v", made, err)
	}
}

func TestFilesRefuseNamedPipes(t *testing.T) {
	for _, name := range []string{".aside", "notes", "notes/00000001"} {
		root := t.TempDir()
		path := filepath.Join(root, "_progress-job", name)
		check(t, os.MkdirAll(filepath.Dir(path), 0o755))
		check(t, unix.Mkfifo(path, 0o644))
		if _, err := filesIn(t, root)().Fence(t.Context()); err == nil {
			t.Errorf("the pipe %s was accepted", name)
		}
	}
}

// A worker that wakes up after its lease has moved must not overwrite newer files.
func TestFilesFenceOldWriters(t *testing.T) {
	open := filesIn(t, t.TempDir())
	old, next := open(), open()
	for _, to := range []sink.Sink{old, next} {
		_, err := to.Fence(t.Context())
		check(t, err)
	}
	check(t, next.Commit(t.Context(), sinktest.Texts("a"), []byte("1")))
	check(t, next.Commit(t.Context(), sinktest.Texts("b"), []byte("2")))
	if old.Commit(t.Context(), sinktest.Texts("stale"), []byte("1")) == nil {
		t.Error("the old writer could commit")
	}
}

// A commit of three partitions stops at each of its steps, because a file or folder is in the way. The next writer
// repeats it only if the mark is missing.
func TestPartitionsAreWrittenOnce(t *testing.T) {
	schema := arrow.NewSchema([]arrow.Field{{Name: "k", Type: arrow.BinaryTypes.String}, {Name: "n", Type: arrow.PrimitiveTypes.Int64}}, nil)
	batch, _, err := array.RecordFromJSON(memory.DefaultAllocator, schema, strings.NewReader(`[{"k":"a","n":1},{"k":"b/","n":2},{"k":"a","n":3},{"k":"c","n":4}]`))
	check(t, err)
	results := &sink.Results{Records: []arrow.RecordBatch{batch}}
	for _, obstacle := range []string{"_progress-j/part-j-00000001-1/x", "_progress-j/notes/00000001/x", "k=a", "k=b%2F", "k=c"} {
		out := t.TempDir()
		begin := func() (*Files, []byte) {
			f := &Files{To: &pb.FileSink{Folder: out, PartitionBy: []string{"k"}}, Format: pb.Format_FORMAT_CSV, Job: "j"}
			mark, err := f.Fence(t.Context())
			check(t, err)
			return f, mark
		}
		first, _ := begin()
		path := filepath.Join(out, obstacle)
		check(t, os.MkdirAll(filepath.Dir(path), 0o755))
		check(t, os.WriteFile(path, nil, 0o644))
		if first.Commit(t.Context(), results, []byte("1")) == nil {
			t.Fatalf("%s did not stop the commit", obstacle)
		}
		check(t, os.RemoveAll(strings.TrimSuffix(path, "/x")))
		if next, mark := begin(); mark == nil {
			if left, _ := filepath.Glob(out + "/*/part-*"); len(left) > 0 {
				t.Errorf("%s: uncommitted files: %v", obstacle, left)
			}
			check(t, next.Commit(t.Context(), results, []byte("1")))
		}
		got := ""
		paths, _ := filepath.Glob(out + "/*/part-*")
		for _, path := range paths {
			text, err := os.ReadFile(path)
			check(t, err)
			got += filepath.Base(filepath.Dir(path)) + " " + string(text)
		}
		if want := "k=a n\n1\n3\nk=b%2F n\n2\nk=c n\n4\n"; got != want {
			t.Errorf("%s: got %q, want %q", obstacle, got, want)
		}
	}
}

func TestFilesRefuseAPlantedHiddenFolder(t *testing.T) {
	root := t.TempDir()
	check(t, os.MkdirAll(root+"/data/precious", 0o755))
	check(t, os.Mkdir(root+"/_progress-job", 0o777))
	check(t, os.Symlink("../data", root+"/_progress-job/.aside"))
	otheruser.Give(t, root+"/_progress-job")
	if _, err := filesIn(t, root)().Fence(t.Context()); err == nil {
		t.Error("the folder is used")
	}
	_, err := os.Stat(root + "/data/precious")
	check(t, err)
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
