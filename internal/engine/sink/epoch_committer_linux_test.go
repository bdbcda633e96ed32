package sink

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/otheruser"
)

// sinkFactoryInRoot returns a function that makes sinks for one job in a data root.
func sinkFactoryInRoot(t *testing.T, root string) func() Sink {
	allowed, err := dataroots.Open([]string{root})
	must.OK(t, err)
	t.Cleanup(func() { allowed.Close() })
	return func() Sink {
		spec := &pb.JobSpec{Follow: &pb.Follow{}, Sink: &pb.Sink{Files: &pb.FileSink{Folder: allowed.LocalPaths()[0]}}}
		return NewOutputFolder(allowed, &workpb.JobContext{JobId: "job", Spec: spec})
	}
}

// The progress folder is repeatedly swapped with a link that points outside the data roots.
func TestEpochCommit_StaysInsideDataRoots(t *testing.T) {
	root, outside := memoryTempDir(t), t.TempDir()
	hidden, link, open := filepath.Join(root, "_progress-job"), filepath.Join(root, "link"), sinkFactoryInRoot(t, root)
	must.OK(t, os.Mkdir(hidden, 0o755))
	must.OK(t, os.Symlink(outside, link))
	ctx, stop := context.WithCancel(t.Context())
	var swapper sync.WaitGroup
	swapper.Go(func() {
		for err := error(nil); err == nil && ctx.Err() == nil; {
			err = unix.Renameat2(unix.AT_FDCWD, hidden, unix.AT_FDCWD, link, unix.RENAME_EXCHANGE)
		}
	})
	for range 1000 {
		to := open()
		to.Fence(ctx) //nolint:errcheck // it fails whenever it meets the link
		to.Close()
	}
	stop()
	swapper.Wait()
	if made, err := os.ReadDir(outside); err != nil || len(made) > 0 {
		t.Errorf("written outside the root: %v, %v", made, err)
	}
}

func TestEpochCommit_RespectsReadOnlyRoots(t *testing.T) {
	root := t.TempDir()
	_, err := sinkFactoryInRoot(t, root+":ro")().Fence(t.Context())
	if made, _ := os.ReadDir(root); err == nil || !strings.Contains(err.Error(), "read-only") || len(made) > 0 {
		t.Errorf("made %v: %v", made, err)
	}
}

func TestOutputFiles_RespectUmask(t *testing.T) {
	defer unix.Umask(unix.Umask(0o002))
	w := diskFixtureForCase(t, "new, named")
	w.commitAndCheck()
	must.OK(t, (&streamOutput{T: t, path: w.f.path}).writeUpTo(1, noFault))
	must.OK(t, filepath.Walk(w.f.path, func(path string, info os.FileInfo, err error) error {
		if err == nil && info.Mode()&0o022 != 0o020 {
			t.Errorf("%s has the mode %v", path, info.Mode())
		}
		return err
	}))
}

func TestEpochCommit_RefusesOtherUsersProgressFolder(t *testing.T) {
	root := t.TempDir()
	must.OK(t, os.Mkdir(root+"/_progress-job", 0o777))
	otheruser.Chown(t, root+"/_progress-job")
	if _, err := sinkFactoryInRoot(t, root)().Fence(t.Context()); err == nil {
		t.Error("the folder is used")
	}
}
