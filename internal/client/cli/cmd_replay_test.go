package cli

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// printBatchEnvScript prints its batch's environment variables. It fails if the input has a negative number.
const printBatchEnvScript = `vars="$MILLRACE_JOB $MILLRACE_STAGE $MILLRACE_BATCH $MILLRACE_ATTEMPT $MILLRACE_POSITION $MILLRACE_FILE"
lines=$(cat)
case "$lines" in *-1*) echo "$vars" >&2; exit 3;; esac
echo "$vars"; echo "$lines"
`

// startClusterWithFailingCSV starts a cluster, and returns the flags of a job that runs printBatchEnvScript. One record
// in a.csv makes the script fail.
func startClusterWithFailingCSV(t *testing.T) (c *testCluster, job []string) {
	rows := strings.Repeat("x;1\n", 300)
	c = newWorkspace(t, map[string]string{"a.csv": "k;v\n" + rows + "y;-1\n" + rows, "env.sh": printBatchEnvScript}).startCluster()
	c.startWorker("w1")
	return c, []string{"--csv-delimiter", ";", "--csv-header", "--retries", "1", "--command", c.scriptCommand("env.sh")}
}

// quotedProgramStderr returns the line of the program's standard error that a failure report quotes.
func quotedProgramStderr(stderr string) string {
	_, first, _ := strings.Cut(stderr, "status 3: ")
	first, _, _ = strings.Cut(first, "\n")
	first, _, _ = strings.Cut(first, " (")
	return first
}

// A replayed batch fails as it did on the worker, with the same input and environment. After a fix,
// the replay prints its output.
func TestReplay_ReproducesBatchThatFailedJob(t *testing.T) {
	c, job := startClusterWithFailingCSV(t)
	id := c.submit(append(job, "a.csv")...)
	ended, replayed := c.runClient("get", "--watch", id), c.runClient("replay", id)
	// The watcher may also have seen the first attempt fail.
	_, report, _ := strings.Cut(ended.stderr, "the job failed")
	first := quotedProgramStderr(report)
	c.want(replayed, 1, "", "the batch failed", "status 3")
	if again := quotedProgramStderr(replayed.stderr); first == "" || again != first || !strings.HasPrefix(first, id+" ") || !strings.HasSuffix(first, "/a.csv") {
		t.Errorf("first it printed %q, and then %q", first, again)
	}
	c.writePrivateFile("env.sh", "cat\n")
	if got := c.runClient("replay", id); got.exitStatus != 0 || !strings.HasPrefix(got.stdout, "k;v\n") || !strings.Contains(got.stdout, "y;-1\n") {
		t.Errorf("after the fix: %+v", got)
	}
}

// A dead letter can be replayed even if its input file is gone.
func TestReplay_RunsDeadLetterWithoutInputFile(t *testing.T) {
	c, job := startClusterWithFailingCSV(t)
	id := c.submit(append(job, "--max-bad", "1", "--batch", "1/1", "a.csv")...)
	c.want(c.runClient("get", "--watch", "-q", id), 0, "")
	first := quotedProgramStderr(c.runClient("dead", "show", id).stdout)
	replayed := c.runClient("replay", id, "letter", "1")
	c.want(replayed, 1, "", "the batch failed", "status 3")
	if again := quotedProgramStderr(replayed.stderr); first == "" || again != first {
		t.Errorf("first it printed %q, and then %q", first, again)
	}
	if err := os.Remove(filepath.Join(c.dir, "a.csv")); err != nil {
		t.Fatal(err)
	}
	if again := quotedProgramStderr(c.runClient("replay", id, "letter", "1").stderr); again != first {
		t.Errorf("without its file it printed %q", again)
	}
	c.writePrivateFile("env.sh", "cat; echo $MILLRACE_FILE\n")
	c.want(c.runClient("replay", id, "letter", "1"), 0, "k;v\ny;-1\n"+filepath.Join(c.dir, "a.csv")+"\n")
	c.want(c.runClient("replay", id, "letter", "2"), 1, "", "there is no record 2")
}

func TestReplay_KeepsDeadLetterOffset(t *testing.T) {
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"a.csv": "k,v\nx,1\nx,2\ny\nx,3\n", "a.jsonl.gz": gzipped("{\"v\":1}\n{broken\n")}).startCluster()
	c.startWorker("w1")
	for file, want := range map[string]string{"a.csv": "a.csv at offset 12:", "a.jsonl.gz": "a.jsonl.gz at offset 8:"} {
		id := c.submit("--max-bad", "1", "--sql", "SELECT sum(v) FROM input", file)
		c.want(c.runClient("get", "--watch", "-q", id), 0, "")
		c.want(c.runClient("replay", id, "letter", "1"), 1, "", want)
	}
}

// Any range of the input can be replayed. The job's output folder doesn't change.
func TestReplay_RunsByteRangeOfFile(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"a.txt": numberedLines(100), "b.txt": "b\n"}).startCluster()
	c.startWorker("w1")
	id := c.submit("--command", "cat", "--output", "out", "a.txt", "b.txt")
	c.want(c.runClient("get", "--watch", "-q", id), 0, "")
	before := c.readPartFiles(filepath.Join(c.dir, "out"))
	a := filepath.Join(c.dir, "a.txt")
	c.want(c.runClient("replay", id, a+":12-24"), 0, "n0002\nn0003\n")
	c.want(c.runClient("replay", id, "b.txt"), 0, "b\n")
	c.want(c.runClient("replay", id), 1, "", "no batch of job "+id+" has failed")
	c.want(c.runClient("replay", id, "12-24"), 2, "", "reads 2 files")
	c.want(c.runClient("replay", id, a+":12-700"), 2, "", "the file goes from 0 to 600")
	c.want(c.runClient("replay", id, "c.txt"), 2, "", "does not read that")
	if after := c.readPartFiles(filepath.Join(c.dir, "out")); after != before || after != numberedLines(100)+"b\n" {
		t.Errorf("the sink has %q, and had %q", after, before)
	}
	query := c.submit("--sql", "SELECT upper(line) AS up FROM input", "b.txt")
	c.want(c.runClient("get", "--watch", "-q", query), 0, "")
	c.want(c.runClient("replay", query, "0-2"), 0, "up\nB\n")
}

// A replay reads uploaded files from the coordinator's store, as long as the store still has them.
func TestReplay_ReadsUploadedFiles(t *testing.T) {
	c := newWorkspace(t, map[string]string{"a.txt": "one\ntwo\n"}).startCluster()
	c.startWorker("w1")
	id := c.submit("--upload", "--max-bad", "1", "--retries", "0", "--shell", "--command", "if grep two; then exit 1; fi", "a.txt")
	c.want(c.runClient("get", "--watch", "-q", id), 0, "")
	if err := os.Remove(filepath.Join(c.dir, "a.txt")); err != nil {
		t.Fatal(err)
	}
	c.want(c.runClient("replay", id, "letter", "1"), 1, "", "the batch failed", "status 1")
	c.want(c.runClient("replay", id, "a.txt:0-4"), 0, "")
}

// A batch of a later stage can't be replayed after the job has ended, because its input is deleted then.
func TestReplay_RejectsDeletedInputAndBadArguments(t *testing.T) {
	skipWithoutSQL(t)
	c := startClusterWithBooks(t)
	c.writePrivateFile("two.yaml", "source: {files: ['books/*.txt']}\nretries: 0\nstages:\n  - command: cat\n    name: first\n  - sql: SELECT CASE WHEN median(length(line)) > 0 THEN error('no') END AS x FROM input\n")
	id := c.submit("two.yaml")
	c.want(c.runClient("get", "--watch", "-q", id), 1, "")
	c.want(c.runClient("replay", id), 1, "", "the output of stage first", "while the job is running")
	c.want(c.runClient("replay"), 2, "", "which job?")
	c.want(c.runClient("replay", id, "letter", "x"), 2, "", "not a record number")
}

// A failing batch of a later stage can be replayed while its job is paused. Its input comes from
// the coordinator.
func TestReplay_RunsLaterStageOfPausedJob(t *testing.T) {
	c := startClusterWithBooks(t)
	c.writePrivateFile("two.yaml", "source: {files: ['books/*.txt']}\nretries: 100\nstages:\n  - command: head -c 100000 /dev/zero\n"+
		"  - command: wc -c; test -e fixed\n    command_options: {shell: true}\n    exchange: collect\n")
	id := c.submit("two.yaml")
	c.pollJobUntil(id, func(j *pb.Job) bool { return j.GetStats().GetRetries() > 0 })
	c.want(c.runClient("pause", id), 0, id+" paused\n")
	c.want(c.runClient("replay", id), 1, "", "the batch failed", "exited with status 1")
	c.writePrivateFile("fixed", "")
	c.want(c.runClient("replay", id), 0, "200001\n") // two outputs of 100,000 bytes, and a newline between them
	c.want(c.runClient("cancel", id), 0, id+" cancelled\n")
}

func TestReplay_RequiresTrustForOtherUsersJob(t *testing.T) {
	c := startTLSCluster(t)
	c.writeTokenFile("anna.token", "--role", "client", "--name", "anna")
	c.mustStdout(c.runClient("login", "anna.token"))
	id := c.mustStdout(c.runClient("submit", "--command", "wc", "books/a.txt"))
	c.want(c.runClient("replay", "--pki", "pki", id), 1, "", "belongs to anna", "--trust")
	own, trusted := c.runClient("replay", id), c.runClient("replay", "--pki", "pki", "--trust", id)
	if strings.Contains(own.stderr+trusted.stderr, "--trust") {
		t.Errorf("refused: %+v, %+v", own, trusted)
	}
}
