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

	"github.com/millrace/millrace/internal/tests/awkward"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/worker"
)

// TestMain lets the test binary act as the millrace binary, with a few Go functions registered.
func TestMain(m *testing.M) {
	if harness.IsProgram() {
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
			worker.Map("moody", moody),
			worker.Batch("zipped", zipped),
			worker.Batch("today", today),
			worker.Map("panics", func(context.Context, string, func(string)) error { panic("oh no") }),
		)
	}
	os.Setenv("TZ", awkward.Zone) // for commands that run in this process; Go reads the variable only once
	os.Exit(m.Run())
}

// patience is the time after which a process counts as hung, and is killed.
const patience = harness.Patience

// world is the working folder and the temporary folder for a test's processes.
type world struct {
	*testing.T
	dir  string
	temp string
	env  []string // more variables for the processes

	inProcess bool // run starts no process; see newInProcessWorld
}

// newWorld is like newSerialWorld, and also marks the test as parallel.
func newWorld(t *testing.T, files map[string]string) *world {
	t.Helper()
	t.Parallel()
	return newSerialWorld(t, files)
}

// newSerialWorld is like makeWorld, and also marks the test as long. Together, the tests that start
// processes take many minutes, so `go test ./...` runs only TestEndToEnd of them.
func newSerialWorld(t *testing.T, files map[string]string) *world {
	t.Helper()
	longtest.Skip(t)
	return makeWorld(t, files)
}

// makeWorld creates a world with the given files. The test fails if a process leaves temporary files.
func makeWorld(t *testing.T, files map[string]string) *world {
	t.Helper()
	w := &world{T: t, dir: awkward.Folder(t), temp: t.TempDir()}
	for name, text := range files {
		w.write(name, text)
	}
	t.Cleanup(func() { w.folders().CheckNoTempFiles(t) })
	return w
}

// script returns the --command that runs a shell script of the world, from any working directory.
func (w *world) script(name string) string { return "/bin/sh '" + filepath.Join(w.dir, name) + "'" }

// command returns a millrace process that has not been started.
func (w *world) command(args ...string) *exec.Cmd {
	cmd := harness.Command(w, patience, harness.Self(), args...)
	cmd.Dir, cmd.Env = w.dir, w.folders().Env(w.env...)
	return cmd
}

// folders returns the world's private folders. Two of them are inside the working folder, where tests can easily
// inspect them.
func (w *world) folders() harness.Folders {
	return harness.Folders{Temp: w.temp, State: filepath.Join(w.dir, "state"), Config: filepath.Join(w.dir, "config")}
}

// outcome is a finished process's output and exit status.
type outcome struct {
	stdout, stderr string
	status         int
}

// run runs a command to its end, with text on its standard input.
func (w *world) run(stdin string, args ...string) outcome {
	w.Helper()
	if w.inProcess {
		return w.call(stdin, args)
	}
	cmd := w.command(args...)
	cmd.Stdin = io.MultiReader(strings.NewReader(stdin)) // MultiReader makes standard input a pipe, and not a file
	return w.finish(cmd)
}

func (w *world) finish(cmd *exec.Cmd) outcome {
	w.Helper()
	stdout, stderr, status := harness.Run(w, cmd)
	return outcome{stdout, stderr, status}
}

func (w *world) outcomeOf(cmd *exec.Cmd, err error, stdout, stderr *bytes.Buffer) outcome {
	w.Helper()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		w.Fatalf("%v: %v", cmd.Args[1:], err)
	}
	return outcome{stdout.String(), stderr.String(), cmd.ProcessState.ExitCode()}
}

// want checks a process's exit status and its exact standard output. It also checks that standard error contains
// each of the given texts.
func (w *world) want(got outcome, status int, stdout string, inStderr ...string) {
	w.Helper()
	if got.status != status || got.stdout != stdout {
		w.Errorf("status %d, want %d; output:\n%s\nwant:\n%s\nerrors:\n%s", got.status, status, got.stdout, stdout, got.stderr)
	}
	for _, text := range inStderr {
		if !strings.Contains(got.stderr, text) {
			w.Errorf("%q is not in:\n%s", text, got.stderr)
		}
	}
}
