package e2e

import (
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

// A function gets no number as text, although its column was empty in the first file.
func TestStream_FunctionReceivesNoNumberAsText(t *testing.T) {
	if pythonFolders() == "" {
		t.Skip("SKIPPED: it needs Python")
	}
	w := newParallelEnv(t, map[string]string{"a.json": `{"n":null}` + "\n", "b.json": `{"n":5}` + "\n", "f.py": "def f(record): return record\n"})
	got := w.run("run", "-q", "--follow", "--dry-run", "--python", "f.py:f", "a.json", "b.json")
	w.wantSuccess(got, `{"n":null}`+"\n"+`{"n":5}`+"\n")
}

// waitForLines waits until a file has the wanted number of lines, and fails if it has more.
func (c *cluster) waitForLines(name string, want int) {
	c.Helper()
	var text []byte
	c.eventually(name+" has its lines", func() bool {
		text, _ = os.ReadFile(c.path(name))
		return strings.Count(string(text), "\n") >= want
	})
	if strings.Count(string(text), "\n") != want {
		c.Fatalf("want %d lines:\n%s", want, text)
	}
}

// Even with --quiet, a stream reports each kind of lost data while it runs. A later run rereads the records that
// follow the bookmark's checkpoint, but it neither erases nor duplicates a dead letter.
func TestStream_ReportsDroppedDataWhenQuiet(t *testing.T) {
	s := newNumberStream(t)
	s.write("in.json", `{"ts":"2026-01-01 00:00:00","n":1,"u":{"a":1}}`+"\n"+`{"ts":"2026-01-01 01:00:00","n":2,"u":{"a":1}}`+"\n")
	args := []string{"run", "-q", "--follow", "--store", "st", "--key", "k", "--idle", "1h", "--dead-letters", "dead.json", "in.json",
		"--sql", "SELECT date_trunc('minute', ts) AS t, u, sum(n) AS n FROM input GROUP BY ALL"}
	p := s.spawn("sh", append([]string{"-c", `exec "$0" "$@" > out.csv`, millraceBinary}, args...)...)
	s.waitForLines("out.csv", 2)
	s.runShell(`echo '{"ts":"2026-01-01 00:00:01","n":1}
{"ts":"2026-01-01 01:00:01","n":"many"}' >> in.json`)
	s.waitForLog(p, "1 record came too late and will be kept")
	s.waitForLog(p, "sent a record to the dead letters", "--types 'n VARCHAR'")
	s.waitForLines("dead.json", 2)
	s.stop(p, syscall.SIGKILL)

	s.runShell("echo oops >> in.json")
	p = s.spawn(millraceBinary, args...)
	s.eventually("the new letter is written", func() bool { return strings.Contains(s.read("dead.json"), "oops") })
	s.stop(p, syscall.SIGINT)
	s.waitForLines("dead.json", 3)
}

func TestStream_TotalsResumeWithWiderTypes(t *testing.T) {
	const total = "SELECT sum(n) AS n, max(n) AS most FROM input"
	s := newNumberStream(t)
	s.runShell("echo 10 >> p/in/a.csv")
	until := func(row string, flags ...string) {
		t.Helper()
		p := s.spawn(millraceBinary, s.runArgs(total, flags...)...)
		s.eventually("the output has "+row, func() bool { return slices.Contains(s.readPartWords("p/out"), row) })
		s.stop(p, syscall.SIGINT)
	}
	until("10,10")
	// Delete the first input file, so that its value 10 survives only in the checkpoint.
	s.runShell("rm p/in/a.csv; printf 'extra,n\\nx,0.5\\n' > p/in/b.csv")
	until("10.5,10.0", "--types", "n DOUBLE")
	s.wantFailure(s.run(s.runArgs(total, "--types", "n BIGINT")...), "can't be continued")
}

func TestStream_ResumeKeepsCSVColumns(t *testing.T) {
	s := newNumberStream(t)
	s.runForOneRecord(syscall.SIGINT, "FROM input")
	s.runShell("rm p/in/a.csv; printf 'extra,n\\nx,2\\n' > p/in/b.csv")
	s.wantFailure(s.run(s.runArgs("FROM input")...), "--types 'extra VARCHAR'")
}

const countNumbers = "SELECT count(*) AS n FROM input"

func TestStream_RetryResumesLocally(t *testing.T) {
	s := newNumberStream(t)
	s.appendRecord()
	p := s.spawn(millraceBinary, s.runArgs(countNumbers+" WHERE n > 0", "--max-bad", "0")...)
	s.awaitCaughtUp()
	s.runShell("echo oops >> p/in/a.csv")
	s.awaitExit(p, 1, "millrace retry")
	s.appendRecord()
	p = s.spawn(millraceBinary, "retry", "--max-bad", "1")
	s.awaitCaughtUp()
	s.waitForLog(p, "sent a record to the dead letters")
	s.stop(p, syscall.SIGINT)
	s.wantFailure(s.run("retry"), "submit it again")
}

// A failed stream is still kept when a job that ended later has expired. The stream reports its lost data in the
// output of `get` and in its log.
func TestStream_RetryResumesOnCluster(t *testing.T) {
	s := newNumberStream(t)
	s.cluster = s.newCluster(1, "--keep-for", "1s")
	s.appendRecord()
	id := s.submitAsync(s.writeJobFile(countNumbers+" WHERE n > 0", "--max-bad", "0")...)
	s.awaitCaughtUp()
	s.runShell("echo oops >> p/in/a.csv")
	s.awaitJobEnd(id, "failed")
	// The later job writes to a folder, because an unread result would be kept beyond --keep-for.
	later := s.submitAsync("--sql", "SELECT 1 FROM input", "--all-text", "-o", "p/later/", "p/in/a.csv")
	s.eventually("the later job has expired", func() bool { return strings.Contains(s.run("get", later).stderr, "not kept") })

	s.appendRecord()
	s.wantSuccess(s.run("retry", id, "--max-bad", "1"), id+" continues: millrace get --watch "+id+"\n")
	s.awaitCaughtUp()
	for _, command := range [][]string{{"get", id}, {"logs", id}, {"dead", "list", id}} {
		s.eventually(command[0]+" has the bad record", func() bool { return strings.Contains(s.run(command...).stdout, `"oops"`) })
	}
}

func TestStream_ResumeWarnsOfLostFunctionState(t *testing.T) {
	s := newNumberStream(t)
	s.write("f.py", "class Count:\n    n = 0\n    def __call__(self, record):\n        self.n += 1\n        return {'n': self.n}\n")
	args := []string{"run", "-q", "--follow", "--key", "k", "--python", "f.py:Count", "p/in/a.csv"}
	s.appendRecord()
	p := s.spawn("sh", append([]string{"-c", `exec "$0" "$@" > out.json 2> said`, millraceBinary}, args...)...)
	s.waitForLines("out.json", 1)
	if s.stop(p, syscall.SIGINT); strings.Contains(s.read("said"), "starts over") {
		t.Errorf("the first run said %s", s.read("said"))
	}
	p = s.spawn(millraceBinary, append(args, "--events=events")...)
	s.waitForLog(p, "f.py:Count starts over")
	s.stop(p, syscall.SIGINT)
	s.wantNote(note.StateLost)

	for _, continues := range []bool{false, true} {
		s.appendRecord()
		got := s.run("run", "-q", "--incremental", "--key", "i", "-j", "1", "--python", "f.py:Count", "p/in/a.csv")
		if got.status != 0 || strings.Contains(got.stderr, "starts over") != continues {
			t.Errorf("an incremental run: %+v", got)
		}
	}
}

func TestStream_WarnsThatFunctionStartsOverWithoutKey(t *testing.T) {
	s := newNumberStream(t)
	s.cluster = s.newCluster(1)
	s.write("f.py", "def f(record):\n    return record\n")
	s.appendRecord()
	job := []string{"submit", "--events=events", "--follow", "--python", "f.py:f", "p/in/a.csv"}
	s.run(job...)
	s.wantNote(note.StreamStartsOver)
	if got := s.run(append(job, "--key", "k")...); got.status != 0 || strings.Contains(got.stderr, "no bookmark") {
		t.Errorf("with a key: %+v", got)
	}
}

func TestStream_ReportsFailingFunctionWhenQuiet(t *testing.T) {
	s := newNumberStream(t)
	s.write("f.py", "def f(record):\n    return typo\n")
	s.appendRecord()
	p := s.spawn(millraceBinary, "run", "-q", "--follow", "--python", "f.py:f", "p/in/a.csv")
	s.waitForLog(p, "the stream waits", "--retries 0", "NameError")
	s.stop(p, syscall.SIGINT)
}

// Record 3 has failed, but an earlier record's slow call is still running when Ctrl-C arrives. Record 3 is not dead-lettered
// yet, so the next run must produce its result.
func TestStream_UnorderedResumeRepeatsFailedRecord(t *testing.T) {
	s := newNumberStream(t)
	s.write("down", "")
	s.write("f.py", `import asyncio, os
async def f(record):
    if record["n"] == 2 and os.path.exists("down"):
        await asyncio.Event().wait()
    if record["n"] == 3 and os.path.exists("down"):
        raise OSError("connection refused")
    return record
`)
	run := func(until string) {
		t.Helper()
		p := s.spawn("sh", "-c", `exec "$0" run --follow --key k --unordered --retries 0 --python f.py:f p/in/a.csv >> out.json`, millraceBinary)
		s.eventually("the output has "+until, func() bool {
			text, _ := os.ReadFile(s.path("out.json"))
			return strings.Contains(string(text), until)
		})
		s.stop(p, syscall.SIGINT)
	}
	s.runShell("seq 4 >> p/in/a.csv")
	run("4")
	s.runShell("rm down")
	run("3")
}

// The first file is deleted, so the new job gets the total only from the state, whose type has widened.
func TestStream_UpdateKeepsGrownColumns(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"in/a.json": `{"n":1}` + "\n"})
	c := w.newCluster(1)
	for name, latency := range map[string]string{"old.yaml": "200ms", "new.yaml": "300ms"} {
		w.write(name, "source: {files: [in]}\nfollow: {latency: "+latency+"}\nstages: [{sql: SELECT sum(n) AS n FROM input}]\n"+
			"sink: {format: csv, files: {folder: out, every: 1s}}")
	}
	awaitTotal := func(total string) {
		c.eventually("the total is "+total, func() bool { return slices.Contains(w.readPartWords("out"), total) })
	}
	old := c.submitAsync("old.yaml")
	awaitTotal("1")
	w.runShell(`echo '{"n":0.5}' >> in/a.json`)
	awaitTotal("1.5")

	w.runShell(`echo '{"n":2}' > in/b.json`)
	awaitTotal("3.5")
	w.runShell("rm in/a.json")
	if next := c.run("update", old, "new.yaml"); next.status != 0 {
		t.Fatalf("update: %+v", next)
	}
	c.awaitJobEnd(old, "cancelled")
	w.runShell(`echo '{"n":0.25}' >> in/b.json`)
	awaitTotal("3.75")
}
