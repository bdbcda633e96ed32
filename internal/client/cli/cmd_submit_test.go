package cli

import (
	"bufio"
	"bytes"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestSubmit_JobCanBeFetchedAndRemovedLater(t *testing.T) {
	c := startClusterWithBooks(t)
	id := c.submit("--name", "count", "--command", "wc -w", "books/**/*.txt")
	c.want(c.runClient("get", "--watch", id), 0, "", "done in", "3 files")
	for range 2 { // a kept result can be read repeatedly
		c.want(c.runClient("result", id), 0, "3\n1\n3\n")
	}
	if job := c.getJob(id); job.State != pb.JobState_JOB_STATE_DONE || job.Name != "count" || job.Stats.BatchesDone != 3 || !job.Kept || job.Expires == nil {
		t.Errorf("%+v", job)
	}
	got := c.runClient("get", id)
	for _, said := range []string{"job       " + id + "\n", "state     done\n", "3 done", "kept until"} {
		if !strings.Contains(got.stdout, said) {
			t.Errorf("%q is not said: %+v", said, got)
		}
	}
	if got := c.runClient("list"); !strings.Contains(got.stdout, id+"  count") {
		t.Errorf("%+v", got)
	}
	if got := c.runClient("get", "--explain", id); got.exitStatus != 0 || !strings.Contains(got.stdout, "command wc -w") {
		t.Errorf("%+v", got)
	}
	c.want(c.runClient("rm", id), 0, id+" removed\n")
	c.want(c.runClient("get", id), 1, "", id)
	c.want(c.runClient("result", id), 1, "", id)
}

func TestSubmit_SameKeyReturnsSameJob(t *testing.T) {
	c := startClusterWithBooks(t)
	args := []string{"--key", "nightly", "--command", "cat", "books/a.txt"}
	if one, other := c.submit(args...), c.submit(args...); one != other {
		t.Errorf("%s and %s", one, other)
	}
	c.want(c.runClient("submit", "--key", "nightly", "--command", "wc", "books/a.txt"), 2, "", "nightly")
}

// A job on a cluster has the same output and exit status as a local run.
func TestSubmit_WaitMatchesLocalRun(t *testing.T) {
	longtest.SkipCostly(t)
	c := startClusterWithBooks(t)
	c.writePrivateFile("job.yaml", "source: {range: {to: 100}}\nstages: [{command: wc -l}]\nbatch: {batches: 4}\n")
	for _, args := range [][]string{
		{"--command", "wc -w", "books/**/*.txt"},
		{"--command", "wc -w", "books/deep", "./books/a.txt"},
		{"--function", "upper", "books/a.txt", "books/b.txt"},
		{"--function", "words", "books"},
		{"--function", "words", "--output-format", "json", "books"},
		{"--warm", "--command", "cat", "books/a.txt"},
		{"--shell", "--command", "sort | head -n 1", "books/a.txt"},
		{"job.yaml"},
		{"job.yaml", "--batch", "1/2"},
		{"--retries", "0", "--shell", "--command", "echo for you >&2; exit 3", "books/a.txt"},
		{"--command", "cat", "nowhere/*.txt"},
		{"--command", "cat"},
		{"--command", "cat", "--output-format", "xml", "books"},
		{"--command", "cat", "--batch", "1/-1", "books"},
	} {
		want := c.run("", append([]string{"run", "-q"}, args...)...)
		got := c.runClient(append([]string{"submit", "--wait", "-q"}, args...)...)
		if got.exitStatus != want.exitStatus || got.stdout != want.stdout {
			t.Errorf("%v: status %d, want %d; output:\n%s\nwant:\n%s\nerrors:\n%s", args, got.exitStatus, want.exitStatus, got.stdout, want.stdout, got.stderr)
		}
	}
}

func TestSubmit_SQLResultIsReadableInAnyFormat(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	c := startClusterWithBooks(t)
	c.writePrivateFile("a.csv", "k,v,d\nx,1,2024-01-31\ny,2,2024-02-01\nx,3,\n")
	const query = "SELECT k, sum(v) AS s, avg(v) AS m, min(d) AS d, sum(v)::HUGEINT * 10^20 AS big FROM input GROUP BY k ORDER BY k"
	for _, more := range [][]string{nil, {"--output-format", "csv"}, {"--output-format", "json"}, {"--output-format", "table"}} {
		args := append([]string{"-q", "--sql", query, "a.csv"}, more...)
		want := c.run("", append([]string{"run"}, args...)...)
		c.want(c.runClient(append([]string{"submit", "--wait"}, args...)...), 0, want.stdout)
	}
	id := c.submit("--sql", query, "a.csv") // without --output-format, the result can be read in any format
	for _, format := range []string{"csv", "json", "table", "parquet"} {
		want := c.run("", "run", "-q", "--sql", query, "a.csv", "--output-format", format)
		got := c.runClient("result", id, "--output-format", format)
		if got.exitStatus != 0 || format != "parquet" && got.stdout != want.stdout || !strings.HasPrefix(got.stdout, want.stdout[:4]) {
			t.Errorf("%s: %+v, want %+v", format, got, want)
		}
	}
	id = c.submit("--sql", query, "a.csv", "--output-format", "csv")
	c.want(c.runClient("result", id, "--output-format", "json"), 1, "", "is csv", "another --output-format")
}

func TestSubmit_WritesOutputFolder(t *testing.T) {
	c := startClusterWithBooks(t)
	c.want(c.runClient("submit", "--wait", "--command", "wc -w", "--output", "out", "books"), 0, "", "wrote 3 files (6 B) to "+filepath.Join(c.dir, "out"))
	if left := c.listFolder("out"); len(left) != 4 || !slices.Contains(left, "_SUCCESS") {
		t.Errorf("files: %v", left)
	}
	c.want(c.runClient("submit", "--wait", "--command", "wc -w", "--output", "out", "books"), 1, "", "out")
}

func TestSubmit_NamesOutputsAfterInputs(t *testing.T) {
	c := startClusterWithBooks(t)
	c.startWorker("w2")
	for range 2 {
		c.want(c.runClient("submit", "--wait", "--command", "wc -w", "--output", "out", "--output-name", "{dir}/{stem}.n", "--overwrite", "books"),
			0, "", "wrote 3 files (6 B) to "+filepath.Join(c.dir, "out"))
		c.wantCommittedFiles("out", map[string]string{"a.n": "3\n", "b.n": "1\n", "deep/c.n": "3\n"})
	}
}

func TestSubmit_ExplainLeavesNoJob(t *testing.T) {
	c := startClusterWithBooks(t)
	got := c.runClient("submit", "--explain", "--command", "wc -w", "books")
	if got.exitStatus != 0 || !strings.Contains(got.stdout, "3 files") || !strings.Contains(got.stdout, "command wc -w") {
		t.Errorf("%+v", got)
	}
	if got := c.runClient("list"); got.exitStatus != 0 || strings.Contains(got.stdout, "done") {
		t.Errorf("the job stays in the list: %+v", got)
	}
}

func TestSubmit_SendsSmallStdinInline(t *testing.T) {
	c := startClusterWithBooks(t)
	c.want(c.runClientWithStdin("a b\nc\n", "submit", "--wait", "-q", "--batch", "1/1", "--command", "wc -w", "-"), 0, "3\n")
	c.want(c.runClientWithStdin("a b\nc", "submit", "--wait", "-q", "--command", "cat", "-"), 0, "a b\nc\n")
	c.want(c.runClientWithStdin("\ufeffa\n", "submit", "--wait", "-q", "--command", "cat", "-"), 0, "\ufeffa\n")
	c.want(c.runClientWithStdin("\ufeffa\n", "submit", "--wait", "-q", "--each-line", "--command", "echo {}", "-"), 0, "a\n")
	many := strings.Repeat("x\n", 100_000)
	c.want(c.runClientWithStdin(many, "submit", "--wait", "-q", "--command", "wc -l", "-"), 0, "100000\n")
	c.want(c.runClientWithStdin(many, "submit", "--wait", "-q", "--batch", "1/2", "--command", "wc -l", "-"), 0, "50000\n50000\n")
	for stdin, args := range map[string][]string{
		"a,b\n1,2\n":                  {"--format", "csv", "-"},
		"a\n":                         {"books/a.txt", "-"},
		strings.Repeat("x\n", 1<<20):  {"-"},
		"":                            {"-"},
		"PAR1\x00\x00":                {"-"},
		strings.Repeat("y\n", 10_000): {"--input-compression", "gzip", "-"},
	} {
		got := c.runClientWithStdin(stdin, append([]string{"submit", "--command", "cat"}, args...)...)
		c.want(got, 2, "", "can't send standard input", "--upload", "millrace run")
	}
}

// Interrupting a command that waits for a job ends only the command. The job keeps running.
func TestInterrupt_StopsWaitingButNotJob(t *testing.T) {
	longtest.SkipCostly(t)
	c := startClusterWithBooks(t)
	for _, args := range [][]string{{"submit", "--wait", "--function", "nobody", "books/a.txt"}, {"get", "--watch"}} {
		if args[0] == "get" {
			args = append(args, c.submit("--function", "nobody", "books/a.txt"))
		}
		cmd := c.clientCommand(args...)
		got := c.signalOnStderrText(cmd, "waits: ", syscall.SIGINT)
		c.want(got, 130, "", "lacks the processor `function:nobody`", "still running", "millrace get --watch", "cancel")
		jobs := c.listJobs() // newest first
		if jobs[0].State != pb.JobState_JOB_STATE_PLANNING {
			t.Errorf("%+v", jobs)
		}
		c.want(c.runClient("cancel", jobs[0].Id, "--reason", "enough"), 0, jobs[0].Id+" cancelled\n")
		c.want(c.runClient("get", "--watch", jobs[0].Id), 1, "", "cancelled: enough")
		c.want(c.runClient("cancel", jobs[0].Id), 0, jobs[0].Id+" cancelled\n") // cancelling twice is no error
	}
}

func TestInterrupt_CancelsJobWithCancelOnInterrupt(t *testing.T) {
	longtest.Skip(t)
	c := startClusterWithBooks(t)
	cmd := c.clientCommand("submit", "--wait", "--cancel-on-interrupt", "--function", "nobody", "books/a.txt")
	c.want(c.signalOnStderrText(cmd, "waits: ", syscall.SIGTERM), 143, "", "interrupted")
	if jobs := c.listJobs(); len(jobs) != 1 || jobs[0].State != pb.JobState_JOB_STATE_CANCELLED {
		t.Errorf("%+v", jobs)
	}
}

func TestSubmit_SupportsDryRunAndReport(t *testing.T) {
	c := startClusterWithBooks(t)
	c.want(c.runClient("submit", "--dry-run", "--command", "echo", ":::", "a"), 0, "echo a\n")
	if jobs := c.listJobs(); len(jobs) != 0 {
		t.Errorf("a dry run has submitted %v", jobs)
	}
	c.want(c.runClient("submit", "-q", "--wait", "--max-memory", "256MiB", "--command", "wc -w", "books/a.txt"), 0, "3\n")
	id := c.listJobs()[0].GetId()
	if page := c.mustStdout(c.runClient("report", id, "-o", "-")); !strings.Contains(page, id) {
		t.Errorf("the report doesn't name its job:\n%s", page)
	}
}

func TestPause_SuspendsJobUntilResumed(t *testing.T) {
	c := startClusterWithBooks(t)
	id := c.submit("--function", "nobody", "books/a.txt")
	c.want(c.runClient("pause", id), 0, id+" paused\n")
	if job := c.getJob(id); !job.Paused {
		t.Errorf("%+v", job)
	}
	c.want(c.runClient("resume", id, "none"), 1, id+" planning\n", "none")
}

func TestWatch_PrintsJSONLines(t *testing.T) {
	c := startClusterWithBooks(t)
	id := c.submit("--command", "wc -w", "books")
	got := c.runClient("get", "--watch", "--json", id)
	lines := strings.Split(strings.TrimSuffix(got.stdout, "\n"), "\n")
	last := &pb.Job{}
	if err := protojson.Unmarshal([]byte(lines[len(lines)-1]), last); err != nil || got.exitStatus != 0 || last.State != pb.JobState_JOB_STATE_DONE {
		t.Errorf("%v: %+v", err, got)
	}
	reader, closed, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer closed.Close()
	reader.Close()
	cmd := c.clientCommand("get", "--watch", "--json", id)
	cmd.Stdout = closed
	if got := c.runToExit(cmd); got.exitStatus != 0 || got.stderr != "" {
		t.Errorf("with a closed pipe: %+v", got)
	}
	id = c.submit("--retries", "0", "--command", "false", "books/a.txt")
	if got := c.runClient("get", "--watch", "--json", id); got.exitStatus != 1 || !strings.Contains(got.stdout, `"failure_class":"OUTCOME_CLASS_RETRYABLE"`) {
		t.Errorf("%+v", got)
	}
}

// The first line arrives while the later batches wait. When the pipe is then closed, the job continues.
func TestSubmit_WaitPrintsResultWhileJobRuns(t *testing.T) {
	c := startClusterWithBooks(t)
	c.makeFIFO("gate2")
	c.makeFIFO("gate3")
	cmd := c.clientCommand("submit", "--wait", "--shell", "--command", "[ {} = 1 ] || cat gate{}; echo {}", ":::", "1", "2", "3")
	stderr := &bytes.Buffer{}
	cmd.Stderr = stderr
	stdout := must.Get(cmd.StdoutPipe())
	must.OK(t, cmd.Start())
	if line, err := bufio.NewReader(stdout).ReadString('\n'); line != "1\n" {
		t.Fatalf("got %q, %v; want the first line", line, err)
	}

	stdout.Close()
	c.unblockFIFO("gate2")
	c.want(c.resultAfterWait(cmd, cmd.Wait(), &bytes.Buffer{}, stderr), 0, "", "is still running")
	c.unblockFIFO("gate3")
	c.want(c.runClient("result", c.listJobs()[0].GetId()), 0, "1\n2\n3\n")
}

// A user may have only one unread outcome here, so each submission needs the previous failure to count as read.
func TestResult_ReadsFailureOfJob(t *testing.T) {
	c := newWorkspace(t, bookFiles).startCluster("--max-jobs", "2")
	c.startWorker("w1")
	job := []string{"--command", "cat", "missing.txt"}
	id := c.submit(job...)
	c.want(c.runClient("wait", id), 1, "", "missing.txt")
	c.want(c.runClient(append([]string{"submit"}, job...)...), 1, "", "millrace result")
	c.want(c.runClient("result", id), 1, "", "missing.txt")
	c.want(c.runClient(append([]string{"submit", "--wait", "-o", "out.txt"}, job...)...), 1, "", "missing.txt")
	c.submit(job...)
}

// `millrace result` waits for a job that is still running.
func TestResult_WaitsForRunningJob(t *testing.T) {
	c := startClusterWithBooks(t)
	c.makeFIFO("go")
	for _, keep := range []string{"1h", "0"} {
		id := c.submit("--keep", keep, "--shell", "--command", "cat go; cat", "books/a.txt")
		c.pollJobUntil(id, hasRunningBatch)
		cmd := c.clientCommand("result", id)
		read := make(chan commandResult, 1)
		go func() { read <- c.runToExit(cmd) }()
		c.unblockFIFO("go")
		c.want(<-read, 0, bookFiles["books/a.txt"])
	}
}

func TestResult_WaitsForJobWithOutputFolder(t *testing.T) {
	c := startClusterWithBooks(t)
	c.makeFIFO("go")
	id := c.submit("--shell", "--command", "cat go; cat", "--output", "out", "books/a.txt")
	where := "goes to " + filepath.Join(c.dir, "out")
	waiting := harness.Start(t, c.clientCommand("result", id))
	must.OK(t, waiting.AwaitLog(harness.HangTimeout, where))
	c.unblockFIFO("go")
	if status := waiting.Wait(); status != 0 || !strings.Contains(waiting.Log.String(), "done in") {
		t.Errorf("got the status %d and the messages %s", status, waiting.Log.String())
	}
	c.want(c.runClient("result", "-q", id), 0, "", where)
	c.want(c.runClient("result", id, "-o", "copy.txt"), 2, "", where, "--output")

	id = c.submit("--command", "sleep 60", "--output", "none", "books")
	c.want(c.runClient("cancel", id), 0, id+" cancelled\n")
	c.want(c.runClient("result", id), 1, "", "the job was cancelled")
	c.want(c.runClient("result", c.submit("--retries", "0", "--command", "false", "--output", "failed", "books")), 1, "")

	c.mustStdout(c.runClient("run", "--name", "here", "--command", "cat", "--output", "local", "books"))
	c.want(c.runClient("result", "here"), 0, "", "goes to "+filepath.Join(c.dir, "local"))
}

func TestWait_WaitsForAllJobsAndFailsIfAnyFails(t *testing.T) {
	c := startClusterWithBooks(t)
	c.makeFIFO("go")
	slow := c.submit("--shell", "--command", "cat go", "books/a.txt")
	done := c.submit("--name", "quick", "--command", "cat", "books/a.txt")
	cancelled := c.submit("--label", "absent=1", "--command", "cat", "books/a.txt")
	c.mustStdout(c.runClient("cancel", cancelled))
	c.want(c.runClient("wait", done, "quick"), 0, done+" done\n"+done+" done\n")

	// The later jobs are reported while the first still runs, so it doesn't matter if they expire meanwhile.
	cmd := c.clientCommand("wait", slow, cancelled, done)
	lines := bufio.NewScanner(must.Get(cmd.StdoutPipe()))
	must.OK(t, cmd.Start())
	var states []string
	for lines.Scan() {
		if states = append(states, lines.Text()); len(states) == 2 {
			c.unblockFIFO("go")
		}
	}
	if cmd.Wait(); cmd.ProcessState.ExitCode() != 1 || len(states) != 3 || states[2] != slow+" done" {
		t.Errorf("got %v and the states %q, want the status 1 after all three jobs", cmd.ProcessState, states)
	}

	partial := c.submit("--retries", "0", "--command", "test {} = 1", ":::", "1", "2")
	c.want(c.runClient("wait", "-q", partial, done), 1, "", partial+": ", "unprocessed")
	c.want(c.runClient("wait", "missing", done), 1, done+" done\n", "there is no job missing")
	c.mustStdout(c.runClient("run", "--name", "here", "--command", "cat", "books"))
	c.want(c.runClient("wait", "-q", "here", done), 0, "")
	c.want(c.runClient("wait", "--events", "events.jsonl", slow, done), 2, "", "--events describes one job")
	c.want(c.runClient("get", slow, done), 2, "", "one argument")
}

// Characters such as * in the working directory's name are taken literally, and not as a pattern.
func TestSubmit_EscapesGlobCharsInWorkingDirectory(t *testing.T) {
	c := startClusterWithBooks(t)
	odd := filepath.Join(c.dir, "odd [1]*")
	if err := os.CopyFS(odd, os.DirFS(filepath.Join(c.dir, "books"))); err != nil {
		t.Fatal(err)
	}
	cmd := c.clientCommand("submit", "--wait", "-q", "--command", "wc -w", "*.txt", "deep")
	cmd.Dir = odd
	c.want(c.runToExit(cmd), 0, "3\n1\n3\n")
}

// The client copies some inputs, such as pipes, to a temporary folder. Repeating such a submission with the same
// key must still return the same job.
func TestSubmit_KeyIsIdempotentWithCopiedInputs(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"a.csv": "x\ny\n"}).startCluster()
	c.startWorker("w1")
	fromPipe := func(stdin string, args ...string) func(key string) commandResult {
		return func(key string) commandResult {
			return c.runClientWithStdin(stdin, append([]string{"submit", "--key", key}, args...)...)
		}
	}
	upload := []string{"--upload", "--format", "csv", "--sql", "FROM input", "-"}
	for key, submit := range map[string]func(string) commandResult{
		"table": fromPipe("x\ny\n", "--upload", "--sql", "FROM input WHERE x::VARCHAR IN (SELECT line FROM t)", "--table", "t=/dev/stdin", "a.csv"),
		"pipe":  fromPipe("x\ny\n", upload...),
		"file": func(key string) commandResult {
			file, err := os.Open(filepath.Join(c.dir, "a.csv"))
			if err != nil {
				t.Fatal(err)
			}
			defer file.Close()
			cmd := c.clientCommand(append([]string{"submit", "--key", key}, upload...)...)
			cmd.Stdin = file
			return c.runToExit(cmd)
		},
	} {
		id := c.mustStdout(submit(key))
		c.want(submit(key), 0, id+"\n")
		c.want(c.runClient("result", "-q", id), 0, "x\ny\n")
	}
	c.want(fromPipe("x\nz\n", upload...)("pipe"), 2, "", "differs from this one")
}

func TestSubmit_WarnsThatResultExpires(t *testing.T) {
	c := newWorkspace(t, map[string]string{"a.txt": "a\n"}).startCluster()
	for flags, says := range map[string]bool{"": true, "--keep 1d": false, "-o out/": false, "-q": false} {
		if got := c.runClient(c.splitArgs("submit --command cat a.txt " + flags)...); got.exitStatus != 0 || strings.Contains(got.stderr, "expires") != says {
			t.Errorf("%s: %+v", flags, got)
		}
	}
}

func TestSubmit_ResolvesDotDotUnlessAfterSymlink(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, map[string]string{"in/a.txt": "a\n", "deep/sub/b.txt": ""}).startCluster()
	c.startWorker("w1")
	if err := os.Symlink("deep/sub", c.dir+"/link"); err != nil {
		t.Fatal(err)
	}
	c.want(c.runClient("submit", "--wait", "--command", "cat", "deep/../in/*.txt"), 0, "a\n")
	skipWithoutSQL(t)
	c.want(c.runClient("submit", "--wait", "FROM read_text('link/../in/a.txt')"), 2, "", "symbolic link")
	c.want(c.runClient("submit", "--wait", "FROM read_text($$link/../in/a.txt$$)"), 2, "", "symbolic link")
	c.want(c.runClient("submit", "--wait", "--command", "cat", "l*/../in/a.txt"), 1, "", "`..`")
	c.want(c.runClient("submit", "--wait", "FROM t", "--table", "t=link/../in/a.txt"), 2, "", "symbolic link")
}
