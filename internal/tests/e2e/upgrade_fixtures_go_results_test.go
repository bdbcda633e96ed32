//go:build unix

package e2e

import (
	"path/filepath"
	"strings"
	"syscall"
	"testing"
)

// The jobs of the fixture go-results write the rows of the function tagged, each to the folder with its name.
var (
	taggedIncrementalJob = []string{"run", "--incremental", "--keep", "3650d", "--function", "tagged", "--output-format", "json", "-o", "incremental/", "in"}
	taggedStream         = []string{"run", "--keep", "3650d", "stream.yaml"}
	taggedFailingJob     = []string{
		"run", "--store", "store", "--keep", "3650d", "--batch", "1", "--retries", "0", "--max-bad", "1",
		"--function", "tagged", "--output-format", "json", "-o", "retried/", "both.txt",
	}
)

// runTaggedStreamUntil runs the stream until its output has the given number of rows.
func (c *cluster) runTaggedStreamUntil(rows int) {
	c.Helper()
	p := c.spawn(c.binary, taggedStream...)
	c.coordinator = p // so that a failure shows its log
	c.eventually("the stream has written its rows", func() bool { return len(c.readRows("stream")) >= rows || p.HasExited() })
	p.Signal(syscall.SIGINT)
	c.awaitExit(p, 130)
}

func TestRecord_GoResults(t *testing.T) {
	c := newRecordingEnv(t, "go-results").asRelease("old")
	c.binary = filepath.Join(filepath.Dir(millraceBinary), "functions")
	c.extraEnv = append(c.extraEnv, "FAILING_LINE=second")
	c.write("in/1.txt", "first\n")
	c.write("stream.yaml", "{source: {files: [in], format: lines}, follow: {}, stages: [{function: tagged}], "+
		"sink: {format: json, files: {folder: stream, every: 1s}}}")
	c.write("both.txt", "first\nsecond\n")
	c.runOK(taggedIncrementalJob...)
	c.runTaggedStreamUntil(1)
	c.remove("state/millrace/runs")
	c.runOK(taggedFailingJob...)
	c.wantRows("retried", c.readRows("incremental")...)
}

func TestUpgrade_GoResultsKeepFormOfEarlierRows(t *testing.T) {
	forEachRelease(t, "go-results", func(w *testEnv) {
		c := w.asRelease("new")
		c.binary = functionsBinary
		first := c.readRows("incremental")[0]
		c.write("in/2.txt", "second\n")
		c.runOK(taggedIncrementalJob...)
		c.runTaggedStreamUntil(2)
		c.runOK("retry", "--store", "store")
		for _, folder := range []string{"incremental", "stream", "retried"} {
			c.wantRows(folder, first, strings.Replace(first, "first", "second", 1))
		}

		// A job that starts over has the current form, and keeps it.
		const current = `{"line":"first","place":{"region":"eu"},"bytes":"YWL/"}`
		c.runOK(append(taggedIncrementalJob, "--overwrite")...)
		c.write("in/3.txt", "third\n")
		c.runOK(taggedIncrementalJob...)
		c.wantRows("incremental", current, strings.Replace(current, "first", "second", 1), strings.Replace(current, "first", "third", 1))
	})
}
