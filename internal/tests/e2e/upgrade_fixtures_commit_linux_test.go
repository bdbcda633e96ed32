package e2e

import (
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/millrace/millrace/internal/tests/must"
)

var partitionedIncrementalJob = append([]string{"run", "--incremental", "--keep", "3650d", "in", "-o", "out/"}, partitionedJobArgs...)

// killOnCreate makes the kernel kill a process as soon as a file appears in a folder.
func (w *testEnv) killOnCreate(pid int, path string) {
	folder := must.Get(os.Open(path))
	w.Cleanup(func() { folder.Close() })
	const onCreate = 4 // DN_CREATE
	for _, call := range [][2]int{{unix.F_SETOWN, pid}, {unix.F_SETSIG, int(unix.SIGKILL)}, {unix.F_NOTIFY, onCreate}} {
		must.Get(unix.FcntlInt(folder.Fd(), call[0], call[1]))
	}
}

// An incremental job's second run was killed when it had moved the first of its three files into the output. The
// output contains the commit list, and the bookmark has a pending commit.
func TestRecord_InterruptedCommit(t *testing.T) {
	w := newRecordingEnv(t, "interrupted-commit").asRelease("old")
	w.write("in/0.csv", threeRecords(0))
	w.runOK(partitionedIncrementalJob...)
	w.write("in/1.csv", threeRecords(1))

	w.runUntilKilled(partitionedIncrementalJob, func(pid int) { w.killOnCreate(pid, w.path("out/k=0")) })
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

// appendedValuesJob appends a value to the folder out, as soon as the file gate.open exists.
func appendedValuesJob(value string) []string {
	return []string{
		"run", "--keep", "3650d", "--store", "store", "--key", value, "--append", "-o", "out/",
		"--shell", "--command", "until test -e gate.open; do sleep 0.01; done; echo {}", ":::", value,
	}
}

const commitClaims = "out/_millrace*/commit-claims/*"

// A job that appends was killed when it had claimed the output folder, but had not decided its commit.
func TestRecord_CommitClaim(t *testing.T) {
	c := newRecordingEnv(t, "commit-claim").asRelease("old")
	p := c.spawn(c.binary, appendedValuesJob("killed")...)
	findStaging := func() []string { return must.Get(filepath.Glob(c.path("out/_millrace*"))) }
	c.eventually("the job has a staging folder", func() bool { return len(findStaging()) > 0 })
	claims := filepath.Join(findStaging()[0], "commit-claims")
	must.OK(t, os.Mkdir(claims, 0o755))
	c.killOnCreate(p.cmd.Process.Pid, claims)
	c.write("gate.open", "")
	c.awaitExit(p, -1)
	if found := must.Get(filepath.Glob(c.path(commitClaims))); len(found) != 1 {
		t.Fatalf("the killed run has left the claims %q", found)
	}
}

// A job that names its files conflicts with the claim, so it must revoke it. The killed job then commits after that job.
func TestUpgrade_CommitRevokesStoredClaim(t *testing.T) {
	forEachRelease(t, "commit-claim", func(w *testEnv) {
		w.asRelease("new")
		w.runOK("run", "--append", "--output-name", "part-{}", "-o", "out/", "--command", "echo {}", ":::", "other")
		if left := must.Get(filepath.Glob(w.path(commitClaims))); len(left) > 0 {
			w.Errorf("the claims %q are still open", left)
		}
		w.runOK(appendedValuesJob("killed")...)
		w.wantRows("out", "killed", "other")
	})
}
