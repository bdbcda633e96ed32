package e2e

import (
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

// wantSum checks the sum of the column v in the folder out.
func (w *testEnv) wantSum(want string) {
	w.Helper()
	w.wantSuccess(w.run("run", "-q", "SELECT sum(v) AS v FROM input", "out"), "v\n"+want+"\n")
}

func TestOverwritePartitions_TwoJobsAtOnceDoNotAddUp(t *testing.T) {
	needSQL(t)
	w := newQuickEnv(t)
	args := []string{"run", "-q", "SELECT range AS k, 1 AS v FROM range(300)", "-o", "out/", "--partition-by", "k", "--overwrite-partitions"}
	w.wantSuccess(w.run(args...), "")

	// Suspend each job when it has staged nearly all files, so that both reach their commits together.
	var jobs []*exec.Cmd
	for range 2 {
		before := w.listFolder("out")
		hasStaged := func(name string) bool { return !slices.Contains(before, name) && len(w.listFolder("out/"+name)) > 290 }
		hasCommitted := func(old []string) bool { return !slices.Equal(old, w.listFolder("out/k=0")) }

		job, old := w.command(args...), w.listFolder("out/k=0")
		job.Stderr = t.Output()
		must.OK(t, job.Start())
		deadline := time.Now().Add(w.waitTimeout)
		for !slices.ContainsFunc(w.listFolder("out"), hasStaged) && !hasCommitted(old) && time.Now().Before(deadline) {
			time.Sleep(time.Millisecond)
		}
		must.OK(t, job.Process.Signal(syscall.SIGSTOP))
		jobs = append(jobs, job)
	}
	for _, job := range jobs {
		must.OK(t, job.Process.Signal(syscall.SIGCONT))
	}
	for _, job := range jobs {
		must.OK(t, job.Wait())
	}

	w.wantSum("300")
	w.wantOnlyPartitionsAndSuccessMark()
}

func (w *testEnv) wantOnlyPartitionsAndSuccessMark() {
	w.Helper()
	for _, name := range w.listFolder("out") {
		if !strings.HasPrefix(name, "k=") && name != "_SUCCESS" {
			w.Errorf("%s is left in the output", name)
		}
	}
}
