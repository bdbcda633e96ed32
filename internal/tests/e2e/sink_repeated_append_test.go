package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// killDuringCommit starts a job that appends to the partitions k=0 to k=299 of the folder out, and kills it when it has
// begun to place its files. If the commit wins the race, it tries again with a new folder.
func (w *testEnv) killDuringCommit(newCommand func() *exec.Cmd) {
	w.Helper()
	for deadline := time.Now().Add(w.waitTimeout); time.Now().Before(deadline); {
		must.OK(w, os.RemoveAll(w.path("out")))
		w.wantSuccess(w.run("run", "-q", "SELECT -1 AS k, 0 AS v", "-o", "out/", "--partition-by", "k"), "")

		cmd := newCommand()
		cmd.Env = append(cmd.Env, "TMPDIR="+w.TempDir()) // a killed run leaves its temporary files
		must.OK(w, cmd.Start())
		for w.listFolder("out/k=1") == nil && time.Now().Before(deadline) {
			time.Sleep(200 * time.Microsecond)
		}
		must.OK(w, cmd.Process.Kill())
		_ = cmd.Wait()

		for _, name := range w.listFolder("out") {
			if _, err := os.Stat(filepath.Join(w.path("out"), name, "commit")); err == nil && !strings.HasSuffix(name, ".closed") {
				return
			}
		}
	}
	w.Fatal("no job was killed during its commit")
}

func TestAppend_RepeatedAfterKilledCommit(t *testing.T) {
	needSQL(t)
	const fromFile = "SELECT range AS k, v FROM input, range(300)"
	for name, c := range map[string]struct {
		killed, repeated []string // the repeated job is the killed one by default
		newInput         string
		wantSum          string
		isQuick          bool
	}{
		"without input": {killed: []string{"SELECT range AS k, 1 AS v FROM range(300)"}, wantSum: "300", isQuick: true},
		"same file":     {killed: []string{fromFile, "in.csv"}, wantSum: "300"},
		"changed file":  {killed: []string{fromFile, "in.csv"}, newInput: "v\n2\n", wantSum: "900", isQuick: true},
		"changed table": {killed: []string{"SELECT range AS k, v FROM 'in.csv', range(300)"}, newInput: "v\n2\n", wantSum: "900"},
		"other query":   {killed: []string{fromFile, "in.csv"}, repeated: []string{fromFile + " WHERE k < 100", "in.csv"}, wantSum: "400"},
		"pipe":          {killed: []string{fromFile, "--format=csv", "-"}, wantSum: "600"},
	} {
		t.Run(name, func(t *testing.T) {
			if !c.isQuick {
				longtest.Skip(t)
			}
			w := newQuickEnv(t)
			w.write("in.csv", "v\n1\n")
			args := c.killed
			newCommand := func() *exec.Cmd {
				cmd := w.command(append([]string{"run", "-q", "-o", "out/", "--partition-by", "k", "--append"}, args...)...)
				cmd.Stdin = strings.NewReader("v\n1\n")
				return cmd
			}
			w.killDuringCommit(newCommand)

			if c.newInput != "" {
				w.write("in.csv", c.newInput)
			}
			if c.repeated != nil {
				args = c.repeated
			}
			w.wantSuccess(w.runCommand(newCommand()), "")
			w.wantSum(c.wantSum)
			w.wantOnlyPartitionsAndSuccessMark()
		})
	}
}
