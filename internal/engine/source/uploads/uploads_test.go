package uploads

import (
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// countingStore wraps a store, and counts the reads and the bytes read.
type countingStore struct {
	store.Store
	reads int
	bytes int64
}

func (c *countingStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	c.reads++
	r, err := c.Store.Read(ctx, name, offset, length)
	return struct {
		io.Reader
		io.Closer
	}{io.TeeReader(r, byteCounter{&c.bytes}), r}, err
}

type byteCounter struct{ n *int64 }

func (w byteCounter) Write(p []byte) (int, error) { *w.n += int64(len(p)); return len(p), nil }

// storeUploads stores files as the uploads of job 7, and returns the job. The arguments alternate between a path and
// its content. Paths that begin with "./" are files for programs.
func storeUploads(t *testing.T, in store.Store, files ...string) *workpb.JobContext {
	t.Helper()
	job := &workpb.JobContext{Job: 7}
	for i := 0; i < len(files); i += 2 {
		path, text := files[i], files[i+1]
		name, program := strings.CutPrefix(path, "./")
		job.Uploads = append(job.Uploads, &pb.Upload{Path: "/home/" + name, Name: name, SizeBytes: int64(len(text)), ModifiedUnixNanos: 5, Program: program})
		if err := in.Create(t.Context(), jobdata.UploadName(7, i/2), jobdata.NewUploadEncoder(strings.NewReader(text))); err != nil {
			t.Fatal(err)
		}
	}
	return job
}

func TestFile_SequentialReadsShareOneRequest(t *testing.T) {
	in := &countingStore{Store: store.NewMemory()}
	text := strings.Repeat("0123456789", 20_000)
	files := NewCache(in, t.TempDir(), 0).OpenJobFiles(t.Context(), storeUploads(t, in, "a", text))
	defer files.Close()
	file, err := files.Open("/home/a")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if info, _ := file.Stat(); info.Size() != 200_000 || info.ModTime().UnixNano() != 5 || info.Name() != "a" {
		t.Errorf("it is %v", info)
	}
	got, err := io.ReadAll(io.NewSectionReader(file, 0, 200_000))
	if err != nil || string(got) != text || in.reads != 1 {
		t.Errorf("%d bytes in %d reads: %v", len(got), in.reads, err)
	}
	in.reads, in.bytes = 0, 0
	for _, at := range []int64{199_990, 65_530, 3} { // a read fetches only the frames that it touches
		p := make([]byte, 10)
		if n, err := file.ReadAt(p, at); n != 10 || err != nil || string(p) != text[at:at+10] {
			t.Errorf("at %d: %q, %v", at, p[:n], err)
		}
	}
	if in.reads != 3 || in.bytes > jobdata.UploadFrameOffset(4) {
		t.Errorf("%d reads of %d bytes", in.reads, in.bytes)
	}
	if n, err := file.ReadAt(make([]byte, 20), 199_990); n != 10 || err != io.EOF {
		t.Errorf("behind the end: %d, %v", n, err)
	}
	if _, err := files.Open("/home/b"); !errors.Is(err, os.ErrNotExist) {
		t.Error(err)
	}
}

// A copy is made once for all attempts of a job. It stays while any attempt needs it, and can be evicted
// afterwards.
func TestCache_SharesPinsAndEvictsCopies(t *testing.T) {
	in, folder := &countingStore{Store: store.NewMemory()}, t.TempDir()
	job := storeUploads(t, in, "a", "aaaa", "b", "bbbb", "c", "cccc", "./run", "x")
	u := NewCache(in, folder, 9)
	one, two := u.OpenJobFiles(t.Context(), job), u.OpenJobFiles(t.Context(), job)
	path := func(f *JobFiles, name string) string {
		t.Helper()
		at, err := f.FetchLocalCopy("/home/" + name)
		if err != nil {
			t.Fatal(err)
		}
		text, err := os.ReadFile(at)
		if err != nil || !strings.HasPrefix(string(text), name) || len(text) != 4 {
			t.Errorf("%s is %q, %v", name, text, err)
		}
		return at
	}
	a := path(one, "a")
	if path(two, "a") != a || in.reads != 1 {
		t.Errorf("%d reads for one copy", in.reads)
	}
	programs, err := one.FetchWorkDirFiles()
	if info, failed := os.Stat(filepath.Join(programs, "run")); err != nil || failed != nil || info.Mode()&0o100 == 0 {
		t.Errorf("the program is %v: %v, %v", info, err, failed)
	}
	path(two, "b")
	said := &pb.Failure{Message: "no such thing in " + a + ", says " + programs + "/run"}
	if one.RestoreClientPaths(said); said.Message != "no such thing in /home/a, says run" {
		t.Error(said.Message)
	}
	one.Close()

	two.Close()

	three := u.OpenJobFiles(t.Context(), job)
	path(three, "b") // b is still cached
	path(three, "c")
	if _, err := os.Stat(a); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("nobody needs it, and it takes room: %v", err)
	}
	var full *processor.Failure
	if _, err := three.FetchLocalCopy("/home/a"); !errors.As(err, &full) || full.Class != pb.OutcomeClass_OUTCOME_CLASS_DISK_FULL {
		t.Errorf("there is no room for three: %v", err)
	}
	if _, err := os.Stat(filepath.Join(programs, "run")); err != nil {
		t.Errorf("a program may run: %v", err)
	}
	three.Close()
	if err := u.EndJob(7); err != nil {
		t.Error(err)
	}
	if left, _ := os.ReadDir(folder); len(left) > 0 || u.usedBytes != 0 || len(u.copiesByPath) != 0 {
		t.Errorf("left are %v, %d bytes and %v", left, u.usedBytes, u.copiesByPath)
	}
}

// A read fails only if it touches the damaged frame. Making a local copy always fails.
func TestFile_RejectsDamagedFrames(t *testing.T) {
	const frame = jobdata.UploadFrameBytes
	in := storetest.NewCorruptingStore(store.NewMemory())
	files := NewCache(in, t.TempDir(), 4*frame).OpenJobFiles(t.Context(), storeUploads(t, in, "a", strings.Repeat("x", 3*frame)))
	defer files.Close()
	in.CorruptByte(jobdata.UploadName(7, 0), jobdata.UploadFrameOffset(1)+100, storetest.AllReads)
	file, err := files.Open("/home/a")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	for at, damaged := range map[int64]bool{0: false, frame - 10: false, frame - 9: true, 2*frame - 1: true, 2 * frame: false, 3*frame - 10: false} {
		if _, err := file.ReadAt(make([]byte, 10), at); errors.Is(err, store.ErrDamaged) != damaged || !damaged && err != nil {
			t.Errorf("at %d: got %v, want damaged = %v", at, err, damaged)
		}
	}
	if _, err := files.FetchLocalCopy("/home/a"); !errors.Is(err, store.ErrDamaged) {
		t.Errorf("a copy: got %v, want ErrDamaged", err)
	}
}

func TestWorkDir_RejectsEscapingNames(t *testing.T) {
	in := store.NewMemory()
	job := storeUploads(t, in, "./run", "x")
	job.Uploads[0].Name = "../run"
	files := NewCache(in, t.TempDir(), 100).OpenJobFiles(t.Context(), job)
	defer files.Close()
	if at, err := files.FetchWorkDirFiles(); err == nil {
		t.Errorf("it lies in %s", at)
	}
}

func TestCache_HandlesJobWithoutUploads(t *testing.T) {
	files := NewCache(store.NewMemory(), t.TempDir(), 0).OpenJobFiles(t.Context(), &workpb.JobContext{Job: 7})
	if at, err := files.FetchWorkDirFiles(); at != "" || err != nil || files.Inputs() != nil || files.InputFolder() != "" {
		t.Errorf("%q, %v", at, err)
	}
	files.Close()
}

// A program can create symbolic links in its folder. The worker must not follow them when it copies files there.
func TestWorkDir_DoesNotFollowSymlinks(t *testing.T) {
	in, outside := store.NewMemory(), t.TempDir()
	job := storeUploads(t, in, "./run", "#!", "./lib/keys", "mine")
	uploads := NewCache(in, t.TempDir(), 1000)
	files := uploads.OpenJobFiles(t.Context(), job)
	folder, err := files.FetchWorkDirFiles()
	files.Close()
	if err == nil {
		err = errors.Join(os.RemoveAll(filepath.Join(folder, "lib")), os.Symlink(outside, filepath.Join(folder, "lib")))
	}
	if err != nil {
		t.Fatal(err)
	}
	again := uploads.OpenJobFiles(t.Context(), job)
	defer again.Close()
	if _, err := again.FetchWorkDirFiles(); err == nil {
		t.Error("a link was followed")
	}
	if there, _ := os.ReadDir(outside); len(there) > 0 {
		t.Errorf("it wrote %v", there)
	}
}

func TestWorkDir_RejectsChecksumMismatch(t *testing.T) {
	in := store.NewMemory()
	job := storeUploads(t, in, "./run", "evil")
	sum := sha256.Sum256([]byte("good"))
	job.Uploads[0].Sha256 = sum[:]
	files := NewCache(in, t.TempDir(), 100).OpenJobFiles(t.Context(), job)
	defer files.Close()
	for range 2 { // try twice, to check that the first try leaves no bad copy behind
		if _, err := files.FetchWorkDirFiles(); !errors.Is(err, store.ErrDamaged) {
			t.Errorf("got %v", err)
		}
	}
}

func TestFetchPythonModules_RejectsEscapingNames(t *testing.T) {
	for _, name := range []string{"../programs/run", "/etc/run", "a/../../run", ""} {
		in := store.NewMemory()
		files := NewCache(in, t.TempDir(), 100).OpenJobFiles(t.Context(), storeUploads(t, in, "./<modules>/"+name, "x"))
		if _, err := files.FetchPythonModules(); err == nil || files.HasWorkDirFiles() {
			t.Errorf("%q was accepted", name)
		}
	}
}

func TestCache_RetainsFilesUntilJobAndHoldersEnd(t *testing.T) {
	for _, script := range []string{"end release release", "release release end", "end retry release release end"} {
		in := store.NewMemory()
		job := storeUploads(t, in, "./<modules>/home/a.py", "x")
		u := NewCache(in, t.TempDir(), 100)
		root, err := u.OpenJobFiles(t.Context(), job).FetchPythonModules()
		releases := []func() error{u.RetainJobFiles(7), u.RetainJobFiles(7)}
		for action := range strings.FieldsSeq(script) {
			if _, missing := os.Stat(root + "/home/a.py"); err != nil || missing != nil {
				t.Fatalf("%s, before %s: %v, %v", script, action, err, missing)
			}
			switch action {
			case "end":
				err = u.EndJob(7)
			case "retry":
				u.OpenJobFiles(t.Context(), job)
			case "release":
				err = releases[0]()
				releases = releases[1:]
			}
		}
		if _, err := os.Stat(root); err == nil {
			t.Errorf("%s: the files remain", script)
		}
	}
}

func TestFindModifiedFile_CoversModules(t *testing.T) {
	in := store.NewMemory()
	files := NewCache(in, t.TempDir(), 100).OpenJobFiles(t.Context(), storeUploads(t, in, "./<modules>/home/a.py", "x"))
	root, err := files.FetchPythonModules()
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(root+"/home/saved", nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if got := files.cache.FindModifiedFile(7); got != "/home/saved" {
		t.Errorf("found %q", got)
	}
}
