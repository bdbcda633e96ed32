package cli

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// In these tests, each user function extracts a number from its record, logs the call, and emits the number. After
// that, the call may fail. Some numbers fail on every call, and others fail only on their first call.
func recordAlwaysFails(n int) bool { return n%331 == 0 || n == 500 || n == 501 }
func recordFailsOnce(n int) bool   { return n%250 == 7 }

const flakyPythonModule = `import os, re
here = os.path.dirname(os.path.abspath(__file__))
log = os.open(here + "/calls", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
def each(record):
    n = int(re.search(r"\d+", str(record)).group())
    os.write(log, b"%d\n" % n)
    yield str(n)
    if os.path.exists(here + "/fixed"):
        return
    seen = f"{here}/seen{n}"  # a retry may run in another process
    if n % 331 == 0 or n in (500, 501) or n % 250 == 7 and not os.path.exists(seen):
        open(seen, "w").close()
        raise OSError("no")
async def waits(record):
    return list(each(record))
`

var (
	digitsPattern            = regexp.MustCompile(`\d+`)
	flakyFunctionSeenRecords sync.Map
)

func flakyFunction(_ context.Context, record string, emit func(string)) error {
	n, _ := strconv.Atoi(digitsPattern.FindString(record))
	log, err := os.OpenFile("calls", os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	fmt.Fprintln(log, n)
	emit(strconv.Itoa(n))
	if _, seen := flakyFunctionSeenRecords.LoadOrStore(n, true); recordAlwaysFails(n) || recordFailsOnce(n) && !seen {
		return errors.New("no")
	}
	return nil
}

const recordsPerFailure = 500

type recordWithID struct {
	ID int64 `json:"id"`
}

// rarelyFailingFunction fails for one record in recordsPerFailure, unless the file "fixed" exists.
func rarelyFailingFunction(_ context.Context, record recordWithID, emit func(recordWithID)) error {
	if record.ID%recordsPerFailure == recordsPerFailure-1 {
		if _, err := os.Stat("fixed"); err != nil {
			return errors.New("no")
		}
	}
	emit(record)
	return nil
}

// formatNumberRange formats each number in [from, to) with the format string, and concatenates the results.
func formatNumberRange(format string, from, to int) string {
	var b strings.Builder
	for n := from; n < to; n++ {
		fmt.Fprintf(&b, format, n)
	}
	return b.String()
}

func gzipAtLevel(level int, text string) string {
	var b bytes.Buffer
	z, _ := gzip.NewWriterLevel(&b, level)
	z.Write([]byte(text))
	z.Close()
	return b.String()
}

// newFlakyFunctionWorkspace returns a workspace with the Python module, the job file and the given files.
func newFlakyFunctionWorkspace(t *testing.T, job string, files map[string]string) *workspace {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip("the test needs Python")
	}
	all := map[string]string{"moody.py": flakyPythonModule, "job.yaml": job}
	for name, text := range files {
		all[name] = text
	}
	return newWorkspace(t, all)
}

// callCountsByRecord returns how many times the function was called for each record, by the record's number.
func (w *workspace) callCountsByRecord() map[int]int {
	text, _ := os.ReadFile(filepath.Join(w.dir, "calls"))
	calls := map[int]int{}
	for line := range strings.FieldsSeq(string(text)) {
		n, _ := strconv.Atoi(line)
		calls[n]++
	}
	return calls
}

// When a call fails, only that call is repeated, and every record is counted once. This holds for every kind of
// source.
func TestFunctionCalls_RepeatOnlyFailedRecords(t *testing.T) {
	longtest.SkipCostly(t)
	t.Parallel()
	const records = 1000
	lines, long := formatNumberRange("%d\n", 0, records), formatNumberRange("%d"+strings.Repeat("x", 5000)+"\n", 0, records)
	csv := "n,text\n" + formatNumberRange("%d,\"two\nlines\"\r\n", 0, records)
	for name, source := range map[string]struct {
		files      map[string]string
		convert    string // the file that a.csv is converted to
		before     string // a query that runs before the function
		unreadable int64  // the number of malformed records; if not 0, only Python is tested
		long       bool
	}{
		"lines":       {files: map[string]string{"in.txt": lines}},
		"files":       {files: map[string]string{"in1.txt": formatNumberRange("%d\n", 0, 501), "in2.txt": "", "in3.txt": strings.TrimSpace(formatNumberRange("%d\n", 501, records))}},
		"compressed":  {files: map[string]string{"in.txt.gz": gzipAtLevel(gzip.BestSpeed, lines)}},
		"large":       {files: map[string]string{"in.txt": long}, long: true},
		"estimated":   {files: map[string]string{"in.txt.gz": gzipAtLevel(gzip.NoCompression, long)}, long: true},
		"csv":         {files: map[string]string{"in.csv": csv}, long: true},
		"broken csv":  {files: map[string]string{"in.csv": strings.NewReplacer("\n500,", "\n\na,b,c\n500,", "\n503,", "\na,b,c\n503,").Replace(csv)}, unreadable: 2},
		"broken text": {files: map[string]string{"in.txt": strings.Replace(lines, "\n332\n", "\n332\n\xff\n", 1)}, unreadable: 1, long: true},
		"document":    {files: map[string]string{"in.json": "[\n" + formatNumberRange(`{"n": %d},`, 0, records-1) + `{"n": 999}]`}, long: true},
		"parquet":     {files: map[string]string{"a.csv": csv}, convert: "in.parquet", long: true},
		"arrow":       {files: map[string]string{"a.csv": csv}, convert: "in.arrow", long: true},
		"sorted":      {files: map[string]string{"in.txt": lines}, before: "SELECT DISTINCT line::INT AS n FROM input ORDER BY n"},
	} {
		for _, stage := range []string{"function: moody", "python: moody.py:each", "python: moody.py:waits"} {
			if source.unreadable > 0 && stage == "function: moody" {
				continue
			}
			t.Run(name+"/"+stage, func(t *testing.T) {
				if source.long {
					longtest.Skip(t)
				}
				job := "source: {files: ['in*']}\nstages:\n"
				if source.before != "" {
					job += "- sql: " + source.before + "\n"
				}
				if source.before != "" || source.convert != "" {
					skipWithoutSQL(t)
				}
				w := newFlakyFunctionWorkspace(t, job+"- "+stage+"\n", source.files)
				if source.convert != "" {
					w.want(w.run("", "run", "-q", "FROM 'a.csv'", "-o", source.convert), 0, "")
				}
				got := w.run("", "run", "job.yaml", "--slots", "3", "--retries", "1", "--max-bad", "20", "--json")
				want, bad, repeated, calls := "", source.unreadable, int64(0), w.callCountsByRecord()
				for n := range records {
					times := 1
					if recordAlwaysFails(n) || recordFailsOnce(n) {
						times, repeated = 2, repeated+1
					}
					if recordAlwaysFails(n) {
						bad++
					} else {
						want += fmt.Sprintln(n)
					}
					if calls[n] != times {
						t.Fatalf("record %d had %d calls, want %d\n%s", n, calls[n], times, got.stderr)
					}
				}
				got.stdout = strings.TrimPrefix(got.stdout, "line\n")
				w.want(got, 0, want)
				c := w.parseSummary(got).GetJob().GetStats().GetCounters()
				if c.GetRecordsIn() != records+source.unreadable || c.GetRecordsSkipped() != bad || c.GetRecordsRepeated() != repeated {
					t.Errorf("the counters are %v, want %d bad and %d repeated", c, bad, repeated)
				}
			})
		}
	}
}

func TestFunctionCalls_FailureSparesValuesOnSameLine(t *testing.T) {
	w := newFlakyFunctionWorkspace(t, "", map[string]string{"in.jsonl": `{"n":1}
{"n":500}{"n":2}
{"n":3} {"n":501} {"n":4}
`})
	got := w.run("", "run", "--python", "moody.py:each", "--retries", "0", "--max-bad", "2", "in.jsonl")
	w.want(got, 0, "line\n1\n2\n3\n4\n", "2 bad records")
}

func TestFunctionCalls_UseEverySlot(t *testing.T) {
	longtest.SkipCostly(t)
	t.Parallel()
	lines := formatNumberRange("%d\n", 0, 2000)
	for name, job := range map[string]string{
		"small":       "{files: [n.txt]}\nstages: [",
		"compressed":  "{files: [n.txt.gz]}\nstages: [",
		"after LIMIT": "{files: [n.txt]}\nstages: [{sql: FROM input LIMIT 1000}, ",
	} {
		t.Run(name, func(t *testing.T) {
			if strings.Contains(job, "sql") {
				skipWithoutSQL(t)
			}
			w := newFlakyFunctionWorkspace(t, "source: "+job+"{python: 'f.py:f'}]\n", map[string]string{
				"n.txt": lines, "n.txt.gz": gzipAtLevel(gzip.BestSpeed, lines),
				// No call returns until eight processes have each received a call.
				"f.py": "import glob, os, time\nmet = []\ndef f(x):\n    while len(met) < 8:\n        open('pid%d' % os.getpid(), 'w').close()\n" +
					"        met[:] = glob.glob('pid*'); time.sleep(0.02)\n    return str(os.getpid())\n",
			})
			got := w.run("", "run", "--slots", "8", "job.yaml")
			if pids := slices.Compact(slices.Sorted(strings.FieldsSeq(got.stdout))); len(pids) != 1+8 {
				t.Errorf("the processes are %v\n%s", pids, got.stderr)
			}
		})
	}
}

func TestFunctionCalls_StopAtLimit(t *testing.T) {
	skipWithoutSQL(t)
	t.Parallel()
	for name, columns := range map[string]string{"declared": ", columns: line INTEGER", "undeclared": ""} {
		t.Run(name, func(t *testing.T) {
			w := newFlakyFunctionWorkspace(t, "source: {range: {to: 100000}}\nstages: [{python: 'moody.py:each'"+columns+"}, {sql: FROM input LIMIT 20 OFFSET 2}]\n",
				map[string]string{"fixed": ""})
			w.want(w.run("", "run", "--slots", "2", "job.yaml"), 0, "line\n"+formatNumberRange("%d\n", 2, 22))
			// If one slot is slow, the other makes all 22 results, and the slow slot's batch adds to them.
			if calls := len(w.callCountsByRecord()); calls > 2*22 {
				t.Errorf("%d calls for 22 records", calls)
			}
		})
	}
}

// On two workers, each good record is passed to exactly one call. That also holds when the bad records are retried
// later, and when the records come from an earlier stage.
func TestFunctionCalls_RunOncePerRecordOnCluster(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	for name, stages := range map[string]string{
		"source":      "{python: 'moody.py:each'}",
		"later stage": "{sql: FROM input ORDER BY line::INT}, {python: 'moody.py:waits'}",
	} {
		t.Run(name, func(t *testing.T) {
			lines := formatNumberRange("%d\n", 0, 1000)
			c := newFlakyFunctionWorkspace(t, "source: {files: [n.txt]}\nstages: ["+stages+"]\n", map[string]string{"n.txt": lines}).startCluster()
			c.startWorker("w1", "--sandbox", "off")
			c.startWorker("w2", "--sandbox", "off")
			id := c.submit("job.yaml", "--retries", "1", "--max-bad", "1%")
			c.want(c.runClient("get", "--watch", id), 0, "", "6 bad records were sent to the dead letters")
			c.writePrivateFile("fixed", "")
			c.mustStdout(c.runClient("retry", id))
			c.want(c.runClient("result", id), 0, "line\n"+lines)
			calls := c.callCountsByRecord()
			for n := range 1000 {
				if !recordAlwaysFails(n) && !recordFailsOnce(n) && calls[n] != 1 {
					t.Errorf("record %d had %d calls", n, calls[n])
				}
			}
		})
	}
}
