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

// newInProcessWorld returns a world whose method run calls the command line in the test's own process. That saves
// the start of a process, which is most of the cost of a refusal or a small job. The test can't be parallel,
// because it takes over the working directory and the environment.
//
// Use newWorld for a test that waits, or that is about signals, memory, Go functions or the process itself.
func newInProcessWorld(t *testing.T, files map[string]string) *world {
	t.Helper()
	w := newSerialWorld(t, files)
	w.inProcess = true
	return w
}

// call runs a command line in this process, with pipes as its standard streams.
func (w *world) call(stdin string, args []string) outcome {
	w.Helper()
	w.Chdir(w.dir)
	for _, variable := range append(w.folders().Variables(), w.env...) {
		name, value, _ := strings.Cut(variable, "=")
		w.Setenv(name, value)
	}
	// A command expects to own its process, so undo its changes afterwards.
	defer signal.Reset()
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(-1))
	defer duckdb.SetCeiling(math.MaxInt64)
	defer source.LimitMemory(0)
	defer func(in *os.File, limits duckdb.Limits) { os.Stdin, duckdb.DefaultLimits = in, limits }(os.Stdin, duckdb.DefaultLimits)

	var copies sync.WaitGroup
	var stdout, stderr bytes.Buffer
	inReader, inWriter := w.pipe()
	outReader, outWriter := w.pipe()
	errReader, errWriter := w.pipe()
	copies.Go(func() { io.WriteString(inWriter, stdin); inWriter.Close() })
	copies.Go(func() { stdout.ReadFrom(outReader) })
	copies.Go(func() { stderr.ReadFrom(errReader) })

	os.Stdin = inReader
	a := &app{stdin: inReader, stdout: outWriter, stderr: errWriter, flushTraces: func() {}}
	status := a.main(args, nil)
	inReader.Close()
	outWriter.Close()
	errWriter.Close()
	copies.Wait()
	return outcome{stdout.String(), stderr.String(), status}
}

// pipe returns a pipe that is closed when the test ends.
func (w *world) pipe() (reader, writer *os.File) {
	reader, writer, err := os.Pipe()
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { reader.Close(); writer.Close() })
	return reader, writer
}
