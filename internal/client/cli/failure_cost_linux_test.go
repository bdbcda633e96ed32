package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// These tests run a function that fails for one record in recordsPerFailure, over two inputs whose sizes differ
// tenfold. If each failure made a worker decode the file again, the larger job would read about 100 times as much.

const (
	fewFailures, manyFailures = 20, 200
	// maxReadGrowth allows for twice the proportional growth, because the number of passes over a file depends on the
	// order in which leases end.
	maxReadGrowth = 2 * manyFailures / fewFailures
)

const rareFailuresPythonModule = `import os
def each(record):
    if record["id"] % 500 == 499 and not os.path.exists("fixed"):
        raise ValueError("no")
    return {"id": record["id"]}
`

var failureCostExtensions = []string{".parquet", ".csv.gz"}

// writeNumberedInput writes a file in which the given number of records fail, and returns its name.
func (w *workspace) writeNumberedInput(failures int, extension string) string {
	w.Helper()
	name := fmt.Sprint("in", failures, extension)
	query := fmt.Sprintf("SELECT range AS id, md5(range::VARCHAR) AS text FROM range(%d)", failures*recordsPerFailure)
	w.want(w.run("", "run", "-q", query, "-o", name), 0, "")
	return name
}

// wantIDs checks that a command has succeeded, and has printed the IDs of an input in their order.
func (w *workspace) wantIDs(got commandResult, failures int, includesFailed bool) {
	w.Helper()
	want := []byte("id\n")
	for id := range failures * recordsPerFailure {
		if includesFailed || id%recordsPerFailure != recordsPerFailure-1 {
			want = fmt.Appendln(want, id)
		}
	}
	if got.exitStatus != 0 || got.stdout != string(want) {
		w.Fatalf("status %d, and %d bytes of output instead of the right %d: %s", got.exitStatus, len(got.stdout), len(want), got.stderr)
	}
}

var readCounterPattern = regexp.MustCompile(`rchar: (\d+)`)

// bytesReadAccordingTo returns the bytes that a process and its ended children have read, from a copy of /proc/PID/io.
func bytesReadAccordingTo(t *testing.T, path string) int64 {
	t.Helper()
	text, err := os.ReadFile(path)
	must.OK(t, err)
	n, err := strconv.ParseInt(string(readCounterPattern.FindSubmatch(text)[1]), 10, 64)
	must.OK(t, err)
	return n
}

// bytesReadByProcessTree returns the bytes that a running process and all its descendants have read.
func bytesReadByProcessTree(t *testing.T, pid string) int64 {
	t.Helper()
	total := bytesReadAccordingTo(t, "/proc/"+pid+"/io")
	statusFiles, _ := filepath.Glob("/proc/[0-9]*/status")
	for _, path := range statusFiles {
		if status, _ := os.ReadFile(path); strings.Contains(string(status), "\nPPid:\t"+pid+"\n") {
			total += bytesReadByProcessTree(t, filepath.Base(filepath.Dir(path)))
		}
	}
	return total
}

// runCountingReads runs a command, and also returns the bytes that all its processes have read.
func (w *workspace) runCountingReads(args ...string) (commandResult, int64) {
	w.Helper()
	cmd := w.newCommand(args...)
	cmd.Args = append([]string{"sh", "-c", `"$@"; status=$?; cat /proc/$$/io >io; exit $status`, "sh", cmd.Path}, args...)
	cmd.Path = "/bin/sh"
	got := w.runToExit(cmd)
	return got, bytesReadAccordingTo(w.T, filepath.Join(w.dir, "io"))
}

func skipWithoutReadCounters(t *testing.T) {
	if _, err := os.Stat("/proc/self/io"); err != nil {
		t.Skip("the kernel doesn't count the bytes that a process reads")
	}
}

func wantProportionalReads(t *testing.T, what string, bytesByFailures map[int]int64) {
	t.Helper()
	few, many := bytesByFailures[fewFailures], bytesByFailures[manyFailures]
	t.Logf("%s read %d bytes for %d failures, and %d for %d", what, few, fewFailures, many, manyFailures)
	if many > maxReadGrowth*few {
		t.Errorf("%s read %d times as much for ten times as many failures", what, many/few)
	}
}

// wantFewLeases checks the number of accepted leases. A failure needs one for the records before it and one for its
// dead letter, and it may leave a short range that needs a third. The others let batches grow and shrink.
func wantFewLeases(t *testing.T, leases int64, failures int) {
	t.Helper()
	t.Logf("%d leases for %d failures", leases, failures)
	if limit := int64(4*failures + 100); leases > limit {
		t.Errorf("%d failures needed %d leases, want at most %d", failures, leases, limit)
	}
}

func TestFailureCost_GrowsWithNumberOfFailures(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	skipWithoutReadCounters(t)
	t.Parallel()
	for _, extension := range failureCostExtensions {
		for _, stage := range []string{"function: rare-failures", "python: rare.py:each"} {
			t.Run(extension+"/"+stage, func(t *testing.T) {
				w := newFlakyFunctionWorkspace(t, "", map[string]string{"rare.py": rareFailuresPythonModule})
				runBytes, retryBytes := map[int]int64{}, map[int]int64{}
				for _, failures := range []int{fewFailures, manyFailures} {
					w.writeFile("job.yaml", "source: {files: ["+w.writeNumberedInput(failures, extension)+"]}\nstages: [{"+stage+"}]\n")
					var got commandResult
					got, runBytes[failures] = w.runCountingReads("run", "job.yaml", "--slots", "2", "--retries", "0", "--max-bad", "1%", "--json")
					w.wantIDs(got, failures, false)
					wantFewLeases(t, w.parseSummary(got).GetJob().GetStats().GetBatchesDone(), failures)

					w.writeFile("fixed", "")
					got, retryBytes[failures] = w.runCountingReads("retry")
					w.wantIDs(got, failures, true)
					must.OK(t, os.Remove(filepath.Join(w.dir, "fixed")))
				}
				wantProportionalReads(t, "the run", runBytes)
				wantProportionalReads(t, "the retry", retryBytes)
			})
		}
	}
}

// Each failed record is also called on the other host. That call is its retry if the retry was postponed, and otherwise
// its extra attempt.
func TestFailureCost_GrowsWithNumberOfFailuresOnTwoHosts(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	skipWithoutReadCounters(t)
	t.Parallel()
	for _, extension := range failureCostExtensions {
		t.Run(extension, func(t *testing.T) {
			c := newWorkspace(t, nil).startCluster()
			workers := []*serverProcess{c.startWorker("w1", "--host", "h1"), c.startWorker("w2", "--host", "h2")}
			bytesReadByWorkers := func() (total int64) {
				for _, worker := range workers {
					total += bytesReadByProcessTree(t, strconv.Itoa(worker.Cmd.Process.Pid))
				}
				return total
			}

			bytesByFailures := map[int]int64{}
			for _, failures := range []int{fewFailures, manyFailures} {
				input := c.writeNumberedInput(failures, extension)
				before := bytesReadByWorkers()
				id := c.submit("--function", "rare-failures", "--retries", "1", "--max-bad", "1%", input)
				c.want(c.runClient("get", "--watch", id), 0, "", fmt.Sprint(failures, " bad records were sent to the dead letters"))
				bytesByFailures[failures] = bytesReadByWorkers() - before

				c.wantIDs(c.runClient("result", id), failures, false)
				stats := c.getJob(id).GetStats()
				wantFewLeases(t, stats.GetBatchesDone(), failures)
				if retries := int(stats.GetRetries()); retries < failures || retries > 2*failures {
					t.Errorf("%d failures had %d retries, want one each and at most one extra attempt", failures, retries)
				}
			}
			wantProportionalReads(t, "the workers", bytesByFailures)
		})
	}
}
