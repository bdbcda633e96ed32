package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// failOnListedLinesScript fails on certain input lines. The file "broken" in the script's folder lists these lines.
const failOnListedLinesScript = `lines=$(cat; echo .)
if printf %s "${lines%.}" | grep -q -F -f "$(dirname "$0")/broken"; then echo 'it breaks' >&2; exit 3; fi
printf %s "${lines%.}"
`

// numberedLines returns n numbered lines.
func numberedLines(n int) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintf(&b, "n%04d\n", i)
	}
	return b.String()
}

// startClusterWithTwoBadLines returns a cluster with an input of 400 lines. The script failOnListedLinesScript fails on
// two of these lines.
func startClusterWithTwoBadLines(t *testing.T, args ...string) *testCluster {
	c := newWorkspace(t, map[string]string{
		"a.txt": numberedLines(400), "broken": "n0123\nn0321\n", "picky.sh": failOnListedLinesScript,
	}).startCluster(args...)
	c.startWorker("w1")
	return c
}

// submitJobWithTwoBadLines runs failOnListedLinesScript on the input, and waits until the job is done. Failing lines
// are dead-lettered.
func (c *testCluster) submitJobWithTwoBadLines(args ...string) string {
	c.Helper()
	id := c.submit(append([]string{"--max-bad", "9", "--retries", "0", "--batch", "2files", "--command", c.scriptCommand("picky.sh"), "?.txt"}, args...)...)
	c.want(c.runClient("get", "--watch", id), 0, "", "2 bad records were sent to the dead letters")
	return id
}

// A retried record that succeeds appears at its original position in the result. A record that fails again can be
// retried again.
func TestRetry_PutsRecordsAtOriginalPositions(t *testing.T) {
	longtest.SkipCostly(t)
	c := startClusterWithTwoBadLines(t)
	id := c.submitJobWithTwoBadLines()
	c.writePrivateFile("broken", "n0321\n")
	c.want(c.runClient("retry", id), 0, "2 records were retried: 1 succeeded, 1 dead-lettered again; for the full result, run: millrace result "+id+"\n", "1 bad record was sent to the dead letters", "n0321")
	c.want(c.runClient("result", id), 0, strings.Replace(numberedLines(400), "n0321\n", "", 1), "1 bad record was sent to the dead letters")
	c.writePrivateFile("broken", "none\n")
	summary := &pb.Summary{}
	c.decodeProtoJSON(c.mustStdout(c.runClient("retry", "--json", id)), summary)
	if retry := summary.GetRetry(); summary.GetJob().GetId() != id || retry.GetRecords() != 1 || retry.GetSucceeded() != 1 {
		t.Errorf("the summary is %v", summary)
	}
	c.want(c.runClient("result", id), 0, numberedLines(400))
	c.want(c.runClient("retry", id), 1, "", "job "+id+" is complete")
	c.want(c.runClient("get", "--watch", id), 0, "", "done in")
}

// An aggregate includes the retried records, even after a restart of the coordinator.
func TestRetry_UpdatesAggregateAfterRestart(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	ports, err := harness.FreePorts(2) // fixed ports, for the restart
	if err != nil {
		t.Fatal(err)
	}
	c := startClusterWithTwoBadLines(t, "--store", "jobs", "--listen", "127.0.0.1:"+ports[0], "--gossip", "127.0.0.1:"+ports[1])
	c.writePrivateFile("sum.yaml", "source: {files: [a.txt]}\nbatch: {batches: 1}\nlimits: {max_bad: 9}\nretries: 0\nstages:\n"+
		"  - command: "+c.scriptCommand("picky.sh")+"\n  - sql: SELECT count(*) AS n, max(line) AS last FROM input\n")
	id := c.submit("sum.yaml", "--output-format", "csv")
	c.want(c.runClient("get", "--watch", id), 0, "", "2 bad records were sent to the dead letters")
	c.want(c.runClient("result", id), 0, "n,last\n398,n0399\n", "2 bad records were sent to the dead letters")
	c.writePrivateFile("broken", "none\n")
	c.restartCoordinator("--store", "jobs")
	c.want(c.runClient("retry", id), 0, "2 records were retried: 2 succeeded, 0 dead-lettered again; for the full result, run: millrace result "+id+"\n")
	c.want(c.runClient("result", id), 0, "n,last\n400,n0399\n")
}

// restartCoordinator stops the coordinator, and starts a new one on the same ports.
func (c *testCluster) restartCoordinator(args ...string) {
	c.Helper()
	at, gossip := c.coordinator.startupInfo["listen"], c.coordinator.startupInfo["gossip"]
	c.coordinator.Signal(syscall.SIGTERM)
	if got := c.coordinator.waitForExit(); got.exitStatus != 0 {
		c.Fatalf("the coordinator ends with %+v", got)
	}
	c.coordinator = c.startServer(append([]string{"coordinator", "--listen", at, "--gossip", gossip}, args...)...)
}

func TestRetry_AddsRecordsToOutputFolder(t *testing.T) {
	longtest.SkipCostly(t)
	c := startClusterWithTwoBadLines(t)
	id := c.submitJobWithTwoBadLines("--output", "out")
	c.writePrivateFile("broken", "n0321\n")
	c.writePrivateFile("0.txt", "it has come since\n")
	out := filepath.Join(c.dir, "out")
	c.want(c.runClient("retry", id), 0, "2 records were retried: 1 succeeded, 1 dead-lettered again; their output is in "+out+"\n")
	c.writePrivateFile("broken", "none\n")
	c.want(c.runClient("retry", id), 0, "1 record was retried: 1 succeeded, 0 dead-lettered again; their output is in "+out+"\n")
	if got := c.readPartFiles(out); got != strings.NewReplacer("n0123\n", "", "n0321\n", "").Replace(numberedLines(400))+"n0123\nn0321\n" {
		t.Errorf("the folder has %q", got)
	}
}

// readPartFiles returns the concatenated files of an output folder.
func (c *testCluster) readPartFiles(folder string) string {
	c.Helper()
	names, err := filepath.Glob(filepath.Join(folder, "part-*"))
	if err != nil {
		c.Fatal(err)
	}
	var all strings.Builder
	for _, name := range names {
		text, err := os.ReadFile(name)
		if err != nil {
			c.Fatal(err)
		}
		all.Write(text)
	}
	return all.String()
}

// A retry that fails changes nothing, and says why.
func TestRetry_FailureLeavesResultUnchanged(t *testing.T) {
	longtest.SkipCostly(t)
	c := startClusterWithTwoBadLines(t)
	id := c.submitJobWithTwoBadLines()
	before := c.runClient("result", id)
	if err := os.Remove(filepath.Join(c.dir, "a.txt")); err != nil {
		t.Fatal(err)
	}
	c.want(c.runClient("retry", id), 1, "", "the retry failed", "a.txt", "is unchanged")
	c.want(c.runClient("result", id), 0, before.stdout, "2 bad records were sent to the dead letters", "the retry failed")
	if got := c.runClient("get", id); !strings.Contains(got.stdout, "state     failed") || !strings.Contains(got.stdout, "the result is unchanged") {
		t.Errorf("get prints %+v", got)
	}
	c.writePrivateFile("a.txt", numberedLines(400)) // a rewritten file counts as a different file
	c.want(c.runClient("retry", id), 1, "", "the retry failed", "a.txt")
}

// The error says why a job has nothing to retry.
func TestRetry_ExplainsWhyNothingIsRetriable(t *testing.T) {
	longtest.SkipCostly(t)
	c := startClusterWithBooks(t)
	id := c.submit("--command", "cat", "books/a.txt")
	c.runClient("get", "--watch", "-q", id)
	c.want(c.runClient("retry", id), 1, "", "is complete")
	failed := c.submit("--command", "false", "--retries", "0", "--keep", "0", "--output", "out", "books/a.txt")
	c.runClient("get", "--watch", "-q", failed)
	c.want(c.runClient("retry", failed), 1, "", "has kept no results")
	c.want(c.runClient("retry", "nonsense"), 1, "", "nonsense")
}

// invocationLoggingArgs returns the flags of a job whose program logs each of its invocations. The program fails on
// 3.txt until the file "fixed" exists.
func invocationLoggingArgs(dir string) []string {
	return []string{"--max-bad", "0", "--concurrency", "1", "--shell", "--command",
		"cd '" + dir + "'; x=$(cat); echo $x >>ran; [ \"$(echo $x)\" != 'c d' -o -e fixed ] && echo $x", "?.txt"}
}

var fourTextFiles = map[string]string{"1.txt": "a\n", "2.txt": "b\n", "3.txt": "c\nd\n", "4.txt": "e\n"}

// wantOnlyFailedFileRerun checks that the program ran twice on the whole of the failed file, and once on each other
// file.
func wantOnlyFailedFileRerun(t *testing.T, dir string) {
	t.Helper()
	if ran, err := os.ReadFile(filepath.Join(dir, "ran")); string(ran) != "a\nb\nc d\nc d\ne\n" {
		t.Errorf("the program ran on %q (%v)", ran, err)
	}
}

// A failed job keeps its uploads and its finished output files, also across a restart.
func TestRetry_ContinuesFailedJobAfterRestart(t *testing.T) {
	longtest.SkipCostly(t)
	ports, err := harness.FreePorts(2)
	if err != nil {
		t.Fatal(err)
	}
	c := newWorkspace(t, fourTextFiles).startCluster("--store", "jobs", "--listen", "127.0.0.1:"+ports[0], "--gossip", "127.0.0.1:"+ports[1])
	c.startWorker("w1")
	id := c.submit(append(invocationLoggingArgs(c.dir), "--upload", "--output", "out")...)
	c.want(c.runClient("get", "--watch", id), 1, "", "millrace retry "+id)
	c.restartCoordinator("--store", "jobs")
	c.writePrivateFile("fixed", "")
	c.want(c.runClient("retry", id), 0, "", "done in")
	if got := c.readPartFiles(filepath.Join(c.dir, "out")); got != "a\nb\nc d\ne\n" {
		t.Errorf("the result is %q", got)
	}
	wantOnlyFailedFileRerun(t, c.dir)
}

// A retry never uses an old plan to read a changed file.
func TestRetry_RejectsOrReplansChangedInput(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, fourTextFiles).startCluster()
	c.startWorker("w1")
	args := invocationLoggingArgs(c.dir)
	some, none := c.submit(args...), c.submit(append(args[2:len(args)-1], "3.txt", "--output", "out")...)
	c.want(c.runClient("get", "--watch", some), 1, "", "millrace retry")
	c.want(c.runClient("get", "--watch", none), 1, "", "millrace retry")
	c.writePrivateFile("3.txt", "changed\n")
	c.want(c.runClient("retry", some), 1, "", "3.txt has changed")
	c.want(c.runClient("retry", none), 0, "", "done in") // this job had no finished batch, so it is planned again
	if got := c.readPartFiles(filepath.Join(c.dir, "out")); got != "changed\n" {
		t.Errorf("the result is %q", got)
	}
}
