package sink

import (
	"os"
	"runtime"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/otheruser"
)

func checkUserIDAdvice(t *testing.T, operation string, err error) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), "same numeric user ID") || strings.Contains(err.Error(), "not exist") {
		t.Errorf("%s: got %v, want advice about user IDs", operation, err)
	}
}

func TestStagingFolder_ReportsAnotherOwner(t *testing.T) {
	for name, path := range map[string]string{"new": t.TempDir() + "/out", "existing": t.TempDir()} {
		t.Run(name, func(t *testing.T) {
			f := plannedFolder(t, "job", &pb.FileSink{Folder: path})
			otheruser.Chown(t, must.Get(f.findStaging()))

			_, err := f.Begin(t.Context(), "w", "a", nil)
			checkUserIDAdvice(t, "Begin", err)
			if !hasOutcomeClass(err, pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE) {
				t.Errorf("the worker is not excluded: %v", err)
			}
			_, err = f.PlanCommit(t.Context(), nil)
			checkUserIDAdvice(t, "List", err)
			_, err = f.CreateStaging(t.Context())
			checkUserIDAdvice(t, "Mark", err)
		})
	}
}

func TestStagingFolder_ReportsRootAsOwner(t *testing.T) {
	otheruser.Chown(t, t.TempDir()) // skips the test unless it runs as root
	t.Chdir(t.TempDir())
	must.OK(t, os.Chmod(".", 0o755))
	f := plannedFolder(t, "job", &pb.FileSink{Folder: "."})
	staging := must.Get(f.findStaging())
	must.OK(t, os.Chmod(staging, 0o700))

	runtime.LockOSThread() // Setfsuid affects only this thread
	must.OK(t, unix.Setfsuid(54321))
	defer func() { must.OK(t, unix.Setfsuid(0)) }()
	_, err := f.readStagingMarker(staging)
	checkUserIDAdvice(t, "readStagingMarker", err)
	checkUserIDAdvice(t, "create", (&diskStager{fsys: f.fsys, stagingDir: staging}).createFile("a"))
}
