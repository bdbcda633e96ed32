package cli

import (
	"bytes"
	"context"
	"errors"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/testenv"
	"github.com/millrace/millrace/worker"
)

// TestMain lets the test binary act as the millrace binary, with a few Go functions registered.
func TestMain(m *testing.M) {
	if harness.IsRunningAsMillrace() {
		Main(
			worker.Map("upper", func(_ context.Context, line string, emit func(string)) error {
				emit(strings.ToUpper(line))
				return nil
			}),
			worker.Keyed("words", func(_ context.Context, line string, emit func(string, int64)) error {
				for word := range strings.FieldsSeq(line) {
					emit(word, 1)
				}
				return nil
			}, func(a, b int64) int64 { return a + b }),
			worker.Map("forever", func(context.Context, string, func(string)) error {
				if err := os.WriteFile("running", []byte("running\n"), 0o600); err != nil {
					return err
				}
				select {}
			}),
			worker.Map("moody", flakyFunction),
			worker.Map("rare-failures", rarelyFailingFunction),
			worker.Batch("zipped", emitSideTables),
			worker.Batch("today", emitDayParam),
			worker.Map("panics", func(context.Context, string, func(string)) error { panic("oh no") }),
		)
	}
	os.Setenv("TZ", testenv.TimeZone) // for commands that run in this process; Go reads the variable only once
	os.Exit(m.Run())
}

// processTimeout is the time after which a process counts as hung, and is killed.
const processTimeout = harness.HangTimeout

// workspace is the working folder and the temporary folder for a test's processes.
type workspace struct {
	*testing.T
	dir      string
	tempDir  string
	extraEnv []string // more variables for the processes

	runsInProcess bool // run starts no process; see newInProcessWorkspace
}

// newWorkspace is like newSerialWorkspace, and also marks the test as parallel.
func newWorkspace(t *testing.T, files map[string]string) *workspace {
	t.Helper()
	t.Parallel()
	return newSerialWorkspace(t, files)
}

// newSerialWorkspace is like newQuickTestWorkspace, and also marks the test as long. Together, the tests that start
// processes take many minutes, so `go test ./...` runs only TestEndToEnd_RunsJobsInRealProcesses of them.
func newSerialWorkspace(t *testing.T, files map[string]string) *workspace {
	t.Helper()
	longtest.Skip(t)
	return newQuickTestWorkspace(t, files)
}

// newQuickTestWorkspace creates a workspace with the given files. The test fails if a process leaves temporary files.
func newQuickTestWorkspace(t *testing.T, files map[string]string) *workspace {
	t.Helper()
	w := &workspace{T: t, dir: testenv.NewWorkingDir(t), tempDir: t.TempDir()}
	for name, text := range files {
		w.writeFile(name, text)
	}
	t.Cleanup(func() { w.privateFolders().CheckNoTempFiles(t) })
	return w
}

// scriptCommand returns the --command that runs a shell script of the workspace, from any working directory.
func (w *workspace) scriptCommand(name string) string {
	return "/bin/sh '" + filepath.Join(w.dir, name) + "'"
}

// newCommand returns a millrace process that has not been started.
func (w *workspace) newCommand(args ...string) *exec.Cmd {
	cmd := harness.Command(w, processTimeout, harness.TestBinaryPath(), args...)
	cmd.Dir, cmd.Env = w.dir, w.privateFolders().Env(w.extraEnv...)
	return cmd
}

// privateFolders returns the workspace's private folders. Two of them are inside the working folder, where tests can
// easily inspect them.
func (w *workspace) privateFolders() harness.Folders {
	return harness.Folders{Temp: w.tempDir, State: filepath.Join(w.dir, "state"), Config: filepath.Join(w.dir, "config")}
}

// commandResult is a finished process's output and exit status.
type commandResult struct {
	stdout, stderr string
	exitStatus     int
}

// run runs a command to its end, with text on its standard input.
func (w *workspace) run(stdin string, args ...string) commandResult {
	w.Helper()
	if w.runsInProcess {
		return w.runInProcess(stdin, args)
	}
	cmd := w.newCommand(args...)
	cmd.Stdin = io.MultiReader(strings.NewReader(stdin)) // MultiReader makes standard input a pipe, and not a file
	return w.runToExit(cmd)
}

func (w *workspace) runToExit(cmd *exec.Cmd) commandResult {
	w.Helper()
	stdout, stderr, status := harness.Run(w, cmd)
	return commandResult{stdout, stderr, status}
}

func (w *workspace) resultAfterWait(cmd *exec.Cmd, err error, stdout, stderr *bytes.Buffer) commandResult {
	w.Helper()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		w.Fatalf("%v: %v", cmd.Args[1:], err)
	}
	return commandResult{stdout.String(), stderr.String(), cmd.ProcessState.ExitCode()}
}

// want checks a process's exit status and its exact standard output. It also checks that standard error contains
// each of the given texts.
func (w *workspace) want(got commandResult, status int, stdout string, inStderr ...string) {
	w.Helper()
	if got.exitStatus != status || got.stdout != stdout {
		w.Errorf("status %d, want %d; output:\n%s\nwant:\n%s\nerrors:\n%s", got.exitStatus, status, got.stdout, stdout, got.stderr)
	}
	for _, text := range inStderr {
		if !strings.Contains(got.stderr, text) {
			w.Errorf("%q is not in:\n%s", text, got.stderr)
		}
	}
}
