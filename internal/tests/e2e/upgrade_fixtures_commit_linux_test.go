package e2e

import (
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/must"
)

var partitionedIncrementalJob = append([]string{"run", "--incremental", "--keep", "3650d", "in", "-o", "out/"}, partitionedJobArgs...)

// An incremental job's second run was killed when it had moved the first of its three files into the output. The
// output contains the commit list, and the bookmark has a pending commit.
func TestRecord_InterruptedCommit(t *testing.T) {
	w := newRecordingEnv(t, "interrupted-commit").asRelease("old")
	w.write("in/0.csv", threeRecords(0))
	w.runOK(partitionedIncrementalJob...)
	w.write("in/1.csv", threeRecords(1))

	folder := must.Get(os.Open(w.path("out/k=0")))
	defer folder.Close()
	const onCreate = 4 // DN_CREATE
	w.runUntilKilled(partitionedIncrementalJob, func(pid int) {
		for _, call := range [][2]int{{unix.F_SETOWN, pid}, {unix.F_SETSIG, int(unix.SIGKILL)}, {unix.F_NOTIFY, onCreate}} {
			must.Get(unix.FcntlInt(folder.Fd(), call[0], call[1]))
		}
	})
	if parts := must.Get(filepath.Glob(w.path("out/k=*/part-*"))); len(parts) < 4 || len(parts) > 5 {
		t.Fatalf("the run was not killed during its commit: %q", parts)
	}
	w.remove("in/0.csv", "in/1.csv", "state/millrace/runs")
}

// The input of the interrupted run is gone, so its rows can come only from the staged files.
func TestUpgrade_NextRunFinishesInterruptedCommit(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "interrupted-commit", func(w *testEnv) {
		w.asRelease("new")
		w.write("in/2.csv", threeRecords(2))
		w.runOK(partitionedIncrementalJob...)
		w.wantOutputLines("out", wantedRecords(3))
	})
}
