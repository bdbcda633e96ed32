//go:build unix

package e2e

// The files upgrade_offsets_* contain the fixtures for the progress that Millrace stores in other systems. A fixture
// includes a dump of the server, which its test loads into a new server on another port.
//
// Most of the jobs copy consecutive numbers, so that a repeated record shows as clearly as a lost one. A stream usually
// runs twice. The first run is interrupted, which saves a checkpoint, and the second is killed before its next
// checkpoint. Only the sink's committed offsets then show that the second run's results are already written.

import (
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// bookmarkedRunArgs returns the arguments of a run that stores nothing but its bookmark. A journal would name the
// address of the server that the fixture was recorded with.
func bookmarkedRunArgs(args ...string) []string {
	return append([]string{"run", "--store", "store", "--keep", "0"}, args...)
}

// writeTempJobFile writes a job file and returns its path. The file is no part of a fixture, so it may name a server.
func (w *testEnv) writeTempJobFile(format string, args ...any) string {
	path := filepath.Join(w.TempDir(), "job.yaml")
	harness.WriteFile(w, path, fmt.Sprintf(format, args...))
	return path
}

// runUntilCaughtUp runs a stream until a condition holds, and then stops it with a signal.
func (w *testEnv) runUntilCaughtUp(isCaughtUp func() bool, stop syscall.Signal, args ...string) {
	w.Helper()
	c := &cluster{testEnv: w}
	p := c.spawn(w.binary, args...)
	c.eventually("the stream has caught up", func() bool { return p.HasExited() || isCaughtUp() })
	if p.HasExited() {
		w.Fatalf("%q has ended:\n%s", args, p.log)
	}

	if stop == syscall.SIGKILL {
		w.killAndRemoveTempFiles(p)
		return
	}
	w.signal(p.cmd, stop)
	c.awaitExit(p, 128+int(stop))
}

// runUntilServerKills runs a job until a server kills it, by calling the function that it receives from the channel.
func (w *testEnv) runUntilServerKills(killer chan<- func(), args ...string) {
	w.Helper()
	c := &cluster{testEnv: w}
	p := c.spawn(w.binary, args...)
	killer <- p.kill
	c.awaitExit(p, -1)
	w.killAndRemoveTempFiles(p)
}

func (w *testEnv) killAndRemoveTempFiles(p *process) {
	p.kill()
	must.OK(w, os.RemoveAll(w.folders.Temp), os.Mkdir(w.folders.Temp, 0o700))
}

// numberRange returns the numbers from first to last.
func numberRange(first, last int) (numbers []int) {
	for n := first; n <= last; n++ {
		numbers = append(numbers, n)
	}
	return numbers
}

// parseNumberColumn returns the sorted values of the column n in JSON rows.
func parseNumberColumn(rows string) (numbers []int) {
	for _, row := range decodeJSONLines[struct{ N int }](rows) {
		numbers = append(numbers, row.N)
	}
	slices.Sort(numbers)
	return numbers
}

func (w *testEnv) wantNumbers(output string, got, want []int) {
	w.Helper()
	if !slices.Equal(got, want) {
		w.Errorf("%s contains %v, want %v", output, got, want)
	}
}

// addNumberFile adds a file with one number to the folder named in, which incremental jobs read.
func (w *testEnv) addNumberFile(n int) {
	w.write(fmt.Sprintf("in/%d.csv", n), fmt.Sprintf("n\n%d\n", n))
}

// appendToLog appends lines to log.csv, which streams follow.
func (w *testEnv) appendToLog(lines ...string) {
	w.Helper()
	file, err := os.OpenFile(w.path("log.csv"), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	must.OK(w, err)
	_, err = fmt.Fprintln(file, strings.Join(lines, "\n"))
	must.OK(w, err, file.Close())
}

func encodeJSONLines[T any](values []T) string {
	var text bytes.Buffer
	for _, value := range values {
		must.Do(json.NewEncoder(&text).Encode(value))
	}
	return text.String()
}

// decodeJSONLines decodes a sequence of JSON values. An untyped number becomes a json.Number, which loses no digits.
func decodeJSONLines[T any](text string) (values []T) {
	decoder := json.NewDecoder(strings.NewReader(text))
	decoder.UseNumber()
	for decoder.More() {
		var value T
		must.Do(decoder.Decode(&value))
		values = append(values, value)
	}
	return values
}
