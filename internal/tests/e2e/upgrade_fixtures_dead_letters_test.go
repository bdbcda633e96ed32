//go:build unix

package e2e

import (
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"

	"google.golang.org/protobuf/encoding/protojson"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// The committed offsets have passed the bad record, but no checkpoint has, so only the log of dead letters contains it.
// A checkpoint follows a commit too closely for a kill to come between them, so the test restores the previous one.
func TestRecord_DeadLetterLog(t *testing.T) {
	c := newRecordingEnv(t, "dead-letter-log").asRelease("old")
	c.write("in/1.csv", "k,n\na,1\n")
	p := c.spawnFileStream("out", joinedFields)
	c.eventually("the first row is committed", func() bool { return slices.Contains(c.readRows("out"), `{"v":"a1"}`) })
	p.Signal(syscall.SIGSTOP)
	c.runShell("cp -a state/millrace/bookmarks earlier")
	p.Signal(syscall.SIGCONT)

	c.write("in/2.csv", "k,n\nx,y,z\nb,20\n")
	c.eventually("the second row is committed", func() bool { return slices.Contains(c.readRows("out"), `{"v":"b20"}`) })
	p.kill()
	c.runShell("cd state/millrace/bookmarks && rm */state-* */data-* && cp -a ../../../earlier/. .")
	c.remove("earlier", "job.yaml", "in/2.csv", "state/millrace/runs")
}

// The file with the bad record is gone, so a replay can't find it again.
func TestUpgrade_StreamReportsLoggedDeadLetters(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "dead-letter-log", func(w *testEnv) {
		c := w.asRelease("new")
		c.write("in/3.csv", "k,n\nc,300\n")
		c.runFileStreamUntil(syscall.SIGINT, "out", []string{"a1", "b20", "c300"}, joinedFields, "--name", "new")
		if got := c.runOK("dead", "export", "new", "--store", "state/millrace"); got != "k,n\nx,y,z\n" {
			c.Errorf("the dead letters are %q, want the bad record of the killed run", got)
		}
	})
}

// These streams make dead letters of a late record, of a number in a column of text, and of a failed invocation.
var (
	keyCounts = fixtureStream{
		name: "counts", source: "files: [events.jsonl]",
		stages: sqlStages("SELECT count(k)::VARCHAR AS v FROM input GROUP BY " + minuteWindow),
	}
	checkedWords = fixtureStream{
		name: "words", source: "files: [words.txt]",
		stages: `{command: 'test {} != bad && printf ''{"v":"%s"}\n'' {} || { echo cannot process it >&2; exit 3; }', ` +
			"command_options: {shell: sh, each_line: true, output_format: json}, columns: v VARCHAR, limits: {retries: 0}}",
	}
)

func eventLine(minute int, key string) string {
	return fmt.Sprintf(`{"ts":%q,"k":%s}`+"\n", atMinute(minute), key)
}

// As in TestRecord_DeadLetterLog, the checkpoints are from before the dead letters.
func TestRecord_DeadLetterKinds(t *testing.T) {
	c := newRecordingEnv(t, "dead-letter-kinds").asRelease("old")
	c.write("events.jsonl", eventLine(0, `"a"`)+eventLine(1, `"b"`))
	c.write("words.txt", "first\n")
	counts, words := c.spawnStream(keyCounts), c.spawnStream(checkedWords)
	c.awaitValues(counts, "counts", "1")
	c.awaitValues(words, "words", "first")
	c.runShell("cp -a store/bookmarks earlier")

	c.runShell("cat >> events.jsonl <<END\n" + eventLine(0, `"late"`) + eventLine(1, `"c"`) + eventLine(2, "7") + eventLine(2, `"d"`) + "END")
	c.awaitValues(counts, "counts", "1", "2")
	counts.kill()
	c.runShell(`printf 'bad\nsecond\n' >> words.txt`)
	c.awaitValues(words, "words", "first", "second")
	words.kill()
	c.runShell("cd store/bookmarks && rm -f */state-* */data-* && cp -a ../../earlier/. .")
	c.remove("earlier", "counts.yaml", "words.yaml")
}

// The late record doesn't count toward --max-bad, and the replay must reject the number again.
func TestUpgrade_LoggedDeadLettersKeepTheirKind(t *testing.T) {
	needSQL(t)
	forEachRelease(t, "dead-letter-kinds", func(w *testEnv) {
		c := w.asRelease("new")
		c.write("events.jsonl", c.read("events.jsonl")+eventLine(2, `"e"`)+eventLine(2, `"f"`)+eventLine(3, `"g"`))
		c.interruptAtValues(c.spawnStream(keyCounts, "--max-bad", "1", "--dead-letters", "counts.dead"), "counts", "1", "2", "3")
		c.write("words.txt", c.read("words.txt")+"third\n")
		c.interruptAtValues(c.spawnStream(checkedWords, "--dead-letters", "words.dead"), "words", "first", "second", "third")

		var got []string
		for line := range strings.Lines(c.read("counts.dead") + c.read("words.dead")) {
			letter := &pb.DeadLetter{}
			must.OK(c, protojson.Unmarshal([]byte(line), letter))
			got = append(got, letter.GetRecord()+"\n"+letter.GetFailure().GetDetail())
		}
		want := []string{eventLine(0, `"late"`), eventLine(2, "7"), "bad\ncannot process it\n"}
		if slices.Sort(got); !slices.Equal(got, slices.Sorted(slices.Values(want))) {
			c.Errorf("the dead letters and their details are %q, want %q", got, want)
		}
	})
}

// The next run continues after the bad record, so the killed run's journal has the only copy of the dead letter.
func TestStream_KilledLocalRunKeepsDeadLetters(t *testing.T) {
	needSQL(t)
	c := newParallelEnv(t, map[string]string{"in/1.csv": "k,n\na,1\nx,y,z\n"}).asRelease("new")
	const letters = "k,n\nx,y,z\n"
	p := c.spawnFileStream("out", joinedFields, "--name", "killed")
	c.eventually("the dead letter is visible", func() bool { return c.run("dead", "export", "killed").stdout == letters })
	p.kill()

	c.write("in/2.csv", "k,n\nb,20\n")
	c.runFileStreamUntil(syscall.SIGINT, "out", []string{"a1", "b20"}, joinedFields)
	if got := c.runOK("dead", "export", "killed"); got != letters {
		t.Errorf("the killed run's dead letters are %q, want %q", got, letters)
	}
}
