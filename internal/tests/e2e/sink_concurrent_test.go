package e2e

import (
	"strings"
	"sync"
	"testing"
)

// wantSum checks the sum of the column v in the folder out.
func (w *testEnv) wantSum(want string) {
	w.Helper()
	w.wantSuccess(w.run("run", "-q", "SELECT sum(v) AS v FROM input", "out"), "v\n"+want+"\n")
}

func TestOverwritePartitions_TwoJobsAtOnceDoNotAddUp(t *testing.T) {
	needSQL(t)
	w := newQuickEnv(t)
	write := func() {
		w.wantSuccess(w.run("run", "-q", "SELECT range AS k, 1 AS v FROM range(300)", "-o", "out/", "--partition-by", "k", "--overwrite-partitions"), "")
	}
	write()

	var jobs sync.WaitGroup
	jobs.Go(write)
	jobs.Go(write)
	jobs.Wait()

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
