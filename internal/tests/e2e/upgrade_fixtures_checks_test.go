//go:build unix

package e2e

// The fixture input-checks has plans that say which input is refused, and how the record behind a dead letter is found.

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

const (
	// guessedTimesStream finds CSV below a line of text, and guesses the formats of its times.
	guessedTimesStream = "{source: {stdin: true}, follow: {}, stages: [{sql: 'SELECT year(day) + second(ts) AS v FROM input'}], sink: {format: json}}"
	// reshapedStream changes its records before they turn out to be late.
	reshapedStream = "{source: {stdin: true, format: json, types: 'ts TIMESTAMP, k VARCHAR'}, follow: {idle: 1h}, stages: [" +
		`{sql: 'SELECT ts, upper(k) AS k FROM input'}, {sql: "SELECT max(k) AS v FROM input GROUP BY ` + minuteWindow + `"}]}`
	// awaitingStream must wait for a value that shows the type of k.
	awaitingStream = "{source: {files: [$DIR/awaited.jsonl]}, follow: {}, stages: [{sql: 'SELECT k + 1 AS v FROM input'}], " +
		"sink: {format: json, files: {folder: $DIR/awaited, every: 1s}}}"
	documentsJob = "{source: {files: [$DIR/document.json]}, stages: [{function: double}], sink: {format: csv}}"
	// appendingJob appends the file with the given name to Parquet files.
	appendingJob = "{source: {files: [$DIR/%s.csv]}, stages: [{sql: 'FROM input'}], " +
		"sink: {format: parquet, files: {folder: $DIR/appended, if_exists: append}}}"
)

func TestRecord_InputChecks(t *testing.T) {
	c := newRecordingEnv(t, "input-checks").newRecordedCluster("--lease", "3s").withAPI()
	c.startRestrictedWorker(filepath.Join(filepath.Dir(millraceBinary), "functions"), "old", "--slots", "8", "--data-root", c.dir)

	c.write("document.json", "[\n  {\"k\": \"a\",\n   \"v\": 1}\n]\n")
	c.awaitState(c.submitJob("documents", documentsJob), pb.JobState_JOB_STATE_DONE)
	c.write("empty.csv", "k,n\n1,\n")
	c.write("numbers.csv", "k,n\n2,20\n")
	c.awaitState(c.submitJob("empty", fmt.Sprintf(appendingJob, "empty")), pb.JobState_JOB_STATE_DONE)
	c.awaitState(c.submitJob("numbers", fmt.Sprintf(appendingJob, "numbers")), pb.JobState_JOB_STATE_FAILED)

	c.write("awaited.jsonl", `{"k":null}`+"\n")
	awaiting := c.submitJob("awaiting", awaitingStream)
	c.eventually("the stream waits", func() bool { return strings.Contains(c.job(awaiting).String(), "waiting_for") })
	c.runShell(`echo '{"k":1}' >> awaited.jsonl`)
	c.awaitRows(awaiting, "awaited", `{"v":null}`, `{"v":2}`)
	c.checkpointStream(awaiting)

	guessed, reshaped := c.submitJob("guessed", guessedTimesStream), c.submitJob("reshaped", reshapedStream)
	c.appendAs(guessed, "only", "starting up\nday,ts\n31/01/20,2020-01-01 00:00:01\n30/01/21,2020-01-01 00:00:02\n")
	c.appendAs(reshaped, "open", `{"nested":`+"\n")
	c.appendAs(reshaped, "first", eventLine(1, `"a"`)+eventLine(2, `"b"`))
	for _, id := range []string{guessed, reshaped} {
		for _, err := range c.client.Follow(c.ctx, id, nil) {
			must.OK(t, err)
			break
		}
		c.checkpointStream(id)
	}
	c.crash()
}

func TestUpgrade_StreamsKeepChecksOfInput(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "input-checks", func(w *testEnv) {
		c := w.newCluster(0, "--lease", "3s").withAPI()
		c.startWorker("new", "--slots", "8")
		awaiting, guessed, reshaped := c.read("ids/awaiting"), c.read("ids/guessed"), c.read("ids/reshaped")
		const future, nanoseconds = "31/01/68,2020-01-01 00:00:03", "31/01/22,2020-01-01 00:00:04.000000001"
		late, nested := eventLine(0, `"late"`), eventLine(2, `"x"`)
		c.write("awaited.jsonl", c.read("awaited.jsonl")+`{"k":2}`+"\n")
		c.appendAs(guessed, "only", future+"\n"+nanoseconds+"\n31/01/23,2020-01-01 00:00:05\n")
		c.appendAs(reshaped, "open", nested) // looks like a record, but continues the open value
		c.appendAs(reshaped, "first", late)
		for _, id := range []string{awaiting, guessed, reshaped} {
			must.OK(c, second(c.client.Resume(c.ctx, id)))
		}

		c.wantFinalCommits(guessed, `{"v":2021}`, `{"v":2023}`, `{"v":2028}`)
		c.wantDeadLetters(guessed, "starting up", future, nanoseconds)
		c.wantFinalCommits(reshaped, `{"v":"A"}`, `{"v":"B"}`)
		c.wantDeadLetters(reshaped, `{"nested":`, strings.TrimSpace(nested), strings.TrimSpace(late))
		c.awaitRows(awaiting, "awaited", `{"v":null}`, `{"v":2}`, `{"v":3}`)
	})
}

// As in TestRecord_DeadLetterLog, only the log has the dead letter, which contains the call that has failed.
func TestRecord_PythonDeadLetter(t *testing.T) {
	c := newRecordingEnv(t, "python-dead-letter").asRelease("old")
	c.extraEnv = append(c.extraEnv, "PYTHONDONTWRITEBYTECODE=1")
	c.write("parse.py", "def parse(line):\n    return {\"v\": str(int(line))}\n")
	c.write("numbers.txt", "1\n")
	p := c.spawnStream(parsedNumbers)
	c.awaitValues(p, "parsed", "1")
	c.runShell(`cp -a store/bookmarks earlier && printf 'bad\n2\n' >> numbers.txt`)
	c.awaitValues(p, "parsed", "1", "2")
	p.kill()
	c.eventually("all processes have ended", func() bool { return len(c.folders.RunningCommandLines()) == 0 })
	c.runShell("cd store/bookmarks && rm -f */state-* */data-* && cp -a ../../earlier/. .")
	c.remove("earlier", "parsed.yaml")
}

var parsedNumbers = fixtureStream{name: "parsed", source: "files: [numbers.txt], format: lines", stages: "{python: parse.py:parse, limits: {retries: 0}}"}

func TestUpgrade_LoggedDeadLetterKeepsPythonCall(t *testing.T) {
	needSQL(t)
	needAnyPython(t)
	forEachRelease(t, "python-dead-letter", func(w *testEnv) {
		c := w.asRelease("new")
		c.write("numbers.txt", c.read("numbers.txt")+"3\n")
		c.interruptAtValues(c.spawnStream(parsedNumbers, "--dead-letters", "dead"), "parsed", "1", "2", "3")

		letter := &pb.DeadLetter{}
		must.OK(c, protojson.Unmarshal([]byte(c.read("dead")), letter))
		if call := letter.GetFailure().GetCall(); call.GetFunction() != "parse.py:parse" || !strings.Contains(string(call.GetArgument()), "bad") {
			c.Errorf("the dead letter is %v, want the call of parse with the record bad", letter)
		}
	})
}
