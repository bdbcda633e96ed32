//go:build unix

package e2e

// These fixtures contain what `millrace run` stores: journals, bookmarks and checkpoints; see upgrade_helpers_test.go.

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// runOK runs a command that must succeed, and returns its output.
func (w *testEnv) runOK(args ...string) string {
	w.Helper()
	got := w.run(args...)
	if got.status != 0 {
		w.Fatalf("%q: %+v", args, got)
	}
	return got.stdout
}

// remove deletes files or folders, which must exist.
func (w *testEnv) remove(names ...string) {
	w.Helper()
	for _, name := range names {
		must.OK(w, second(os.Lstat(w.path(name))))
		must.OK(w, os.RemoveAll(w.path(name)))
	}
}

// asRelease sets the variable RELEASE for programs, and moves the state folder into the fixture. Temporary files get a
// folder that isn't checked, because a killed run leaves them behind.
func (w *testEnv) asRelease(release string) *cluster {
	w.extraEnv = append(w.extraEnv, "RELEASE="+release, "XDG_STATE_HOME="+w.path("state"))
	w.folders.Temp = w.TempDir()
	return &cluster{testEnv: w}
}

// readRows returns the sorted lines of the part files in a folder.
func (w *testEnv) readRows(folder string) []string {
	var rows []string
	for _, name := range w.listFolder(folder) {
		if strings.HasPrefix(name, "part-") {
			rows = append(rows, strings.Split(strings.TrimSuffix(w.read(folder+"/"+name), "\n"), "\n")...)
		}
	}
	slices.Sort(rows)
	return rows
}

func (w *testEnv) wantRows(folder string, want ...string) {
	w.Helper()
	if got := w.readRows(folder); !slices.Equal(got, slices.Sorted(slices.Values(want))) {
		w.Errorf("%s contains\n%s\nwant\n%s", folder, strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}

// The journal of a run with a key has a failed job with dead letters, whose finished files are still staged.
func TestRecord_FailedRun(t *testing.T) {
	w := newRecordingEnv(t, "failed-run").asRelease("old")
	w.wantFailure(w.run(slices.Concat([]string{"run", "--keep", "3650d", "-o", "out/"}, failingJob)...), "cannot process 4")
}

func TestUpgrade_RepeatedKeyContinuesFailedRun(t *testing.T) {
	forEachRelease(t, "failed-run", func(w *testEnv) {
		w.asRelease("new")
		w.runOK(slices.Concat([]string{"run", "--keep", "3650d", "-o", "out/"}, failingJob)...)
		if got := strings.Join(w.readCommittedOutput("out"), ""); got != failingJobResult {
			w.Errorf("got %q, want %q", got, failingJobResult)
		}
	})
}

// The journal's header says that the job is running, and only its log shows the finished batches.
func TestRecord_KilledRun(t *testing.T) {
	c := newRecordingEnv(t, "killed-run").asRelease("old")
	p := c.spawn(c.binary, slices.Concat([]string{"run", "--keep", "3650d", "--store", "store"}, valuesJob)...)
	for _, want := range []string{"1 old\n", "2 old\n"} {
		if got, err := p.out.ReadString('\n'); got != want {
			t.Fatalf("got %q, %v; want %q", got, err, want)
		}
	}
	p.kill()
	c.eventually("all processes have ended", func() bool { return len(c.folders.RunningCommandLines()) == 0 })
}

func TestUpgrade_RetryContinuesKilledRun(t *testing.T) {
	forEachRelease(t, "killed-run", func(w *testEnv) {
		w.asRelease("new")
		w.wantSuccess(w.run("retry", "--store", "store"), valuesJobResult)
	})
}

// allAggregates has an aggregate for each way in which package sqlsplit divides one into parts.
const allAggregates = `concat_ws(' ', count(*), count(n), count_if(n > 100), sum(n), sum(n) FILTER (n > 100), fsum(n), favg(n), avg(n),
	avg(n::DOUBLE), avg(n::DECIMAL(9, 2)), min(n), max(n), bit_or(n), bool_or(n = 20), arg_min(k, n), arg_max(k, n),
	round(stddev_pop(n)), approx_count_distinct(k), bitstring_agg(n % 7, 0, 6))`

// addedStep is a step to add after a query, which changes the job but not the meaning of its state. An unchanged job
// always keeps its state, whereas an edited one does so only if the digest of its generated SQL is still the same.
const addedStep = "SELECT * FROM input"

// incrementalJobs are the jobs of the fixture incremental. Each writes JSON to the folder with its name.
var incrementalJobs = []struct {
	name, query string
	want        []string
}{
	{"rows", "SELECT n FROM input", []string{`{"n":1}`, `{"n":20}`, `{"n":300}`, `{"n":4000}`, `{"n":50000}`}},
	{"distinct", "SELECT DISTINCT ON (k) n FROM input WHERE n > 1", []string{`{"n":20}`, `{"n":300}`, `{"n":50000}`}},
	{"totals", "SELECT k, sum(n) AS n, count(DISTINCT n) AS d FROM input GROUP BY k",
		[]string{`{"k":"a","n":4021,"d":3}`, `{"k":"b","n":300,"d":1}`, `{"k":"c","n":50000,"d":1}`}},
	{"aggregates", "SELECT " + allAggregates + " AS v FROM input",
		[]string{`{"v":"5 5 3 54321 54300 54321.0 10864.2 10864.2 10864.2 10864.2 1 50000 53245 true a c 19626.0 3 0101001"}`}},
}

func incrementalFixtureArgs(name, query string) []string {
	return []string{"run", "--incremental", "--keep", "3650d", "--output-format", "json", "-o", name + "/", "in", "--sql", query}
}

// These jobs have no marker, so their bookmarks are found by the output's path and by a key.
var (
	incrementalFileJob   = []string{"run", "--incremental", "--keep", "3650d", "--sql", "SELECT n FROM input", "log.csv", "-o", "all.csv"}
	incrementalValuesJob = []string{"run", "--incremental", "--keep", "3650d", "--key", "values", "--command", "echo {}", ":::", "1", "2"}
)

func TestRecord_Incremental(t *testing.T) {
	w := newRecordingEnv(t, "incremental").asRelease("old")
	w.write("in/1.csv", "k,n\na,1\na,20\nb,300\n")
	for _, job := range incrementalJobs {
		w.runOK(incrementalFixtureArgs(job.name, job.query)...)
	}
	w.write("log.csv", "n\n1\n")
	w.runOK(incrementalFileJob...)
	w.runOK(incrementalValuesJob...)
	w.remove("state/millrace/runs") // bookmarks outlast journals
}

func TestUpgrade_IncrementalJobsContinueFromBookmarks(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "incremental", func(w *testEnv) {
		w.asRelease("new")
		w.remove("in/1.csv")
		w.write("in/2.csv", "k,n\na,4000\nc,50000\n")
		for _, job := range incrementalJobs {
			args := incrementalFixtureArgs(job.name, job.query)
			if job.name != "rows" {
				args = append(args, "--sql", addedStep, "--if-changed", "keep")
			}
			w.runOK(args...)
			w.wantRows(job.name, job.want...)
		}

		w.write("log.csv", "n\n1\n2\n")
		w.wantSuccess(w.run(incrementalFileJob...), "", ": 1 record,")
		if got, want := w.read("all.csv"), "n\n1\n2\n"; got != want {
			w.Errorf("all.csv contains %q, want %q", got, want)
		}
		w.wantSuccess(w.run(append(incrementalValuesJob, "3")...), "3\n")
	})
}

const minuteWindow = "time_bucket(INTERVAL '1 minute', ts)"

// statefulStreams has queries for each kind of state, and for each shape of the SQL that is generated to maintain it.
// Each stream writes the column v, with the values early before the upgrade and the values later after it.
var statefulStreams = []struct {
	name, stages string
	early, later []string
}{
	{"tumbling", sqlStages("SELECT " + allAggregates + " AS v FROM input GROUP BY " + minuteWindow),
		[]string{"1 1 0 1 1.0 1.0 1.0 1.0 1.0 1 1 1 false a a 0.0 1 0100000"},
		[]string{"3 3 2 4320 4300 4320.0 1440.0 1440.0 1440.0 1440.0 20 4000 4028 true a a 1814.0 2 0001001"}},
	{"distinct-aggregates", sqlStages("SELECT concat_ws(' ', count(DISTINCT k), sum(n)) AS v FROM input GROUP BY " + minuteWindow),
		[]string{"1 1"}, []string{"2 4320"}},
	{"buffered-records", sqlStages("SELECT median(n)::VARCHAR AS v FROM input GROUP BY " + minuteWindow),
		[]string{"1.0"}, []string{"300.0"}},
	{"joined-table", sqlStages("SELECT name || sum(n) AS v FROM input JOIN 'names.csv' USING (k) GROUP BY name, " + minuteWindow),
		[]string{"first1"}, []string{"first4020", "second300"}},
	{"hopping", sqlStages("SELECT sum(n)::VARCHAR AS v FROM input GROUP BY time_buckets(INTERVAL '2 minutes', INTERVAL '1 minute', ts)"),
		[]string{"1"}, []string{"4321", "4320"}},
	{"sessions", sqlStages("SELECT k || sum(n) AS v FROM input GROUP BY k, session_start(INTERVAL '30 s', ts)"),
		[]string{"a1"}, []string{"a4020", "b300"}},
	{"running-totals", sqlStages("SELECT k || sum(n) AS v FROM input GROUP BY k"),
		[]string{"a21", "b300", "c50000"}, []string{"a4021", "d600000"}},
	{"distinct", sqlStages("SELECT DISTINCT k FROM input", "SELECT k || count(*) AS v FROM input GROUP BY k"),
		[]string{"a1", "b1", "c1"}, []string{"d1"}},
	{"distinct-in-window", sqlStages("SELECT DISTINCT ON (k, "+minuteWindow+") * FROM input", "SELECT sum(n)::VARCHAR AS v FROM input GROUP BY "+minuteWindow),
		[]string{"1"}, []string{"320"}},
}

var joinedFields = sqlStages("SELECT k || n AS v FROM input")

// spawnFileStream writes job.yaml, and starts its stream from the folder in to the folder with the given name.
func (c *cluster) spawnFileStream(name, stages string, flags ...string) *process {
	const job = "{source: {files: [in], format: csv}, follow: {}, stages: [%s], sink: {format: json, files: {folder: %s, every: 1s}}}"
	c.write("job.yaml", fmt.Sprintf(job, stages, name))
	p := c.spawn(c.binary, append([]string{"run", "--keep", "3650d", "job.yaml"}, flags...)...)
	c.coordinator = p // so that a failure shows its log
	return p
}

// runFileStreamUntil runs the stream of spawnFileStream, and stops it with a signal when it has written as many
// different rows as there are values. It checks that these rows have the values in the column v.
func (c *cluster) runFileStreamUntil(signal syscall.Signal, name string, values []string, stages string, flags ...string) {
	c.Helper()
	p := c.spawnFileStream(name, stages, flags...)
	defer c.remove("job.yaml")
	differentRows := func() []string { return slices.Compact(c.readRows(name)) }
	c.eventually(name+" has all results", func() bool {
		hasDiscardedState := p.log.HasLineWith("rebuild its open windows") // some results would never come
		return len(differentRows()) >= len(values) || hasDiscardedState || p.HasExited()
	})
	p.Signal(signal)
	if signal == syscall.SIGINT {
		c.awaitExit(p, 130)
	}
	p.Wait()

	var want []string
	for _, value := range values {
		want = append(want, fmt.Sprintf(`{"v":%q}`, value))
	}
	slices.Sort(want)
	if got := differentRows(); !slices.Equal(got, want) {
		c.Errorf("%s contains %s, want %s\n%s", name, got, want, p.log)
	}
}

// wantNoRepeatedRows checks that the part files in a folder contain each row once.
func (w *testEnv) wantNoRepeatedRows(folder string) {
	w.Helper()
	w.wantRows(folder, slices.Compact(w.readRows(folder))...)
}

// sqlStages returns the stages of a job file that run the queries.
func sqlStages(queries ...string) string {
	var stages []string
	for _, query := range queries {
		stages = append(stages, fmt.Sprintf("{sql: %q}", query))
	}
	return strings.Join(stages, ", ")
}

// The second file keeps the window of minute 1 open. The first file is deleted, so its rows exist only in the state.
func TestRecord_Checkpoints(t *testing.T) {
	c := newRecordingEnv(t, "checkpoints").asRelease("old")
	c.write("in/1.csv", "ts,k,n\n2020-01-01 00:00:10,a,1\n2020-01-01 00:01:10,a,20\n2020-01-01 00:05:00,c,50000\n")
	c.write("in/2.csv", "ts,k,n\n2020-01-01 00:01:20,b,300\n")
	c.write("names.csv", "k,name\na,first\nb,second\nc,third\n")
	for _, s := range statefulStreams {
		c.runFileStreamUntil(syscall.SIGINT, s.name, s.early, s.stages)
	}
	c.remove("in/1.csv", "state/millrace/runs")
}

// Some of the earlier input is gone, so a stream that discards its state writes wrong results or none.
func TestUpgrade_EditedStreamsKeepCheckpointedState(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "checkpoints", func(w *testEnv) {
		c := w.asRelease("new")
		c.write("in/2.csv", c.read("in/2.csv")+"2020-01-01 00:01:30,a,4000\n2020-01-01 00:05:00,d,600000\n")
		for _, s := range statefulStreams {
			stages := s.stages + ", " + sqlStages(addedStep)
			c.runFileStreamUntil(syscall.SIGINT, s.name, slices.Concat(s.early, s.later), stages, "--if-changed", "keep")
			if hasWindows := strings.Contains(stages, "INTERVAL"); hasWindows { // other streams write all totals again after an edit
				c.wantNoRepeatedRows(s.name)
			}
		}
	})
}

var runningTotals = sqlStages("SELECT k || sum(n) AS v FROM input GROUP BY k")

// The checkpoint covers the first record, and the offsets in the output folder also cover the other two.
func TestRecord_CommittedOffsets(t *testing.T) {
	c := newRecordingEnv(t, "committed-offsets").asRelease("old")
	c.write("in/1.csv", "k,n\na,1\n")
	c.runFileStreamUntil(syscall.SIGINT, "out", []string{"a1"}, runningTotals)
	c.write("in/1.csv", "k,n\na,1\nb,20\nc,300\n")
	c.runFileStreamUntil(syscall.SIGKILL, "out", []string{"a1", "b20", "c300"}, runningTotals)
	c.remove("state/millrace/runs")
}

// A stream that ignored the offsets would write the total of b again.
func TestUpgrade_StreamReplaysUpToCommittedOffsets(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "committed-offsets", func(w *testEnv) {
		c := w.asRelease("new")
		c.write("in/1.csv", c.read("in/1.csv")+"a,4000\nc,50000\n")
		c.runFileStreamUntil(syscall.SIGINT, "out", []string{"a1", "b20", "c300", "a4001", "c50300"}, runningTotals)
		c.wantNoRepeatedRows("out")
	})
}

// historyFunction keeps a value of each type that a state can contain. It returns the releases that have seen a key.
const historyFunction = `import os
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from uuid import UUID

VALUES = [None, True, 2**70, 0.5, "é", b"\xff", (1, 2), {1: 2}, {3}, Decimal("1.10"), UUID(int=7), deque([1], 2),
          Counter("aa"), OrderedDict(a=1), defaultdict(list, a=[1]), date(2020, 1, 2), time(3, 4), timedelta(5),
          datetime(2020, 1, 2, tzinfo=timezone.utc)]

def history(record, state):
    assert repr(state.setdefault("values", VALUES)) == repr(VALUES), state
    state["seen"] = state.get("seen", record["k"]) + " " + os.environ["RELEASE"]
    return {"v": state["seen"]}
`

const historyStage = "{python: history.py:history, python_options: {state_by: [k]}}"

// The state of the key a is in the checkpoint, and that of b only in the changelog.
func TestRecord_KeyedState(t *testing.T) {
	c := newRecordingEnv(t, "keyed-state").asRelease("old")
	c.extraEnv = append(c.extraEnv, "PYTHONDONTWRITEBYTECODE=1")
	c.write("history.py", historyFunction)
	c.write("in/1.csv", "k,n\na,1\n")
	c.runFileStreamUntil(syscall.SIGINT, "out", []string{"a old"}, historyStage)
	c.write("in/2.csv", "k,n\nb,2\n")
	c.runFileStreamUntil(syscall.SIGKILL, "out", []string{"a old", "b old"}, historyStage)
	c.eventually("all processes have ended", func() bool { return len(c.folders.RunningCommandLines()) == 0 })
	c.remove("history.py", "state/millrace/runs")
}

func TestUpgrade_FunctionKeepsStatePerKey(t *testing.T) {
	needSQL(t)
	needAnyPython(t)
	forEachRelease(t, "keyed-state", func(w *testEnv) {
		c := w.asRelease("new")
		c.write("history.py", historyFunction)
		c.write("in/3.csv", "k,n\na,3\nb,4\n")
		c.runFileStreamUntil(syscall.SIGINT, "out", []string{"a old", "b old", "a old new", "b old new"}, historyStage)
		c.wantNoRepeatedRows("out")
	})
}
