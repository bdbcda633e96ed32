package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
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
	const fromProgram = "--sql=SELECT range AS k, v FROM input, range(300)"
	listed := []string{"--command=cat {}", "--command-output=csv", fromProgram, ":::", "in.csv"}
	for name, c := range map[string]struct {
		killed, repeated []string // the repeated job is the killed one by default
		newInput         string
		wantSum          string
		isQuick          bool
	}{
		"without input":       {killed: []string{"SELECT range AS k, 1 AS v FROM range(300)"}, wantSum: "300", isQuick: true},
		"same file":           {killed: []string{fromFile, "in.csv"}, wantSum: "300"},
		"changed file":        {killed: []string{fromFile, "in.csv"}, newInput: "v\n2\n", wantSum: "900", isQuick: true},
		"changed table":       {killed: []string{"SELECT range AS k, v FROM 'in.csv', range(300)"}, newInput: "v\n2\n", wantSum: "900"},
		"other query":         {killed: []string{fromFile, "in.csv"}, repeated: []string{fromFile + " WHERE k < 100", "in.csv"}, wantSum: "400"},
		"listed file":         {killed: listed, wantSum: "300"},
		"changed listed file": {killed: listed, newInput: "v\n2\n", wantSum: "900"},
		"listed value":        {killed: []string{"--command=cat {}.csv", "--command-output=csv", fromProgram, ":::", "in"}, wantSum: "600"},
		"other limit":         {killed: listed, repeated: slices.Insert(slices.Clone(listed), 1, "--memory=200MB"), wantSum: "300"},
		"changed item": {
			killed: []string{"--each-line", "--command=cat {}", "--command-output=csv", fromProgram, "items.txt"}, newInput: "v\n2\n", wantSum: "900",
		},
		"pipe": {killed: []string{fromFile, "--format=csv", "-"}, wantSum: "600"},
	} {
		t.Run(name, func(t *testing.T) {
			if !c.isQuick {
				longtest.Skip(t)
			}
			w := newQuickEnv(t)
			w.write("in.csv", "v\n1\n")
			w.write("items.txt", "in.csv\n")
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
			result := w.runCommand(newCommand())
			w.wantSuccess(result, "")
			w.wantSum(c.wantSum)

			markers := must.Get(filepath.Glob(w.path("out/_SUCCESS-append-*.adopted-by-*")))
			isAdopted := c.wantSum == "300"
			if (len(markers) == 1) != isAdopted || strings.Contains(result.stderr, "had the same steps and input") != isAdopted {
				t.Fatalf("the markers are %v, and the job says %q", markers, result.stderr)
			}
			if isAdopted {
				must.OK(t, os.Remove(markers[0]))
			}
			w.wantOnlyPartitionsAndSuccessMark()
		})
	}
}

func TestAppend_RepeatedAfterInterruptedWait(t *testing.T) {
	needSQL(t)
	longtest.Skip(t)
	for _, verb := range []string{"run", "retry"} {
		t.Run(verb, func(t *testing.T) {
			w := newQuickEnv(t)
			args := []string{"run", "-q", "-o", "out/", "--partition-by", "k", "--append", "SELECT range AS k, 1 AS v FROM range(300)"}
			w.killDuringCommit(func() *exec.Cmd { return w.command(args...) })

			var stderr strings.Builder
			cmd := w.command(args...)
			cmd.Stderr = &stderr
			must.OK(t, cmd.Start())
			for deadline := time.Now().Add(w.waitTimeout); must.Get(filepath.Glob(w.path("out/_SUCCESS-append-*"))) == nil && time.Now().Before(deadline); {
				time.Sleep(time.Millisecond)
			}
			must.OK(t, cmd.Process.Signal(os.Interrupt))
			_ = cmd.Wait()

			if verb == "retry" {
				args = strings.Fields(regexp.MustCompile(`retry \S+`).FindString(stderr.String()))
			}
			w.wantSuccess(w.run(args...), "", "had the same steps and input")
			w.wantSum("300")
		})
	}
}
