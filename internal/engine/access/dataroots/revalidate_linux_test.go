package dataroots

import (
	"errors"
	"io/fs"
	"os"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/must"
)

// watchOpens returns a function that reports whether an empty folder was opened since the previous call. On NFS,
// that is the event that discards the folder's cached lookups.
func watchOpens(t *testing.T, folder string) (wasOpened func() bool) {
	watcher := must.Get(unix.InotifyInit1(unix.IN_NONBLOCK | unix.IN_CLOEXEC))
	t.Cleanup(func() { unix.Close(watcher) })
	must.Get(unix.InotifyAddWatch(watcher, folder, unix.IN_OPEN))
	return func() bool {
		n, _ := unix.Read(watcher, make([]byte, 4096))
		return n > 0
	}
}

func errorOf[T any](_ T, err error) error { return err }

func TestNFSRevalidation_PrecedesNotExistError(t *testing.T) {
	folder := t.TempDir()
	confined := must.Get(Open([]string{folder}))
	defer confined.Close()
	wasOpened := watchOpens(t, folder)
	for _, r := range []*Roots{nil, confined} {
		for _, path := range []string{folder + "/a.csv", folder + "/table/_delta_log/0.json"} {
			check := func(method string, err error) {
				if opened := wasOpened(); !opened || !errors.Is(err, fs.ErrNotExist) {
					t.Errorf("%s(%s), confined %t: got %v, revalidated %t", method, path, r != nil, err, opened)
				}
			}
			check("Stat", errorOf(r.Stat(path)))
			check("Lstat", errorOf(r.Lstat(path)))
			check("Real", errorOf(r.Real(path)))
			check("Open", errorOf(r.Open(path)))
			check("OpenAt", errorOf(r.OpenReaderAt(path)))
			check("OpenForProgram", errorOf(r.OpenForProgram(path)))
			check("ReadDir", errorOf(r.ReadDir(path)))
		}
	}
}

func TestNFSRevalidation_OvercomesCachedFailure(t *testing.T) {
	base := t.TempDir()
	t.Chdir(base)
	must.OK(t, errors.Join(os.Mkdir("nfs", 0o755), os.MkdirAll("a/b", 0o755), os.Symlink("a/b", "alias"),
		os.Symlink("../../nfs/out", "a/b/relative"), os.Symlink(base+"/nfs/out/", "absolute")))
	wasOpened := watchOpens(t, "nfs")
	for _, path := range []string{"nfs/out", "nfs/out/", base + "/nfs/out/x/y", "absolute", "absolute/x", "alias/relative/x"} {
		_, err := withNFSRevalidation(path, func(string) (any, error) {
			if !wasOpened() {
				return nil, fs.ErrNotExist
			}
			return nil, nil
		})
		if err != nil {
			t.Errorf("%s: %v", path, err)
		}
	}
}

func TestNFSRevalidation_ReturnsDespitePipeOrLoop(t *testing.T) {
	t.Chdir(t.TempDir())
	must.OK(t, errors.Join(unix.Mkfifo("pipe", 0o600), os.Symlink("loop", "loop")))
	for _, path := range []string{"pipe/a", "loop", "loop/a", "", "/"} {
		revalidateNFSParent(path)
	}
}
