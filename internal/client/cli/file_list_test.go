package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// fileCountAboveInlineLimit is a number of files that is too large to list in a plan, so they go into a file list in
// the store.
const fileCountAboveInlineLimit = protocol.MaxInlineFiles + 100

// newManyFilesWorkspace creates a workspace with many input files, each with one line of numbers. The script
// failOnListedLinesScript fails on one of these files.
func newManyFilesWorkspace(t *testing.T) *workspace {
	files := map[string]string{"broken": "n1050\n", "picky.sh": failOnListedLinesScript}
	for i := range fileCountAboveInlineLimit {
		files[fmt.Sprintf("in/%04d.txt", i)] = fmt.Sprintf("n%04d\n", i)
	}
	return newWorkspace(t, files)
}

func TestFileList_IsReadByLocalRun(t *testing.T) {
	skipWithoutSQL(t)
	w := newManyFilesWorkspace(t)
	w.want(w.run("", "run", "-q", "--output-format", "csv", "--sql", "SELECT line FROM input", "in"), 0, "line\n"+numberedLines(fileCountAboveInlineLimit))
	w.want(w.run("", "run", "-q", "--output-format", "csv", "--sql", "SELECT filename FROM input WHERE line = 'n1077'", "in"), 0, "filename\nin/1077.txt\n")
	if got := w.run("", "run", "--explain", "--command", "cat", "in"); !strings.Contains(got.stdout, "1,100 files") {
		t.Errorf("%+v", got)
	}
}

// The job's input files are stored in a file list. After the coordinator restarts, one of the job's dead letters
// can still be replayed and retried. The retry ignores a file that was added in the meantime, and fails if a file
// has changed.
func TestFileList_IsReusedByRetryAfterRestart(t *testing.T) {
	longtest.SkipCostly(t)
	ports, err := harness.FreePorts(2)
	if err != nil {
		t.Fatal(err)
	}
	c := newManyFilesWorkspace(t).startCluster("--store", "jobs", "--listen", "127.0.0.1:"+ports[0], "--gossip", "127.0.0.1:"+ports[1])
	c.startWorker("w1")
	submit := func(folder string) string {
		id := c.submit("--max-bad", "1", "--retries", "0", "--batch", "200files", "--command", c.scriptCommand("picky.sh"), "--output", folder, "in")
		c.want(c.runClient("get", "--watch", id), 0, "", "1 bad record was sent to the dead letters", "1050.txt")
		return id
	}
	id, other := submit("out"), submit("other")
	if got := c.readPartFiles(filepath.Join(c.dir, "out")); got != strings.Replace(numberedLines(fileCountAboveInlineLimit), "n1050\n", "", 1) {
		t.Errorf("the output is %q", got)
	}
	c.restartCoordinator("--store", "jobs")
	c.writePrivateFile("broken", "none\n")
	c.writePrivateFile("in/0500a.txt", "added\n")
	c.want(c.runClient("replay", id, "letter", "1"), 0, "n1050\n")
	folder := filepath.Join(c.dir, "out")
	c.want(c.runClient("retry", id), 0, "1 record was retried: 1 succeeded, 0 dead-lettered again; their output is in "+folder+"\n")
	if got := c.readPartFiles(folder); got != strings.Replace(numberedLines(fileCountAboveInlineLimit), "n1050\n", "", 1)+"n1050\n" {
		t.Errorf("the retry's output is %q", got)
	}
	c.writePrivateFile("in/0700.txt", "changed\n")
	c.want(c.runClient("retry", other), 1, "", "the input has changed")
}

// The test first fails the job with a bad record, so that a new worker can continue the job after the file list is
// damaged.
func TestFileList_CorruptionFailsOnlyItsJob(t *testing.T) {
	longtest.SkipCostly(t)
	c := newManyFilesWorkspace(t).startCluster("--store", "store")
	first := c.startWorker("w1", "--slots", "1")
	job := []string{"--retries", "0", "--batch", "600files", "--command", c.scriptCommand("picky.sh"), "in"}
	id := c.submit(job...)
	c.want(c.runClient("get", "--watch", id), 1, "", "it breaks", "/in/10")
	first.Signal(syscall.SIGTERM) // stop this worker, because it has cached the intact file list
	first.waitForExit()
	lists, err := filepath.Glob(filepath.Join(c.dir, "store/jobs/*/files/*"))
	if err != nil || len(lists) != 1 {
		t.Fatalf("the lists are %v, %v", lists, err)
	}
	if err := os.Truncate(lists[0], 1000); err != nil {
		t.Fatal(err)
	}
	if got := c.run("", "admin", "store", "check", "store"); got.exitStatus != 1 || !strings.Contains(got.stdout+got.stderr, "/files/") {
		t.Errorf("the check says %+v", got)
	}
	c.writePrivateFile("broken", "none\n")
	c.startWorker("w2")
	c.want(c.runClient("retry", id), 1, "", "/files/", "in the store is damaged", "submit the job again")
	c.want(c.runClient("result", "-q", c.submit(job...)), 0, numberedLines(fileCountAboveInlineLimit))
}

// When a job restarts with a wider column type, it creates a second file list.
func TestFileList_SupportsRestartWithWiderType(t *testing.T) {
	skipWithoutSQL(t)
	files := map[string]string{}
	for i := range fileCountAboveInlineLimit {
		files[fmt.Sprintf("in/%04d.csv", i)] = "note,v\na,1\n"
	}
	files["in/1077.csv"] = csvWithValuesAfterSample("0", "1.5")
	w := newWorkspace(t, files)
	w.want(w.run("", "run", "--output-format", "csv", "--sql", "SELECT sum(v) AS s FROM input", "in"), 0, fmt.Sprintf("s\n%d.5\n", fileCountAboveInlineLimit), "the job started again", "1077.csv")
}

// The job's spec, the context of its first stage, and its last lease are each too large for a message. They must
// be passed through the store.
func TestLargeJob_OversizedMessagesGoThroughStore(t *testing.T) {
	longtest.SkipCostly(t)
	padding := strings.Repeat("x", 100<<10)
	env := fmt.Sprintf("{A: %s, B: %[1]s, C: %[1]s, D: %[1]s, E: %[1]s, F: %[1]s}", padding)
	c := newWorkspace(t, map[string]string{"job.yaml": "source: {range: {to: 12}}\nbatch: {batches: 12}\nretries: 0\nstages:\n" +
		"  - {command: 'echo $F | cut -c -49999', command_options: {shell: true, env: " + env + "}}\n" +
		"  - {command: 'wc -c; test -e fixed', command_options: {shell: true}, exchange: collect}\n",
	}).startCluster("--store", "store")
	first := c.startWorker("w1")
	id, other := c.submit("job.yaml"), c.submit("job.yaml")
	c.want(c.runClient("get", "--watch", id), 1, "", "exited with status 1")
	c.want(c.runClient("get", "--watch", other), 1, "", "exited with status 1")
	c.writePrivateFile("fixed", "")
	c.want(c.runClient("retry", "-q", id), 0, "")
	c.want(c.runClient("result", "-q", id), 0, "600000\n")
	if leases, err := filepath.Glob(filepath.Join(c.dir, "store/jobs/2/stage-2/overflow-*")); len(leases) != 1 {
		t.Errorf("the stored leases are %v, %v", leases, err)
	}

	first.Signal(syscall.SIGTERM)
	first.waitForExit()
	objects, err := filepath.Glob(filepath.Join(c.dir, "store/jobs/2/overflow-*"))
	if err != nil || len(objects) != 1 {
		t.Fatalf("the stored spec is %v, %v", objects, err)
	}
	for _, object := range objects {
		if err := os.Truncate(object, 1000); err != nil {
			t.Fatal(err)
		}
	}
	if got := c.run("", "admin", "store", "check", "store"); got.exitStatus != 1 || !strings.Contains(got.stdout+got.stderr, "/overflow-") {
		t.Errorf("the check says %+v", got)
	}
	c.startWorker("w2")
	c.want(c.runClient("retry", other), 1, "", "/overflow-", "in the store is damaged", "submit the job again")
}

// The job and its plan are each too large for gRPC to read in one piece.
func TestLargeJob_SpecAndPlanAreSentInChunks(t *testing.T) {
	longtest.SkipCostly(t)
	job := "source: {records: [a, b]}\nstages:\n"
	for range 8 {
		job += "- command: cat\n  command_options:\n    env:\n"
		for i := range 6 {
			job += fmt.Sprintf("      V%d: %s\n", i, strings.Repeat("x", 100<<10))
		}
	}
	c := newWorkspace(t, map[string]string{"job.yaml": job}).startCluster()
	c.startWorker("w1")
	c.want(c.runClient("submit", "-q", "--wait", "job.yaml"), 0, "a\nb\n")
}
