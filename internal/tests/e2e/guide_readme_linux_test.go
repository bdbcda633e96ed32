package e2e

import (
	"bufio"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// readmePythonStep runs the README's Python session. An empty line in place of each fence ends an example's output.
var readmePythonStep = guideStep{command: "sed 's/^```.*//' README.md >session.txt && .venv/bin/python -m doctest session.txt"}

// readmeSteps returns the README's commands, with its Python session before the last one, which stops the cluster.
func readmeSteps(t *testing.T) []guideStep {
	steps := readGuide(t, "../../../README.md")
	return slices.Insert(steps, len(steps)-1, readmePythonStep)
}

// The README's commands run in a copy of the repository, and build the binary themselves.
func TestGuide_ReadmeRunsAsWritten(t *testing.T) {
	needSQL(t)
	needTool(t, "python3", "Python")
	w := newParallelEnv(t, nil)
	w.copyTracked(".")

	// Clear MAKELEVEL, or the README's make would print "Entering directory" when make runs this test.
	w.extraEnv = []string{"MAKELEVEL="}
	w.followGuide(readmeSteps(t))
}

// demoCommand returns a command that runs scripts/demo with a binary, and saves the job's page as report.html.
func (w *testEnv) demoCommand(binary string) *exec.Cmd {
	script, err := filepath.Abs("../../../scripts/demo")
	must.OK(w, err)
	cmd := harness.Command(w, w.waitTimeout, script, "report.html")
	cmd.Dir, cmd.Env = w.dir, w.folders.Env("PATH="+filepath.Dir(binary)+":"+os.Getenv("PATH"))
	return cmd
}

// faultyDemoCommand is like demoCommand, with a binary that executes some shell code before each of its commands.
func (w *testEnv) faultyDemoCommand(fault string) *exec.Cmd {
	w.write("faulty/millrace", "#!/bin/sh\n"+fault+"\n"+`exec "$REAL_BINARY" "$@"`)
	must.OK(w, os.Chmod(w.path("faulty/millrace"), 0o755))
	cmd := w.demoCommand(w.path("faulty/millrace"))
	cmd.Env = append(cmd.Env, "REAL_BINARY="+millraceBinary)
	return cmd
}

// Every world checks at its end that no process and no temporary file is left.
func TestExample_DemoCleansUpAfterCtrlC(t *testing.T) {
	needSQL(t)
	moments := map[string]string{"starting": "--name worker1", "submitting": "millrace submit", "in a job": "kill -9"}
	for name, lastCommand := range moments {
		t.Run(name, func(t *testing.T) {
			// If the demo waited for these workers to drain, it would exceed the command's time limit.
			cmd := newParallelEnv(t, nil).faultyDemoCommand(`[ "$1" != worker ] || set -- "$@" --drain-within 1h`)
			cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
			output, err := cmd.StdoutPipe()
			must.OK(t, err, cmd.Start())
			for lines := bufio.NewScanner(output); lines.Scan(); {
				if strings.Contains(lines.Text(), lastCommand) {
					break
				}
			}

			must.OK(t, syscall.Kill(-cmd.Process.Pid, syscall.SIGINT)) // as a terminal does
			if err := cmd.Wait(); cmd.ProcessState.ExitCode() != 130 {
				t.Errorf("the demo has ended with %v, want the status 130", err)
			}
		})
	}
}

func TestExample_DemoFailsIfResultsDiffer(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, nil)
	got := w.runCommand(w.faultyDemoCommand(`[ "$*" != "result disturbed" ] || echo 2016,1.0`))
	showsLogs := strings.Contains(got.stderr, "worker4.log")
	if got.status != 1 || !showsLogs || !strings.Contains(got.stdout, "> 2016,1.0") {
		t.Errorf("want the status 1, the difference and the logs, got %+v", got)
	}
}

func TestExample_DemoFailsIfCoordinatorDies(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, nil)
	got := w.runCommand(w.faultyDemoCommand(`[ "$1" != coordinator ] || echo $$ >coordinator.pid
[ "$1" != get ] || kill -9 $(cat coordinator.pid)`))
	if got.status != 1 || !strings.Contains(got.stderr, "the coordinator has exited") {
		t.Errorf("want the status 1 and the reason, got %+v", got)
	}
}
