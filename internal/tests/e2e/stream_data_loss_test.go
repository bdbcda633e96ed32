package e2e

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

// advisedTypes returns the --types values that a text recommends, joined into one flag value.
func advisedTypes(text string) string {
	var types []string
	for _, found := range regexp.MustCompile(`--types '([^']*)'`).FindAllStringSubmatch(text, -1) {
		types = append(types, found[1])
	}
	return strings.Join(types, ", ")
}

// The stream reports each field that it doesn't know but that the query would have read, and recommends types.
// With these types, the stream gives the same result as an ordinary job.
func TestStream_RecommendsTypesForUnknownFields(t *testing.T) {
	t.Parallel()
	needSQL(t)
	const first = `{"id":1,"u":{"a":1},"l":[{"x":1}]}` + "\n"
	const later = `{"id":2,"new one":null}` + "\n" + `{"id":3,"new one":1.5,"u":{"a":2,"b":"2026-01-01"},"l":[{"x":1,"y":true}]}` + "\n"
	for _, test := range []struct{ format, query, advice string }{
		{"json", "FROM input", `"new one" DOUBLE, u STRUCT(a BIGINT, "b" DATE), l STRUCT(x BIGINT, "y" BOOLEAN)[]`},
		{"json", "SELECT id, u.a FROM input", ""},
		{"json", "SELECT u, count(*) AS n FROM input GROUP BY u ORDER BY u", `u STRUCT(a BIGINT, "b" DATE)`},
		{"csv", "FROM input", "more VARCHAR"},
		{"csv", "SELECT id FROM input", ""},
	} {
		t.Run(test.format+" "+test.query, func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{"a.json": first, "b.json": later, "a.csv": "id,n\n1,2\n", "b.csv": "id,n,more\n3,4,x\n"})
			job := []string{"run", "-q", "--sql", test.query, "a." + test.format, "b." + test.format}
			stream := append(slices.Clone(job), "--follow", "--dry-run")
			got := w.run(stream...)
			if advice := advisedTypes(got.stderr); got.status != 0 || advice != test.advice {
				t.Fatalf("want the advice %q: %+v", test.advice, got)
			} else if advice != "" {
				got = w.run(append(stream, "--types", advice)...)
			}
			if want := w.run(append(job, "--union-by-name")...); got.stdout != want.stdout || advisedTypes(got.stderr) != "" {
				t.Errorf("got %+v, want %+v", got, want)
			}
		})
	}
}

// A function gets no number as text, although its column was empty in the first file.
func TestStream_FunctionReceivesNoNumberAsText(t *testing.T) {
	if pythonFolders() == "" {
		t.Skip("SKIPPED: it needs Python")
	}
	w := newParallelEnv(t, map[string]string{"a.json": `{"n":null}` + "\n", "b.json": `{"n":5}` + "\n", "f.py": "def f(record): return record\n"})
	got := w.run("run", "-q", "--follow", "--dry-run", "--python", "f.py:f", "a.json", "b.json")
	w.wantSuccess(got, `{"n":null}`+"\n"+`{"n":5}`+"\n")
}

// A list or a field that was empty in the first records is text. The stream says so when a number arrives.
func TestStream_ReportsNumbersReadAsText(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{
		"a.json": `{"l":[],"u":{"n":null},"s":"a"}` + "\n",
		"b.json": `{"l":[],"u":{"n":null},"s":"b"}` + "\n" + `{"l":[1],"u":{"n":2},"s":null}` + "\n",
	})
	stream := []string{"run", "-q", "--follow", "--dry-run", "--output-format", "json", "FROM input", "a.json", "b.json"}
	got := w.run(stream...)
	advice := advisedTypes(got.stderr)
	if advice != "l JSON[], u STRUCT(n JSON)" {
		t.Fatalf("%+v", got)
	}
	got = w.run(append(stream, "--types", advice)...)
	if !strings.Contains(got.stdout, `{"l":[1],"u":{"n":2},"s":null}`) || advisedTypes(got.stderr) != "" {
		t.Errorf("%+v", got)
	}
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
{"ts":"2026-01-01 01:00:01","n":9.99}
{"ts":"2026-01-01 01:00:02","n":1,"u":{"a":1,"b":2}}' >> in.json`)
	s.waitForLog(p, "1 record came too late and will be kept")
	s.waitForLog(p, "sent a record to the dead letters", "--types 'n DOUBLE'")
	s.waitForLog(p, "the field u.b")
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
	s.records++
	p := s.spawn(millraceBinary, s.runArgs("FROM input")...)
	s.awaitCaughtUp()
	s.waitForLog(p, "--types 'extra VARCHAR'")
	s.stop(p, syscall.SIGINT)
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
	later := s.submitAsync("--sql", "SELECT 1 FROM input", "--all-text", "p/in/a.csv")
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
