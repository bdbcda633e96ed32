package cli

import (
	"bytes"
	"io"
	"math"
	"os"
	"os/signal"
	"runtime/debug"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/source"
)

// newInProcessWorkspace returns a workspace whose method run calls the command line in the test's own process. That
// saves the start of a process, which is most of the cost of a refusal or a small job. The test can't be parallel,
// because it takes over the working directory and the environment.
//
// Use newWorkspace for a test that waits, or that is about signals, memory, Go functions or the process itself.
func newInProcessWorkspace(t *testing.T, files map[string]string) *workspace {
	t.Helper()
	w := newSerialWorkspace(t, files)
	w.runsInProcess = true
	return w
}

// runInProcess runs a command line in this process, with pipes as its standard streams.
func (w *workspace) runInProcess(stdin string, args []string) commandResult {
	w.Helper()
	w.Chdir(w.dir)
	for _, variable := range append(w.privateFolders().EnvOverrides(), w.extraEnv...) {
		name, value, _ := strings.Cut(variable, "=")
		w.Setenv(name, value)
	}
	// A command expects to own its process, so undo its changes afterwards.
	defer signal.Reset()
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(-1))
	defer duckdb.SetProcessMemoryLimit(math.MaxInt64)
	defer source.SetMemoryBudget(0)
	defer func(in *os.File, limits duckdb.PlanningLimits) { os.Stdin, duckdb.DefaultPlanningLimits = in, limits }(os.Stdin, duckdb.DefaultPlanningLimits)

	var copies sync.WaitGroup
	var stdout, stderr bytes.Buffer
	inReader, inWriter := w.newPipe()
	outReader, outWriter := w.newPipe()
	errReader, errWriter := w.newPipe()
	copies.Go(func() { io.WriteString(inWriter, stdin); inWriter.Close() })
	copies.Go(func() { stdout.ReadFrom(outReader) })
	copies.Go(func() { stderr.ReadFrom(errReader) })

	os.Stdin = inReader
	a := &app{stdin: inReader, stdout: outWriter, stderr: errWriter, flushTraces: func() {}}
	status := a.runCommandLine(args, nil)
	inReader.Close()
	outWriter.Close()
	errWriter.Close()
	copies.Wait()
	return commandResult{stdout.String(), stderr.String(), status}
}

// newPipe returns a pipe that is closed when the test ends.
func (w *workspace) newPipe() (reader, writer *os.File) {
	reader, writer, err := os.Pipe()
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { reader.Close(); writer.Close() })
	return reader, writer
}
