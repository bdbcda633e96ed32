package cli

import (
	"encoding/json"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/coordinator/log/consensus"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// A job survives the end of its coordinator, and a copy of the store works as a backup.
func TestStoreCheck_VerifiesLiveStoreAndBackup(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, bookFiles)
	store := filepath.Join(w.dir, "store")
	c := w.startCluster("--store", store)
	c.startWorker("w1")
	id := c.submit("--command", "cat", "books/a.txt")
	c.want(c.runClient("result", "-q", id), 0, bookFiles["books/a.txt"])
	large := c.submit("--command", "head -c 100000 /dev/zero", "books/a.txt")
	c.want(c.runClient("get", "--watch", "-q", large), 0, "")
	if got := c.run("", "admin", "store", "check", store); got.exitStatus != 0 {
		t.Errorf("%+v", got)
	}
	w.want(w.run("", "admin", "store", "restored", store), 1, "", "still running", "--force")
	c.coordinator.Signal(syscall.SIGKILL)
	c.coordinator.waitForExit()
	backup := filepath.Join(w.dir, "backup")
	if err := os.CopyFS(backup, os.DirFS(store)); err != nil {
		t.Fatal(err)
	}
	if got := w.run("", "admin", "store", "restored", backup); got.exitStatus != 0 {
		t.Errorf("%+v", got)
	}
	again := w.startCluster("--store", backup)
	jobs := again.listJobs()
	if len(jobs) != 2 {
		t.Fatalf("%+v", jobs)
	}
	again.want(again.runClient("result", "-q", jobs[1].GetId()), 0, bookFiles["books/a.txt"])
	again.coordinator.Signal(syscall.SIGKILL)
	again.coordinator.waitForExit()

	if err := os.RemoveAll(filepath.Join(backup, "jobs")); err != nil {
		t.Fatal(err)
	}
	var found storeCheckJSON
	got := w.run("", "admin", "store", "check", "--json", backup)
	if err := json.Unmarshal([]byte(got.stdout), &found); err != nil || got.exitStatus != 1 || !found.IsRestorable || len(found.Problems) != 1 {
		t.Errorf("%v: %+v", err, got)
	}
}

// writeLogWithFact creates a store whose log has one fact.
func writeLogWithFact(t *testing.T, folder string, fact []byte) {
	t.Helper()
	s, err := store.OpenFolder(folder)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	l, err := log.Open(s, log.Options{WriterAddress: "gone"})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	l.RequestLeadership(0)
	var written consensus.EntryNumber
	for range l.Ready() {
		for _, n := range l.Advance() {
			switch n := n.(type) {
			case consensus.BecameLeader:
				l.Append(fact)
				written = l.Barrier()
			case consensus.EntryDurable:
				if n.Number >= written {
					return
				}
			case consensus.StoreStalled:
				t.Fatal(n.Err)
			}
		}
	}
}

// If this version can't read a backup's log, the command refuses the backup and leaves it unchanged, even with
// --force.
func TestStoreRestored_RejectsUnreadableBackup(t *testing.T) {
	w := newWorkspace(t, nil)
	for want, fact := range map[string][]byte{
		"a newer version":    protowire.AppendBytes(protowire.AppendTag(nil, 999, protowire.BytesType), nil),
		"use another backup": state.EncodeFact(&facts.PauseSet{Job: 7}), // this fact names a job that doesn't exist
	} {
		backup := t.TempDir()
		writeLogWithFact(t, backup, fact)
		before, _ := filepath.Glob(filepath.Join(backup, "log", "*"))
		w.want(w.run("", "admin", "store", "restored", backup), 1, "", want)
		w.want(w.run("", "admin", "store", "restored", "--force", backup), 1, "", want)
		if after, _ := filepath.Glob(filepath.Join(backup, "log", "*")); !slices.Equal(before, after) {
			t.Errorf("the log has %v, want %v", after, before)
		}
	}
}

// The check creates nothing, so it works on a read-only backup.
func TestStoreCheck_WorksOnReadOnlyBackup(t *testing.T) {
	w := newWorkspace(t, nil)
	backup := t.TempDir()
	w.want(w.run("", "admin", "store", "check", backup), 1, "", "no coordinator has ever used")
	if left, err := os.ReadDir(backup); len(left) > 0 || err != nil {
		t.Errorf("the check has created %v, %v", left, err)
	}
	writeLogWithFact(t, backup, state.EncodeFact(&facts.BanSet{Name: "eve", Banned: true}))
	if err := errors.Join(os.Remove(filepath.Join(backup, ".aside")), os.Chmod(backup, 0o500)); err != nil {
		t.Fatal(err)
	}
	defer os.Chmod(backup, 0o700)
	if got := w.run("", "admin", "store", "check", backup); got.exitStatus != 0 || !strings.Contains(got.stdout, "no problems found") {
		t.Errorf("%+v", got)
	}
}

func TestStoreCheck_RejectsMissingOrInvalidStore(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	w.want(w.run("", "admin", "store", "check"), 2, "", "which store?")
	w.want(w.run("", "admin", "store", "check", "nowhere"), 1, "", "nowhere")
	w.want(w.run("", "admin", "store", "check", "books"), 1, "", "no coordinator has ever used")
	w.want(w.run("", "admin", "store", "restored", "books"), 1, "", "there is no coordinator log in this store")
	w.want(w.run("", "admin", "store", "check", "ftp://x"), 1, "", "s3://")
	w.want(w.run("", "coordinator", "--listen", "127.0.0.1:0", "--store", "nowhere/at/all"), 2, "", "nowhere/at")
}
