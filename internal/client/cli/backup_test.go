package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func readBackupScript(t testing.TB) string {
	text, err := os.ReadFile("../../../deploy/backup-store")
	must.OK(t, err)
	return string(text)
}

// runBackupScript runs the backup script on the folder "store". The prelude may define shell functions that inject
// faults.
func (w *workspace) runBackupScript(prelude, to string) commandResult {
	script := `millrace() { "$0" "$@"; }` + "\n" + prelude + "\n" + readBackupScript(w)
	cmd := harness.Command(w, processTimeout, "/bin/sh", "-c", script, harness.TestBinaryPath(), "store", to)
	cmd.Dir, cmd.Env = w.dir, w.privateFolders().Env(w.extraEnv...)
	return w.runToExit(cmd)
}

func TestBackup_KeepsOnlyVerifiedCopies(t *testing.T) {
	longtest.Skip(t)
	w := newWorkspace(t, nil)
	writeLogWithFact(t, filepath.Join(w.dir, "store"), state.EncodeFact(&facts.BanSet{Name: "eve", Banned: true}))
	const damagesOnce = `cp() { command cp "$@"; [ -e damaged ] || touch damaged "$3/log/junk"; }`
	if got := w.mustStdout(w.runBackupScript(damagesOnce, "backup 1/")); !strings.Contains(got, "log/junk") {
		t.Errorf("the first copy was not rejected: %s", got)
	}
	w.want(w.runBackupScript("cp() { :; }", "backup 1"), 1, "", "already exists")
	w.want(w.runBackupScript("cp() { :; }", "backup 2"), 1, "", "no copy of store passed")
	// The check cannot notice that the newest entries or whole bookmarks are missing.
	w.want(w.runBackupScript(`cp() { command cp "$@"; echo No space left >&2; }`, "backup 3"), 1, "", "No space left", "cannot copy")
	w.mustStdout(w.run("", "admin", "store", "check", "backup 1"))
	if left, _ := filepath.Glob(filepath.Join(w.dir, "backup*")); len(left) != 1 {
		t.Errorf("got %q, want only the first backup", left)
	}
}

func TestBackup_TakenUnderLoadIsRestorable(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, bookFiles)
	c := w.startCluster("--store", filepath.Join(w.dir, "store"))
	c.listJobs() // waits until the coordinator leads
	w.mustStdout(w.runBackupScript("", "empty"))
	c.startWorker("w1")
	cancelled := c.submit("--start-after", "1h", "--command", "cat", "books/a.txt")

	// Each job creates objects in the store, and its removal deletes them.
	var idle atomic.Bool
	var load sync.WaitGroup
	defer load.Wait()
	load.Go(func() {
		defer idle.Store(true)
		for range 5 {
			id := c.submit("--command", "head -c 10000{} /dev/zero", ":::", "1", "2", "3", "4", "5", "6")
			c.want(c.runClient("get", "--watch", "-q", id), 0, "")
			c.mustStdout(c.runClient("rm", id))
		}
	})
	for i := 0; i == 0 || !idle.Load(); i++ {
		w.mustStdout(w.runBackupScript("", fmt.Sprint("backup", i)))
	}
	c.mustStdout(c.runClient("cancel", cancelled))
	c.coordinator.Signal(syscall.SIGKILL)
	c.coordinator.waitForExit()

	// Another test may be using the old coordinator's port by now, hence --force.
	said := w.mustStdout(w.run("", "admin", "store", "restored", "--force", "backup0"))
	if !strings.Contains(said, "millrace resume") || !strings.Contains(said, "millrace admin ban") {
		t.Errorf("the command doesn't say what to do about jobs and bans: %s", said)
	}
	jobs := w.startCluster("--store", filepath.Join(w.dir, "backup0")).listJobs()
	if oldest := jobs[len(jobs)-1]; !oldest.GetPaused() {
		t.Errorf("the job that was cancelled after the backup is not paused: %v", oldest)
	}
}
