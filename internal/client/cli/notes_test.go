package cli

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

var noteCaseFiles = map[string]string{
	"cat.yaml": "source: {files: [a.txt]}\nstages: [{command: cat}]\n",
	"a.csv":    "k,v\n1,7\n2,x\n", "a.txt": "a\nb\n", "table": "k,v\n1,7\n2,8\n", "numbers": "1,2,3\n4,5,6\n7,8,9\n",
	"two.csv": "1,a;b\n2,c;d\n", "one.csv": "root:x:0\nbin:x:1\n", "names.csv": "AD,Andorra\nAT,Austria\n", "year.csv": "country,2024\nAustria,5\n",
	"table.txt":   "k,v\n1,7\n2,8\n",
	"set.py":      "def f(r): return {'v': {1}}\n",
	"version.csv": "v\n1.9\n1.10\n", "packed.lz4": "\x04\x22\x4d\x18", "meta.csv": "place;Graz\nland;AT\n\nday;low\n1;7\n",
	"table.py": "import millrace\nif millrace.table('t'):\n async def f(x): pass\n",
	"code.csv": "v\n900\n12e3\n", "points.csv": "id;v\n1;1.500\n2;3\n",
	"markers.csv": "id,v\n1,9\n2,N/A\n3,#DIV/0!\n4,10\n", "markers.json": `{"v":9} {"v":"n/a"}`,
	"day.csv": "d,n\n01/02/2026,1\n", "old.csv": "d,n\n7/25/62,1\n", "title.csv": "Report\nk,v\n1,7\n2,8\n3,9\n",
	"comment.csv": "k,v\n1,7\n# more\n2,8\n3,9\n", "short.csv": "k,v\n1,7\n2,8,9\n3,9\n4,1\n",
	"hive/k=5/a.csv": "k,v\n1,7\n", "in/a.txt": "a\n", "in/_b.txt": "b\n", "out/old.txt": "old\n",
	"export/a.csv": "k,v\n1,7\n", "export/README": "About\n",
	"delta/_delta_log/0.json": "{}",
	"t.json":                  `{"ts":"2020-01-01 00:00:01"}` + "\n", "results.py": "def mixed(r): return {'v': [1, 'a']}\ndef lists(b): return [{'v': [1]}]\n",
	"uneven.py": "def keys(line): return {line: 1}\ndef types(line): return {'x': 1 if line == 'a' else 1.5}\n" +
		"def nulls(line): return {'x': None if line == 'a' else 1.5}\n",
	"f.py": "def f(x): return x\ndef fail(x): raise ValueError\n",
}

// remedyCase is the expected outcome of running a command again with a remedy, which is a fix that a note suggests.
type remedyCase struct {
	flagValue     string // the value to pass, if the remedy asks the user to choose one
	wantStdout    string
	wantFileCount int // the number of files in the folder "out"; not checked if 0
}

func remediesThatPrint(outputs ...string) (list []remedyCase) {
	for _, text := range outputs {
		list = append(list, remedyCase{wantStdout: text})
	}
	return list
}

const perMinuteStreamArgs = `--follow --format json "SELECT time_bucket(INTERVAL '1 min', ts) AS t, count(*) FROM input GROUP BY t" - --events=events`

// noteCases lists arguments of `millrace run` that cause a note. Each case also lists the expected outcome of each
// fix (remedy) that the note suggests.
var noteCases = []struct {
	kind     *note.Kind
	args     string
	remedies []remedyCase
}{
	{note.DelayWithOneBatch, "--batch 1 --delay 1ms 'SELECT median(v) FROM input' table.txt --format csv", nil},
	{note.DelayBetweenBatches, "--delay 1ms --command 'echo {}' ::: a b c", nil},
	{note.DelayBeforeStage, "--batch 1 --delay 1ms --sql 'FROM input ORDER BY 1' --command cat a.txt", nil},
	{note.GuessedCSV, "'SELECT count(*) n FROM input' table", remediesThatPrint("n\n2\n", "n\n3\n")},
	{note.GuessedLines, "'SELECT #1 a FROM input LIMIT 1' numbers", remediesThatPrint("a\n\"1,2,3\"\n", "a\n1\n")},
	{note.GuessedDelimiter, "'SELECT max(#2) a FROM input' two.csv", remediesThatPrint("a\nd\n")},
	{note.GuessedOneColumn, "'SELECT min(#1) a FROM input' one.csv", remediesThatPrint("a\nbin\n")},
	{note.GuessedNoPreamble, "'SELECT count(*) n FROM input' meta.csv", remediesThatPrint("n\n1\n")},
	{note.GuessedHeader, "'SELECT count(*) n FROM input' names.csv", remediesThatPrint("n\n2\n")},
	{note.GuessedHeader, "'SELECT count(*) n FROM input, t' a.csv --table t=names.csv", remediesThatPrint("n\n4\n")},
	{note.GuessedNoHeader, "'SELECT count(*) n FROM input' year.csv", remediesThatPrint("n\n1\n")},
	{note.DoubtfulType, "'SELECT max(v) v FROM input' version.csv", remediesThatPrint("v\n1.9\n", "v\n1.9\n")},
	{note.DoubtfulType, "'SELECT max(v) v FROM input' code.csv", remediesThatPrint("v\n12000.0\n", "v\n900\n")},
	{note.DoubtfulSeparator, "'SELECT sum(v) v FROM input' points.csv", remediesThatPrint("v\n1503\n", "v\n4.5\n")},
	{note.DoubtfulSeparator, "'SELECT sum(t.v) v FROM input, t' day.csv --table t=points.csv", remediesThatPrint("v\n1503\n", "v\n4.5\n")},
	{note.DoubtfulMarkers, "'SELECT max(v) v FROM input' markers.csv", remediesThatPrint("v\n10\n", "v\nN/A\n")},
	{note.DoubtfulMarkers, "'SELECT max(t.v) v FROM input, t' day.csv --table t=markers.csv", remediesThatPrint("v\n10\n", "v\nN/A\n")},
	{note.DoubtfulValues, "'SELECT max(v) v FROM input' markers.json", remediesThatPrint("v\nn/a\n")},
	{note.DoubtfulCast, "--command cat --sql 'SELECT max(v) FROM input' markers.csv", nil},
	{note.GuessedTableTypes, "'FROM input' a.csv -o t.delta", nil},
	{note.DoubtfulDateOrder, "'SELECT month(d) m FROM input' day.csv", remediesThatPrint("m\n2\n", "m\n1\n")},
	{note.DoubtfulCentury, "'SELECT max(d) d FROM input' old.csv", remediesThatPrint("d\n2062-07-25\n", "d\n7/25/62\n")},
	{note.Restarted, "'SELECT min(v) v FROM input' late.csv", remediesThatPrint("v\n01220\n")},
	{note.SkippedPreamble, "'SELECT count(*) > 0 a FROM input' title.csv --max-bad 9", remediesThatPrint("a\ntrue\n")},
	{note.SkippedComments, "'SELECT count(*) n FROM input' comment.csv --max-bad 1", remediesThatPrint("n\n3\n")},
	{note.SkippedFolderNames, "'SELECT k FROM input' hive", remediesThatPrint("k\n5\n")},
	{note.SkippedHidden, "--command cat in", nil},
	{note.SkippedCompanions, "'FROM input' export", nil},
	{note.SkippedSpecial, "--command cat in", nil},
	{note.SkippedExisting, "--command cat a.csv -o done --output-name {name} --skip-existing", nil},
	{note.JoinedInvocations, "--command echo --each-line --command cat a.csv", nil},
	{note.UnlistedFiles, `--command 'tee in/c.txt' --sql "SELECT count(*) FROM input, 'in/*.txt'" a.txt`, nil},
	{note.DryRunEnds, "--dry-run --command 'cat {}' --command cat a.csv", nil},
	{note.MissingForQuery, "--python uneven.py:keys --sql 'FROM input WHERE a IS NULL' --python f.py:f --batch 1 a.txt", nil},
	{note.TypesForQuery, "--python uneven.py:types --sql 'FROM input WHERE x > 0' --python f.py:f --batch 1 a.txt", nil},
	{note.ComputedTypes, "--python uneven.py:nulls --sql 'SELECT coalesce(x, 0) y FROM input' --python f.py:f --batch 1 --slots 1 a.txt", nil},
	{note.UnknownForQuery, "--python f.py:f --sql 'FROM input WHERE w IS NULL' --python f.py:f a.csv", nil},
	{note.LostForms, "--python set.py:f --sql 'FROM input, range((SELECT count(*) FROM input))' a.csv", nil},
	{note.ChangedOnWrite, `"SELECT 'nan'::DOUBLE x FROM input" a.csv -o new/ --output-format json`, nil},
	{note.ChangedForPython, "--sql 'SELECT to_months(k::INT) m FROM input' --python f.py:f a.csv", nil},
	{note.ChangedResult, "--python results.py:mixed a.csv", nil},
	{note.UndeclaredKey, "--python results.py:mixed --columns 'w INT' a.csv", nil},
	{note.ListOfRecords, "--python results.py:lists --python-batches a.csv", nil},
	{note.ChangedOnRead, "'FROM input' zone.arrow -o b.parquet", nil},
	{note.IgnoredMeaning, "'FROM input' a.avro", nil},
	{note.DroppedMetadata, "'FROM input' zone.arrow -o b.parquet", nil},
	{note.UnusedTable, "'FROM input' a.csv --table t=names.csv", nil},
	{note.UntilStartsOver, "--until now --key k --command cat a.txt", remediesThatPrint("a\nb\n")},
	{note.UnknownFlag, "--events=events --nope", nil},
	{note.GuessedOutputHeader, `--command "printf 'a,b\nc,d'" a.txt --output-format csv`, remediesThatPrint("line\n\"a,b\"\n\"c,d\"\n")},
	{note.MixedOutputs, "--command 'cat {}' --sql 'SELECT count(*) n FROM input' table a.txt", remediesThatPrint("n\n5\n")},
	{note.OutputStaysLines, "--command cat --sql 'FROM input' a.txt --follow --dry-run", nil},
	{note.OutputNeedsFormat, "--command cat --sql 'FROM input' a.txt --incremental -o new/", nil},
	{note.LimitWaits, "--command cat --sql 'FROM input LIMIT 1' a.txt", nil},
	{note.UnplannedAsync, "--python table.py:f a.txt --table t=a.csv", nil},
	{note.GuessedOutput, "--command cat --sql 'SELECT a FROM input' a.txt", []remedyCase{{flagValue: "csv", wantStdout: "a\nb\n"}}},
	{note.WantsTag, "--command 'cp {} {out}.txt' --sql 'SELECT max(filename) f FROM input' a.txt", remediesThatPrint("f\na.txt\n")},
	{note.HasColumns, "'SELECT max(k) k FROM input' table.txt", remediesThatPrint("k\n2\n")},
	{note.PackedInput, "--command 'wc -l' packed.lz4", nil},
	{note.UnpackedInput, "--command cksum a.gz", nil},
	{note.SkippedHeader, "--each-line --command echo ids.csv", remediesThatPrint("id\n1\n")},
	{note.ReturnsBool, "--python bool.py:f a.txt", nil},
	{note.PlanDetail, "'SELECT random() FROM input' a.csv", nil},
	{note.ClientNotice, "--command cat cat.yaml", nil},
	{note.NothingNew, "--command cat '*.new' --incremental -o new/", nil},
	{note.Failed, "'SELECT nope FROM input' a.csv", nil},
	{note.BatchFailed, "--command false a.txt --batch 1/1 --retries 0", nil},
	{note.ProgramExited, "--command false a.txt --retries 0", nil},
	{note.NoBatchSucceeded, "--shell --command 'exit 3' a.txt --batch 1/1 --retries 1 --max-bad 5", nil},
	{note.NoInvocationSucceeded, "--command false a.txt", nil},
	{note.InvocationsMissing, "--command 'grep b' a.txt in/a.txt --overwrite --output=out/", nil},
	{note.NoCallSucceeded, "--python f.py:fail a.txt --retries 0 --max-bad 5", nil},
	{note.BadRecord, "'SELECT sum(v) v FROM input' short.csv", []remedyCase{{flagValue: "1", wantStdout: "v\n17\n"}}},
	{note.InputChanged, "--slots 1 --shell --command 'rm -f in/a.txt' a.txt in/a.txt", nil},
	{note.NeedsWholeInput, "--follow --dry-run 'SELECT lag(k) OVER () FROM input' a.csv", nil},
	{note.OtherDialect, "--follow --dry-run 'FROM input EMIT CHANGES' a.csv", nil},
	{note.StreamNeedsColumns, "--follow --dry-run --python named.py:f --sql 'SELECT id FROM input' a.txt", remediesThatPrint("id\n1\n1\n")},
	{note.OutputExists, "--command cat a.txt --output=out/old.txt", []remedyCase{{flagValue: "out/new.txt", wantFileCount: 2}, {wantFileCount: 2}}},
	{note.OutputNotEmpty, "--command cat a.txt --output=out/", []remedyCase{{flagValue: "new/", wantFileCount: 1}, {wantFileCount: 2}, {wantFileCount: 1}}},
	{note.OutputDiffers, "'FROM input' a.csv --append --output-format json --output=out/", []remedyCase{{flagValue: "new/", wantFileCount: 1}}},
	{note.OutputManaged, "'FROM input' a.csv --output=delta/a.parquet", []remedyCase{{flagValue: "a.parquet"}}},
	{note.Misnamed, "--command cat a.txt -o results.json", nil},
	{note.Misnamed, "--command gzip a.csv -o new/", nil},
	{note.ChildKilled, "--shell --command 'sleep 1000 >&- 2>&- &' a.txt", nil},
	{note.NeedsShell, "--command 'test $MILLRACE_ATTEMPT -gt 0' a.txt --retries 0", remediesThatPrint("")},
	{note.GrepInStream, "--follow --dry-run --command 'grep a' a.txt", remediesThatPrint("a\n")},
	{note.StatusOne, "--command 'grep c' a.txt --retries 0", remediesThatPrint("")},
	{note.DeadLetter, "'SELECT v::INT v FROM input' a.csv", []remedyCase{{flagValue: "1", wantStdout: "v\n7\n"}}},
	{note.FindBad, `--command "awk '/b/ {exit 3} 1'" a.txt --batch 1/1 --retries 1`, []remedyCase{{flagValue: "1", wantStdout: "a\n"}}},
	{note.WantsLines, "'SELECT max(line) a FROM input' a.csv", remediesThatPrint("a\n\"k,v\"\n")},
}

// setupsByNoteKind prepare the inputs that can't be given as text in noteCaseFiles.
var setupsByNoteKind = map[*note.Kind]func(*workspace){
	note.Restarted:          func(w *workspace) { w.writeFile("late.csv", csvWithValuesAfterSample("2000", "01220")) },
	note.SkippedExisting:    func(w *workspace) { w.want(w.runWithOutputName("cat", "done", "{name}", "a.csv"), 0, "") },
	note.SkippedSpecial:     func(w *workspace) { w.makeFIFO("in/pipe") },
	note.UnpackedInput:      func(w *workspace) { w.writeFile("a.gz", w.mustStdout(w.runProgram("gzip", "a.txt"))) },
	note.SkippedHeader:      func(w *workspace) { w.writeFile("ids.csv", "id\n1\n") },
	note.ReturnsBool:        func(w *workspace) { w.writeFile("bool.py", "def f(line): return line == 'a'\n") },
	note.StreamNeedsColumns: func(w *workspace) { w.writeFile("named.py", "def f(line): return {'id': 1, 'name': line}\n") },
	note.ChangedOnRead:      writeArrowFileWithTimeZone,
	note.IgnoredMeaning: func(w *workspace) {
		const s = `{"type":"record","name":"r","fields":[{"name":"v","type":{"type":"long","logicalType":"date"}}]}`
		w.writeFile("a.avro", "Obj\x01\x02\x16avro.schema"+string(binary.AppendVarint(nil, int64(len(s))))+s+"\x00"+strings.Repeat("s", 16))
	},
	note.DroppedMetadata: writeArrowFileWithTimeZone,
}

// writeArrowFileWithTimeZone writes an Arrow file with a time zone and metadata.
func writeArrowFileWithTimeZone(w *workspace) {
	fields := []arrow.Field{{Name: "t", Type: &arrow.TimestampType{Unit: arrow.Microsecond, TimeZone: "Asia/Tokyo"}}}
	var file strings.Builder
	schema := arrow.NewSchema(fields, new(arrow.MetadataFrom(map[string]string{"org.apache.spark.version": "2.4.8"})))
	if err := ipc.NewWriter(&file, ipc.WithSchema(schema)).Close(); err != nil {
		w.Fatal(err)
	}
	w.writeFile("zone.arrow", file.String())
}

func (w *workspace) splitArgs(line string) []string {
	words, err := jobspec.SplitCommand(line)
	if err != nil {
		w.Fatal(err)
	}
	return words
}

// readNotesFromEvents returns all notes in a file of events.
func (w *workspace) readNotesFromEvents(name string) []*pb.Note {
	events := w.readEvents(name)
	job := events.finalSummary().GetJob()
	notes := note.AppendUnique(slices.Concat(job.GetNotes(), job.GetFailure().GetNotes()), events.finalSummary().GetRefusal())
	for _, e := range events {
		notes = note.AppendUnique(notes, e.GetNote())
	}
	return notes
}

// runAndWantNotes runs a command that must give notes of the given kinds, and returns the first of those notes.
func (w *workspace) runAndWantNotes(args []string, kinds ...*note.Kind) *pb.Note {
	w.Helper()
	got := w.run("", append(args, "--events=events")...)
	notes := w.readNotesFromEvents("events")
	for _, kind := range kinds {
		n := kind.FindIn(notes)
		start, _, _ := strings.Cut(n.GetText(), "\n")
		start, _, _ = strings.Cut(start, " at offset ") // the command shows a line number
		if n == nil || n.Severity != note.Remark && !strings.Contains(got.stderr, start) {
			w.Fatalf("%s is missing, or not shown: %v\n%s", kind.Name, notes, got.stderr)
		}
	}
	return kinds[0].FindIn(notes)
}

// rerunWithRemedy runs a command again with one of the fixes (remedies) that a note suggests. The command must now
// succeed, and must not give that note again.
func (w *workspace) rerunWithRemedy(args []string, n *pb.Note, remedy int, want remedyCase) {
	w.Helper()
	r := n.GetRemedies()[remedy]
	for _, flag := range r.GetFlags() {
		name := strings.SplitAfter(flag, "=")[0]
		if r.GetNeedsValue() {
			flag = name + want.flagValue
		}
		isReplaced := func(arg string) bool { return strings.HasPrefix(arg, name) && !slices.Contains(r.GetFlags(), arg) }
		args = slices.DeleteFunc(slices.Clone(args), isReplaced)
		at := len(args)
		isOfStep := func(c *pb.JobChange) bool { return strings.HasPrefix(c.GetField(), "stages[]") }
		if query := slices.Index(args, "--sql"); query >= 0 && slices.ContainsFunc(r.GetChanges(), isOfStep) {
			at = query // a flag belongs to the step before it
		}
		args = slices.Insert(args, at, flag)
	}
	w.want(w.run("", append(args, "--events=events")...), 0, want.wantStdout)
	if note.Contains(w.readNotesFromEvents("events"), n) {
		w.Errorf("with %s, the note stays: %s", r.GetText(), n.GetText())
	}
	if old, _ := os.ReadFile(filepath.Join(w.dir, "out/old.txt")); (string(old) != "old\n") != r.GetDeletesData() {
		w.Errorf("after %v, the earlier output is %q", r, old)
	}
	if files, _ := fs.Glob(os.DirFS(w.dir), "out/[^._]*"); want.wantFileCount > 0 && len(files) != want.wantFileCount {
		w.Errorf("after %s, the files are %q, want %d", r.GetText(), files, want.wantFileCount)
	}
}

func TestNotes_AppearAndTheirRemediesWork(t *testing.T) {
	skipWithoutSQL(t)
	for _, c := range noteCases {
		t.Run(c.kind.Name, func(t *testing.T) {
			w := newInProcessWorkspace(t, noteCaseFiles)
			if _, err := exec.LookPath("python3"); err != nil && strings.Contains(c.args, "--python") {
				t.Skip(err)
			}
			if strings.Contains(c.args, "--python-batches") && exec.Command("python3", "-c", "import pyarrow").Run() != nil {
				t.Skip("python3 lacks pyarrow")
			}
			if setup := setupsByNoteKind[c.kind]; setup != nil {
				setup(w)
			}
			args := w.splitArgs("run " + c.args)
			n := w.runAndWantNotes(args, c.kind)
			if len(n.GetRemedies()) != len(c.remedies) {
				t.Fatalf("the case must follow each remedy of %v", n)
			}
			for i, want := range c.remedies {
				w.rerunWithRemedy(args, n, i, want)
			}
		})
	}
}

func TestNotes_OfOneKindShareOneLine(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const query = `"SELECT 'nan'::DOUBLE a, a AS b"`
	for _, line := range []string{"run " + query + " -o a.json", "run -q " + query + " -o b.json"} {
		if got := w.runLine(line); strings.Count(got.stderr, "the column") != 1 || !strings.Contains(got.stderr, "; likewise for b\n") {
			t.Errorf("%s: %s", line, got.stderr)
		}
	}
}

func TestNotes_ReadAsLinesHasWorkingRemedies(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, noteCaseFiles)
	for i, text := range []string{"k\nx\n", "oops\n{\"k\":\"x\"}\n"} {
		w.writeFile("text", text)
		args := w.splitArgs("run 'SELECT k FROM input' text --max-bad 1")
		w.rerunWithRemedy(args, w.runAndWantNotes(args, note.ReadAsLines), i, remedyCase{wantStdout: "k\nx\n"})
	}
}

func TestNotes_OfStreamsHaveWorkingRemedies(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, noteCaseFiles)
	w.want(w.run("", w.splitArgs("run --command cat a.txt -o in/c.txt.gz")...), 0, "")
	args := w.splitArgs("run --follow 'SELECT DISTINCT line, true a FROM input' in")
	w.signalOnStderrText(w.newCommand(append(args, "--events=events")...), firstWordsOf(note.UnboundedDistinct), syscall.SIGINT)
	notes := w.readNotesFromEvents("events")
	skipped := note.SkippedCompressed.FindIn(notes)
	if skipped == nil || note.UnboundedDistinct.FindIn(notes) == nil {
		t.Fatal(notes)
	}
	w.rerunWithRemedy(args, skipped, 0, remedyCase{wantStdout: "line,a\na,true\nb,true\n"})

	lateWith := func(flags ...string) *pb.Note {
		cmd := w.newCommand(append(w.splitArgs("run "+perMinuteStreamArgs), flags...)...)
		in, _ := cmd.StdinPipe() // StdinPipe can fail only after Start
		w.runWithOutputHooks(cmd, func() { fmt.Fprintln(in, noteCaseFiles["t.json"]+`{"ts":"2020-01-01 00:05:00"}`) }, func() {
			fmt.Fprint(in, noteCaseFiles["t.json"])
			in.Close()
		})
		return note.DroppedLate.FindIn(w.readNotesFromEvents("events"))
	}
	if late := lateWith("--keep-late=false"); late == nil || lateWith() != nil {
		t.Errorf("the note is missing, or appears although the record is kept: %v", late)
	}
}

func TestNotes_ReportShortStreamBatches(t *testing.T) {
	w := newWorkspace(t, noteCaseFiles)
	args := w.splitArgs("run --follow --format lines --command cat --batch 5 -")
	cmd := w.newCommand(append(args, "--events=events")...)
	in, _ := cmd.StdinPipe() // StdinPipe can fail only after Start
	w.want(w.runWithOutputHooks(cmd, func() { fmt.Fprintln(in, "a") }, func() { in.Close() }), 0, "a\n", "only 1 of its 5 records")
	w.want(w.run("a\n", append(args, "--latency=1h", "--events=events")...), 0, "a\n")
	if n := note.ShortBatches.FindIn(w.readNotesFromEvents("events")); n != nil {
		t.Errorf("the note stays after its remedy: %v", n)
	}
}

func TestNotes_ReportWaitingForSlowPipe(t *testing.T) {
	longtest.Skip(t)
	w := newWorkspace(t, nil)
	args := w.splitArgs("run --each-line --command echo")
	waiting := w.newCommand(args...)
	in, _ := waiting.StdinPipe() // these calls can fail only after Start
	stderr, _ := waiting.StderrPipe()
	if err := waiting.Start(); err != nil {
		t.Fatal(err)
	}
	shown, _ := bufio.NewReader(stderr).ReadString('\n')
	in.Close()
	hint := note.WaitsForPipe
	if err := waiting.Wait(); err != nil || !strings.Contains(shown, hint.New().GetText()) {
		t.Errorf("the command has printed %q, and ended with %v", shown, err)
	}

	following := w.newCommand(append(args, "--follow")...)
	in, _ = following.StdinPipe()
	w.want(w.runWithOutputHooks(following, func() { fmt.Fprintln(in, "a") }, func() { in.Close() }), 0, "a\n")
}

// runWithOutputHooks starts a stream, and calls onStart. As soon as the stream has printed something, it calls
// onFirstOutput.
func (w *workspace) runWithOutputHooks(cmd *exec.Cmd, onStart, onFirstOutput func()) commandResult {
	stdout, stderr := &bytes.Buffer{}, &bytes.Buffer{}
	cmd.Stderr = stderr
	out, err := cmd.StdoutPipe()
	if err = cmp.Or(err, cmd.Start()); err != nil {
		w.Fatal(err)
	}
	onStart()
	if n, _ := io.CopyN(stdout, out, 1); n > 0 {
		onFirstOutput()
	}
	_, _ = io.Copy(stdout, out) // ignore the error: the caller checks the output
	return w.resultAfterWait(cmd, cmd.Wait(), stdout, stderr)
}

func TestNotes_OnClusterHaveWorkingRemedies(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, noteCaseFiles).startCluster()
	c.startWorker("w")
	outside := newSerialWorkspace(t, map[string]string{"b.txt": "b\n", "out/old.txt": "old\n"})
	submit := func(line string, more ...string) []string {
		return c.clientCommand(append(c.splitArgs("submit --wait --retries 0 "+line), more...)...).Args[1:]
	}
	c.extraEnv = c.clientCommand().Env

	args := submit("--command cat", filepath.Join(outside.dir, "b.txt"))
	c.rerunWithRemedy(args, c.runAndWantNotes(args, note.UploadInput, note.NoEligibleWorker, note.InputNotFound), 0, remedyCase{wantStdout: "b\n"})
	c.runAndWantNotes(submit("--command cat a.txt --upload -o", outside.dir+"/out/"), note.OutputOnWorkers, note.OutputUnreachable)

	args = submit("--shell --command 'cat *.model' b.txt --upload")
	outside.extraEnv = c.extraEnv
	outside.writeFile("b.model", "m\n")
	outside.rerunWithRemedy(args, outside.runAndWantNotes(args, note.UploadFile), 0, remedyCase{flagValue: "b.model", wantStdout: "m\n"})

	c.runAndWantNotes(submit("a.txt --command cat -j 1 --command cat"), note.SharedConcurrency)
	c.runAndWantNotes(submit(`a.txt --command cat --command 'tee in/c.txt' --sql "SELECT count(*) FROM input, '`+c.dir+`/in/*.txt'"`), note.UnlistedFiles)
	c.extraEnv = append(c.extraEnv, "BASH_FUNC_mine%%=() { cat; }")
	c.runAndWantNotes(submit("a.txt --command mine"), note.FunctionNotSent)

	c.writePrivateFile("s.sh", "exit 1")
	retry := c.runAndWantNotes(submit("a.txt --command", c.scriptCommand("s.sh")), note.Retry)
	if f := c.getJob(retry.GetValues()["job"]).GetFailure(); !note.StatusOne.Caused(f) || !note.Retry.Caused(f) {
		t.Errorf("another client gets no advice: %v", f)
	}
	c.writePrivateFile("s.sh", "cat")
	c.want(c.runClient(retry.GetRemedies()[0].GetCommand()[1:]...), 0, "a\nb\n", "s.sh has changed")
	c.want(c.runClient("result", retry.GetValues()["job"]), 0, "a\nb\n")
}

func TestDocs_ListEveryNote(t *testing.T) {
	lists := map[pb.Severity][]string{}
	for _, k := range note.Kinds {
		var values []string
		for _, found := range regexp.MustCompile(`\$([a-z_]+)`).FindAllStringSubmatch(k.Template, -1) {
			if !slices.Contains(values, found[1]) {
				values = append(values, found[1])
			}
		}
		entry := "`" + k.Name + "`"
		if len(values) > 0 {
			entry += " (" + strings.Join(values, ", ") + ")"
		}
		lists[k.Severity] = append(lists[k.Severity], entry)
	}
	var table string
	for _, severity := range []pb.Severity{note.Error, note.Notice, note.Warning, note.Hint, note.Remark} {
		slices.Sort(lists[severity])
		table += fmt.Sprintf("### %s\n%s\n\n", jobspec.EnumShortName(severity), strings.Join(lists[severity], ",\n"))
	}
	checkGeneratedSection(t, docsDir+"reference/notes.md", "<!-- kinds: begin; go test ./internal/client/cli -run TestDocs -update -->\n", table, "<!-- kinds: end -->")
}

// A large job must get advice too, although the ledger doesn't keep such a job's stages.
func TestAdvice_IsGivenForLargeJob(t *testing.T) {
	w := newWorkspace(t, map[string]string{"job.yaml": "source: {records: [" + strings.Repeat("a", 100_000) + "]}\nstages: [{command: grep b}]\nretries: 0\n"})
	w.want(w.run("", "run", "job.yaml"), 1, "", "--ok-exit")
}

func TestAdvice_ForCompactionKeepsPartitions(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"lake/k=a/1.csv": "n\n1\n", "lake/k=a/2.csv": "n\n2\n"})
	const run = "run 'FROM input' lake --overwrite "
	w.want(w.runLine(run+"-o lake"), 1, "", "a new one with --single")
	w.want(w.runLine(run+"-o lake --partition-by k"), 1, "", "a new one with the same --partition-by")
	w.want(w.runLine(run+"-o new --partition-by k"), 0, "")
	w.changeFiles(`test "$(echo $(cat new/k=a/*))" = 'n 1 2'`)
}
