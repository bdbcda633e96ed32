//go:build unix

package e2e

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
)

// laptopFiles holds the files of a simulated user's laptop, which no worker can see.
var laptopFiles = map[string]string{
	"laptop/data/country=AT/one.csv": "n,word\n1,a\n2,b\n",
	"laptop/data/country=DE/two.csv": "n,word\n3,c\n",
	"laptop/documents/1.json":        `[{"n": 1, "more": {"x": 1}}, {"n": 2}]`,
	"laptop/documents/2.json":        `[{"n": 5}]`,
	"laptop/clean.sh":                "#!/bin/sh\n. ./lib.sh\nhello\ntr a-z A-Z\n",
	"laptop/lib.sh":                  "hello() { echo hello; }\n",
	"laptop/py/clean.py":             "import json, helper\n\ndef parse(record):\n    return {'n': helper.double(int(record['n']))}\n",
	"laptop/py/helper.py":            "from package.inner import two\n\ndef double(x):\n    return two * x\n",
	"laptop/py/package/__init__.py":  "",
	"laptop/py/package/inner.py":     "two = 2\n",
	"laptop/job.yaml":                "source: {files: [data]}\nstages: [{sql: SELECT country FROM batch}, {command: sort -u, exchange: collect}]\n",
	"served/.keep":                   "",
	"own/.keep":                      "",
}

// laptopCommand returns a command that runs in the laptop's folder.
func (w *testEnv) laptopCommand(args ...string) *exec.Cmd {
	cmd := w.command(args...)
	cmd.Dir = w.path("laptop")
	return cmd
}

// prepareLaptopJobs returns jobs over the laptop's files. They can run locally and on a cluster.
func (w *testEnv) prepareLaptopJobs() [][]string {
	w.Helper()
	needSQL(w.T)
	if err := os.Chmod(w.path("laptop/clean.sh"), 0o755); err != nil {
		w.Fatal(err)
	}
	made := w.runCommand(w.laptopCommand("run", "-q", "--sql", "SELECT * FROM input", "--output", "parquet", "--output-format", "parquet", "--batch", "1/2", "data"))
	w.wantSuccess(made, "")
	if out, err := exec.Command("gzip", "-k", w.path("laptop/data/country=DE/two.csv")).CombinedOutput(); err != nil {
		w.Fatalf("%v: %s", err, out)
	}
	jobs := [][]string{
		{"--sql", "SELECT count(*) FROM input", "data/country=AT/one.csv", "data/country=DE/two.csv"},
		{"--sql", "SELECT country, filename, sum(n) FROM input GROUP BY ALL ORDER BY ALL", "data"},
		{"--sql", "SELECT * FROM input ORDER BY n", "data/**/*.gz", "data/*/one.csv", "data/*/one.csv"},
		{"--sql", "SELECT filename, count(*), sum(n) FROM input GROUP BY ALL ORDER BY ALL", "parquet"},
		{"--sql", "SELECT sum(n), count(more) FROM input", "documents"},
		{"--command", "./clean.sh ./lib.sh", "data/country=AT/one.csv"},
		{"--shell", "--command", "sh ./clean.sh ./lib.sh | sort", "data/country=AT/one.csv"},
		{"--batch", "1", "--command", "cat", "--csv-header=false", "data/country=AT/one.csv"},
		{"job.yaml"},
	}
	if _, err := exec.LookPath("python3"); err == nil {
		jobs = append(jobs, []string{"--python", "py/clean.py:parse", "data/*/*.csv"})
	}
	return jobs
}

// wantUploadsMatchLocal checks that each job gives the same result with --upload as it does locally.
func (c *cluster) wantUploadsMatchLocal(jobs [][]string) {
	c.Helper()
	for _, args := range jobs {
		want := c.runCommand(c.laptopCommand(append([]string{"run", "-q"}, args...)...))
		got := c.runCommand(c.laptopCommand(append([]string{"submit", "--upload", "--wait", "-q"}, args...)...))
		if want.status != 0 || want.stdout == "" || got.status != 0 || got.stdout != want.stdout {
			c.Errorf("%q: %+v, and there %+v\n%s", args, got, want, c.logs())
		}
	}
}

// A job over uploaded files gives the same result as on the submitter's machine.
func TestUpload_ResultsMatchLocalRun(t *testing.T) {
	w := newParallelEnv(t, laptopFiles)
	jobs := w.prepareLaptopJobs()
	c := w.newCluster(0)
	c.startRestrictedWorker(millraceBinary, "w1", "--data-root", c.path("served"), "--allow-command", "*")
	c.awaitWorkerReady("w1")
	c.wantUploadsMatchLocal(jobs)

	c.wantSuccess(c.runCommand(c.laptopCommand("submit", "--upload", "--wait", "-q", "--command", "cat", "--output", c.path("served/out"), "--output-name", "{stem}.txt", "data/*/*.csv")), "")
	if c.readCommittedOutput("served/out"); c.read("served/out/two.txt") != "n,word\n3,c\n" {
		t.Errorf("it has written %q", c.read("served/out/two.txt"))
	}
	c.wantFailure(c.runCommand(c.laptopCommand("submit", "--upload", "--wait", "--command", "cat", "--output", "out/", "data/*/one.csv")), "run --ssh")
	piped := c.laptopCommand("submit", "--upload", "--wait", "-q", "--sql", "SELECT filename, sum(n) FROM input GROUP BY ALL", "-f", "csv", "-")
	piped.Stdin = strings.NewReader("n\n1\n2\n")
	c.wantSuccess(c.runCommand(piped), "filename,sum(n)\n/dev/stdin,3\n")

	got := c.runCommand(c.laptopCommand("submit", "--upload", "--sql", "SELECT 1 FROM input", "none.csv"))
	c.wantExit(got, 2, "", "none.csv", "no such file")
	for line := range strings.Lines(c.run("list").stdout) {
		if id, _, _ := strings.Cut(line, " "); id != "ID" {
			c.wantSuccess(runResult{status: c.run("rm", id).status}, "")
		}
	}
	c.eventually("all uploads go with their jobs", func() bool { return len(c.findFiles("store/jobs")) == 0 })
	c.awaitTempCleanup("temp-w1")
}

// awaitTempCleanup waits until a worker's temporary folder contains no file of a job.
func (c *cluster) awaitTempCleanup(temp string) {
	c.Helper()
	c.eventually("the worker keeps only its lock file and its copy of /etc", func() bool {
		return len(slices.DeleteFunc(c.findFiles(temp), func(path string) bool { return strings.Contains(path, "/etc/") })) == 1
	})
}

// An uploaded program runs only on workers that allow all programs. Allowing the program's name is not enough.
func TestUpload_ProgramNeedsWildcardPermission(t *testing.T) {
	w := newParallelEnv(t, laptopFiles)
	c := w.newCluster(0)
	c.startRestrictedWorker(millraceBinary, "w1", "--data-root", c.path("served"), "--allow-command", "sh")
	c.awaitWorkerReady("w1")
	c.wantSuccess(c.runCommand(c.laptopCommand("submit", "--upload", "--wait", "-q", "--command", "sh -c 'wc -l'", "data/country=DE/two.csv")), "2\n")
	got := c.runCommand(c.laptopCommand("submit", "--upload", "-q", "--command", "sh ./clean.sh ./lib.sh", "data/country=DE/two.csv"))
	id := strings.TrimSpace(got.stdout)
	c.eventually("explain says what is missing", func() bool { return strings.Contains(c.run("get", "--explain", id).stdout, "--allow-command '*'") })
}

// Uploaded files survive a failover, and an unfinished upload continues with the new leader.
func TestUpload_SurvivesFailover(t *testing.T) {
	p := newFailoverCluster(t, 2)
	p.writeLongInput("line")
	waiting := p.spawn(p.binary, "submit", "--upload", "--wait", "-q", "--function", "ask", "--batch", "1", "line.txt")
	held := p.gate.nextCall()
	if err := os.Rename(p.path("line.txt"), p.path("gone.txt")); err != nil {
		t.Fatal(err)
	}
	p.coordinator.kill()
	p.awaitTakeover()
	held.pass()
	p.gate.open()
	if err := os.Rename(p.path("gone.txt"), p.path("line.txt")); err != nil {
		t.Fatal(err)
	}
	p.wantCompleteResult(waiting, "line")

	p.standby = p.startCoordinator("127.0.0.1:0", "127.0.0.1:0", "--join", p.gossipAddress())
	p.waitForLog(p.standby, "another coordinator leads")
	p.testEnv.extraEnv = append(p.testEnv.extraEnv, "MILLRACE_SERVER="+p.serverAddress()+","+p.standby.startupFields["listen"])
	p.write("large.txt", strings.Repeat("0123456789abcde\n", 8<<20)) // 128 MiB
	large := p.spawn(p.binary, "submit", "--upload", "--wait", "-q", "--sql", "SELECT count(*) AS n FROM input", "large.txt")
	p.eventually("it uploads", func() bool { return strings.Contains(p.run("list").stdout, "uploading") || hasExited(large) })
	p.coordinator.kill()
	p.awaitTakeover()
	p.awaitExit(large, 0)
	if line, _ := large.out.ReadString(0); line != "n\n8388608\n" {
		t.Errorf("the result is %q", line)
	}
}

func hasExited(p *process) bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

// An interrupted upload leaves nothing behind.
func TestUpload_InterruptLeavesNothingInStore(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"large.txt": ""})
	c := w.newCluster(0)
	if err := os.Truncate(c.path("large.txt"), 16<<30); err != nil { // a sparse file
		t.Fatal(err)
	}
	p := c.spawn(c.binary, "submit", "--upload", "--command", "cat", "large.txt")
	c.eventually("it uploads", func() bool { return strings.Contains(c.run("list").stdout, "uploading") })
	c.signal(p.cmd, syscall.SIGINT)
	c.awaitExit(p, 130)
	if got := c.run("list").stdout; !strings.Contains(got, "cancelled") {
		t.Errorf("the jobs are %s", got)
	}
	c.eventually("nothing of it is in the store", func() bool { return len(c.findFiles("store/jobs"))+len(c.findFiles("store/.aside")) == 0 })
}
