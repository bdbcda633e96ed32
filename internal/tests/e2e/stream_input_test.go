package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
)

// A query gives the same result over three kinds of input: a pipe that ends, a growing file, and fixed files.
func TestStream_PipeAndFileMatchBatchJob(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, nil)
	var text strings.Builder
	for i := range 1000 {
		fmt.Fprintf(&text, "{\"ts\":\"2026-01-01 %02d:%02d:%02d\",\"n\":%d}\n", i/3600, i/60%60, i%60, i)
	}
	w.write("log.json", text.String())
	query := "SELECT time_bucket(INTERVAL '1 min', ts) AS t, count(*) AS n, sum(n) AS sum FROM input GROUP BY t ORDER BY t"
	want := w.run("run", "-q", "--sql", query, "log.json")
	for name, args := range map[string][]string{
		"files": {"--follow", "--dry-run", "log.json"},
		"pipe":  {"--follow", "--format", "json", "-"},
	} {
		cmd := w.command(append([]string{"run", "-q", "--sql", query}, args...)...)
		cmd.Stdin = strings.NewReader(text.String())
		got := w.runCommand(cmd)
		if got.status != 0 || got.stdout != want.stdout {
			t.Errorf("%s: %+v, want\n%s", name, got, want.stdout)
		}
	}
}

// A stream handles input that changes in unexpected ways after the job has started.
func TestStream_HandlesIrregularInput(t *testing.T) {
	t.Parallel()
	needSQL(t)
	long := `{"a":"` + strings.Repeat("x", 2<<20) + `"}`
	tests := map[string]struct {
		files  map[string]string
		args   []string
		stdin  string
		status int
		stdout string
		said   []string
	}{
		"columns in another order": {
			files: map[string]string{"a.csv": "x,y\n1,2\n", "b.csv": "y,x\n20,10\n"},
			args:  []string{"--follow", "--dry-run", "--sql", "SELECT sum(x) AS x, sum(y) AS y FROM input", "--results", "final", "a.csv", "b.csv"}, stdout: "x,y\n11,22\n",
		},
		"the file's name": {
			files: map[string]string{"a.json": "{\"n\":1}\n{\"n\":2}\n", "b.json": "{\"n\":3}\n"},
			args:  []string{"--follow", "--dry-run", "--sql", "SELECT filename, sum(n) AS n FROM input GROUP BY filename ORDER BY filename", "--results", "final", "a.json", "b.json"}, stdout: "filename,n\na.json,3\nb.json,3\n",
		},
		"a record that is too long": {
			args: []string{"--follow", "--format", "json", "--max-record", "1MiB", "--sql", "SELECT a FROM input", "-"}, stdin: "{\"a\":1}\n" + long + "\n{\"a\":2}\n",
			status: 1, stdout: "a\n1\n2\n", said: []string{"/dev/stdin at offset 8: the record is longer than 1048576 bytes"},
		},
		"a rotated log, of which some is packed": {
			files: map[string]string{"a.json.1": gzipped(t, `{"n":1}`+"\n"+`{"n":2}`), "a.json": `{"n":3}` + "\n"},
			args:  []string{"--follow", "--dry-run", "--format", "json", "--sql", "SELECT sum(n) AS n FROM input", "--results", "final", "a.json.1", "a.json"}, stdout: "n\n6\n",
		},
		"no newline at the end": {
			files: map[string]string{"a.json": `{"n":7}`}, args: []string{"--follow", "--dry-run", "--sql", "SELECT n FROM input", "a.json"}, stdout: "n\n7\n",
		},
		"byte order marks": {
			files: map[string]string{"a.csv": "\ufeffid,n\r\n1,1\r\n", "b.csv": "\ufeffn,id\r\n2,20\r\n"},
			args:  []string{"--follow", "--dry-run", "--sql", "SELECT id, n FROM input", "a.csv", "b.csv"}, stdout: "id,n\n1,1\n20,2\n",
		},
		"a byte order mark in a pipe": {
			args: []string{"--follow", "--format", "lines", "--sql", "SELECT length(line) AS n FROM input", "-"}, stdin: "\ufeffa\nbc", stdout: "n\n1\n2\n",
		},
		"another encoding": {
			files: map[string]string{"a.csv": "gr\xf6\xdfe,n\n\xe4,1\n", "b.csv": "gr\xf6\xdfe,n\n\xfc,2\n"},
			args:  []string{"--follow", "--dry-run", "--encoding", "latin-1", "--sql", "SELECT größe AS g, n FROM input", "a.csv", "b.csv"}, stdout: "g,n\nä,1\nü,2\n",
		},
		"an encoding with long newlines": {
			files: map[string]string{"a.csv": "a\x00\n\x00"}, args: []string{"--follow", "--dry-run", "--encoding", "utf-16", "--sql", "SELECT 1 FROM input", "a.csv"},
			status: 1, said: []string{"text in utf-16 can't be followed"},
		},
		"a pipe without a format": {
			args: []string{"--follow", "--sql", "SELECT id FROM input", "-"}, stdin: "id\nx\n",
			status: 1, said: []string{"standard input was read as lines of text: set its format with --format csv"},
		},
		"JSON in a log": {
			files: map[string]string{"a.log": "{\"id\":1}\n"}, args: []string{"--follow", "--dry-run", "--sql", "SELECT id FROM input", "a.log"},
			status: 1, said: []string{"the input is read as lines because of its name", "--format json"},
		},
		"windows that overlap": {
			files: map[string]string{"a.json": `{"t":"2026-01-01 00:00:05"}` + "\n" + `{"t":"2026-01-01 00:00:15"}` + "\n", "hop.yaml": `
source: {files: [a.json]}
follow: {late: 11s}
stages:
  - sql: SELECT *, unnest([time_bucket(INTERVAL '10 s', t), time_bucket(INTERVAL '10 s', t) - INTERVAL '10 s']) AS starts FROM input
  - sql: SELECT time_bucket(INTERVAL '10 s', starts) AS start, count(*) AS n FROM input GROUP BY start ORDER BY start
`}, args: []string{"--dry-run", "hop.yaml"}, stdout: "start,n\n2025-12-31 23:59:50,1\n2026-01-01 00:00:00,2\n2026-01-01 00:00:10,1\n",
		},
	}
	for name, test := range tests {
		t.Run(name, func(t *testing.T) {
			w := newParallelEnv(t, test.files)
			cmd := w.command(append([]string{"run"}, test.args...)...)
			cmd.Stdin = strings.NewReader(test.stdin)
			w.wantExit(w.runCommand(cmd), test.status, test.stdout, test.said...)
		})
	}
}

// readPartWords returns the sorted words of all files in a stream's output folder.
func (w *testEnv) readPartWords(folder string) []string {
	w.Helper()
	files, err := filepath.Glob(w.path(folder) + "/part-*")
	if err != nil {
		w.Fatal(err)
	}
	var all []string
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			w.Fatal(err)
		}
		all = append(all, strings.Fields(string(text))...)
	}
	slices.Sort(all)
	return all
}

// When one stream replaces another stream on a cluster, each window is emitted once, with all of its records.
func TestStream_UpdateEmitsEachWindowOnce(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, nil)
	var text strings.Builder
	for i := range 6000 {
		fmt.Fprintf(&text, "{\"ts\":\"2026-01-01 %02d:%02d:%02d\"}\n", i/3600, i/60%60, i%60)
	}
	w.write("log.json", text.String())
	c := w.newCluster(1)
	for name, more := range map[string]string{"old.yaml": "", "new.yaml": " + 0"} {
		w.write(name, fmt.Sprintf(`
source: {files: [log.json]}
follow: {idle: 1h}
stages:
  - sql: SELECT time_bucket(INTERVAL '1 min', ts) AS t, count(*)%s AS n FROM input GROUP BY t
sink: {format: csv, files: {folder: out, every: 1s}}
`, more))
	}
	old := c.submitAsync("old.yaml")
	c.eventually("the first windows are emitted", func() bool { return len(w.readPartWords("out")) > 0 })
	next := c.run("update", old, "new.yaml")
	if next.status != 0 {
		t.Fatalf("update: %+v", next)
	}
	c.awaitJobEnd(old, "cancelled")
	w.runShell(`echo '{"ts":"2026-01-01 02:00:00"}' >> log.json`)
	c.eventually("the last window is emitted", func() bool { return slices.Contains(w.readPartWords("out"), "01:39:00,60") })
	lines := slices.DeleteFunc(w.readPartWords("out"), func(word string) bool { return word == "t,n" || word == "2026-01-01" })
	if len(lines) != 100 || lines[0] != "00:00:00,60" || lines[99] != "01:39:00,60" || len(slices.Compact(lines)) != 100 {
		t.Errorf("%d windows: %q", len(lines), lines)
	}
	w.wantFailure(c.run("update", next.stdout[:5]+"-99", "new.yaml"), "there is no job")
}

// A worker without --allow-connect opens no connection for a job, not even to plan it.
func TestSecurity_WorkerConnectsOnlyWhereAllowed(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"a.json": "{\"id\":1}\n"})
	c := w.newCluster(0)
	c.startRestrictedWorker(millraceBinary, "w1", "--data-root", c.dir)
	const kafka, from = "{kafka: {brokers: ['127.0.0.1:1'], topics: [t]}}", "source: {files: [a.json]}\nsink: "
	for _, ends := range []string{
		"source: " + kafka + "\nsink: {files: {folder: out}}", from + kafka,
		from + "{postgres: {url: 'postgres://me@127.0.0.1:1/db', table: t}}", from + "{webhook: {url: 'http://127.0.0.1:1/'}}",
	} {
		w.write("job.yaml", "follow: {}\nstages: [{sql: SELECT id FROM input}]\n"+ends)
		w.wantFailure(c.run("submit", "--wait", "job.yaml"), "--allow-connect 127.0.0.1:1")
	}
}

func TestStream_CommandReceivesEachFilesHeader(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.csv": "k,v\n1,a\n", "b.csv": "v,k\nb,2\n"})
	got := w.run("run", "-q", "--follow", "--dry-run", "--command", "cat", "*.csv")
	if !strings.Contains(got.stdout, w.read("a.csv")) || !strings.Contains(got.stdout, w.read("b.csv")) {
		t.Errorf("%+v", got)
	}
}

// A stream says why it is waiting, even with --quiet.
func TestStream_ReportsUnreachableSinkWhenQuiet(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"a.json": "{\"id\":1}\n"})
	cmd := w.command("run", "-q", "--follow", "SELECT id FROM input", "a.json", "-o", "postgres://me@127.0.0.1:1/db?table=t")
	said, err := cmd.StderrPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	text := w.readAndTriggerAt(said, "waits: 1 batch has failed", func() { _ = cmd.Process.Signal(syscall.SIGTERM) })
	if _ = cmd.Wait(); !strings.Contains(text, "connect to PostgreSQL") {
		t.Errorf("the cause is missing from:\n%s", text)
	}
}
