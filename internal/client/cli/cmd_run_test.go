package cli

import (
	"encoding/json"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// skipWithoutSQL skips a test if the build has no SQL.
func skipWithoutSQL(t *testing.T) {
	t.Helper()
	if !drivers.DuckDB.IsLinked() {
		t.Skip("this build has no SQL")
	}
}

var bookFiles = map[string]string{
	"books/a.txt": "one two\nthree\n", "books/b.txt": "four\n", "books/deep/c.txt": "five six seven\n",
}

func TestRun_RunsCommandPerFileInOrder(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	w.want(w.run("", "run", "--command", "wc -w", "books/**/*.txt"), 0, "3\n1\n3\n", "done in", "3 files")
	w.want(w.run("", "run", "--quiet", "--command", "wc -w", "books/deep", "books/a.txt"), 0, "3\n3\n")
}

func TestRun_QuietPrintsNothingToStderr(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	if got := w.run("", "run", "-q", "--command", "cat", "books"); got.stderr != "" {
		t.Errorf("said: %s", got.stderr)
	}
}

func TestRun_CallsGoFunctions(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	w.want(w.run("", "run", "-q", "--function", "upper", "books/a.txt", "books/b.txt"), 0, "ONE TWO\nTHREE\nFOUR\n")
	got := w.run("", "run", "-q", "--function", "words", "--output-format", "csv", "books")
	w.want(got, 0, "key,value\nfive,1\nfour,1\none,1\nseven,1\nsix,1\nthree,1\ntwo,1\n")
	w.want(w.run("", "run", "--function", "panics", "books/a.txt", "--retries", "0"), 1, "", "the job failed", "oh no", "  | ")
	w.want(w.run("", "run", "--function", "nobody", "books/a.txt"), 1, "", "nobody", "forever, moody, panics, rare-failures, today, upper, words, zipped")
}

func TestOutputFormat_AppliesToSQLResult(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "k,v\nx,1\ny,2\n", "b.csv": "k,v\nx,3\n"})
	const query = "SELECT k, sum(v) AS total FROM input GROUP BY k ORDER BY k"
	run := func(more ...string) commandResult {
		return w.run("", append([]string{"run", "-q", "--sql", query, "a.csv", "b.csv"}, more...)...)
	}
	w.want(run(), 0, "k,total\nx,4\ny,2\n")
	w.want(run("--output-format", "csv"), 0, "k,total\nx,4\ny,2\n")
	if got := run("--output-format", "json"); got.exitStatus != 0 || !strings.HasPrefix(got.stdout, `{"k":"x","total":`) {
		t.Errorf("json: %+v", got)
	}
	if got := run("--output-format", "parquet").stdout; !strings.HasPrefix(got, "PAR1") || !strings.HasSuffix(got, "PAR1") {
		t.Errorf("parquet: %q", got)
	}
	if got := run("--output-format", "table").stdout; !strings.Contains(got, "total") || strings.Count(got, "\n") < 4 {
		t.Errorf("table: %q", got)
	}
	if got := run("--output-format", "arrow"); got.exitStatus != 0 || len(got.stdout) == 0 {
		t.Errorf("arrow: %+v", got)
	}
}

// A stream converts the output of a program or a Python function to the requested format, or
// refuses that format.
func TestOutputFormat_IsAppliedOrRejectedInStream(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"f.py": "def f(r): return r\n"})
	run := func(more ...string) commandResult {
		return w.run("id,v\n1,2\n", append([]string{"run", "-q", "--follow", "--format", "csv", "-"}, more...)...)
	}
	csv := []string{"--command", "cat", "--command-output", "csv", "--columns", "id INT, v INT"}
	w.want(run(csv...), 0, "id,v\n1,2\n")
	w.want(run(append(csv, "--output-format", "json")...), 0, `{"id":1,"v":2}`+"\n")
	w.want(run(append(csv, "--output-format", "parquet", "--output", "out")...), 0, "")
	w.want(w.run("", "run", "-q", "--sql", "FROM input", "out/*.parquet"), 0, "id,v\n1,2\n")
	w.want(run(append(csv, "--output", "named", "--output-name", "{stem}.txt")...), 2, "", "--output-name")
	w.want(run("--command", "cat", "--output-format", "json"), 0, `{"line":"id,v"}`+"\n"+`{"line":"1,2"}`+"\n")
	w.want(run("--command", "cat", "--command-output", "csv", "--output-format", "json"), 1, "", "--columns 'id BIGINT")
	w.want(run("--python", "f.py:f", "--output-format", "csv"), 1, "", "--columns 'id BIGINT")
}

// A program that writes nothing has no columns, so the result has no header.
func TestOutputFormat_EmptyProgramOutputHasNoHeader(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, bookFiles)
	nothing := func(format string) commandResult {
		return w.run("", "run", "-q", "--command", "true", "--command-output", "arrow", "--output-format", format, "books")
	}
	w.want(nothing("csv"), 0, "")
	w.want(w.run("", "run", "-q", "--command", "true", "--command-output", "arrow", "--output-format", "csv", "--output", "out", "books"), 0, "")
	w.wantCommittedFiles("out", nil)
	for _, format := range []string{"parquet", "arrow"} {
		w.writeFile("none."+format, nothing(format).stdout)
		w.want(w.run("", "run", "-q", "--sql", "SELECT count(*) AS n FROM input", "none."+format), 0, "n\n0\n")
	}
}

// Each batch has a result, even if the query filters out all of its rows.
func TestSQL_FilteredOutBatchStillHasResult(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"year=2025/a.csv": "x\n1\n", "year=2026/b.csv": "x\n1\n2\n"})
	w.want(w.run("", "run", "-q", "--batch", "1files", "--sql", "SELECT count(*) AS n FROM batch WHERE year = 2026", "year=*"), 0, "n\n0\n2\n")
}

// A job with many bad records finishes, even if every one of its first batches has some.
func TestBadRecords_InEveryBatchDoNotStallJob(t *testing.T) {
	longtest.SkipCostly(t)
	var lines strings.Builder
	for i := range 1000 {
		fmt.Fprintln(&lines, i, map[bool]string{true: "BAD"}[i%20 == 10])
	}
	w := newWorkspace(t, map[string]string{"in.txt": lines.String()})
	got := w.run("", "run", "-q", "--batch", "1/1", "--max-bad", "200", "--shell", "--command", "x=$(cat); case $x in *BAD*) exit 3; esac; echo \"$x\"", "in.txt")
	if got.exitStatus != 0 || strings.Count(got.stdout, "\n") != 950 {
		t.Errorf("status %d, %d lines: %s", got.exitStatus, strings.Count(got.stdout, "\n"), got.stderr)
	}
}

// Column types are guessed from a sample. Values that come after the sample are neither rounded nor lost.
func TestSchemaInference_PreservesValuesAfterSample(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"late.csv":  "k,v\n" + strings.Repeat("a,1\n", 600_000) + "b,9.99\n",
		"inch.csv":  "k,v\n1,6\" pipe\nA-7,5\n" + strings.Repeat("1,5\n", 600_000),
		"map.json":  "{\"type\":\"map\",\"of\":[\n{\"id\":1},\n{\"id\":2}]}\n",
		"zone.json": "{\"t\":\"2024-07-01T12:00:00+02:00\",\"u\":\"2024-07-01T12:00:00+02:00\"}\n", "none.json": "{\"t\":\"2024-07-01 12:00:00\"}\n",
		"u/a.csv": "k,v\na,1\n", "u/b.csv": "k,w\nb,2\n", "u/c.csv": "k,w\nc,1.5\n",
	})
	const sum = "SELECT sum(v) AS v FROM input"
	w.want(w.run("", "run", "--sql", sum, "late.csv"), 0, "v\n600009.99\n", `started again: column v has "9.99"`, "--types")
	w.want(w.run("", "run", "-q", "--types", "v DOUBLE", "--sql", sum, "late.csv"), 0, "v\n600009.99\n")
	w.want(w.run("", "run", "-q", "--sql", "SELECT max(k) AS k FROM input", "inch.csv"), 0, "k\nA-7\n")
	w.want(w.run("", "run", "-q", "--sql", "SELECT len(of) AS n FROM input", "map.json"), 0, "n\n2\n")
	w.want(w.run("", "run", "-q", "--union-by-name", "--sql", "SELECT sum(w) AS w FROM input", "u"), 0, "w\n3.5\n")
	// The time zone offset is not lost with a declared type either.
	const utc, types = "t\n2024-07-01 10:00:00\n", "t TIMESTAMP"
	w.want(w.run("", "run", "-q", "--time-zone", "UTC", "--types", types, "--sql", "SELECT t FROM input", "zone.json"), 0, utc)
	w.want(w.run("", "run", "-q", "--time-zone", "UTC", "--types", types, "--sql", "SELECT t FROM input", "zone.json", "none.json"), 0, utc+"2024-07-01 12:00:00\n")
	w.want(w.run("", "run", "-q", "--time-zone", "UTC", "--types", types, "--sql", "SELECT u AS t FROM input", "zone.json"), 0, "t\n2024-07-01 10:00:00+00\n")
	w.want(w.run("{\"t\":\"2026-01-31 16:40:39\"}\n", "run", "-q", "--follow", "--format", "json", "--time-zone", "Europe/Vienna", "--sql", "SELECT t FROM input", "-"),
		0, "t\n2026-01-31 16:40:39\n")
}

// A value of any type is written as the same text that DuckDB's cast to VARCHAR gives.
func TestOutputFormat_MatchesDuckDBCastToText(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "x\n1\n"})
	values := []string{
		"'10101'::BIT", "TIMETZ '10:20:30.5+02:00'", "union_value(n := 5)", "12345678901234567890123456789::BIGNUM", "-5::HUGEINT",
		"{'a': '101'::BIT, 'b': 'x'::ENUM('x', 'y')}", "MAP {'a': TIMETZ '10:20:30-01'}", "[union_value(t := 'a')]", "row(1, 'a b', NULL)",
		"'x'::ENUM('x', 'y')", "uuid '00000000-0000-0000-0000-000000000001'", "INTERVAL '1 month 3 days -2 hours'", "TIMESTAMP_NS '2020-01-01 10:20:30.123456789'",
		"'-infinity'::DATE", "1e300", "1.50::FLOAT", "'a\\x00'::BLOB",
	}
	var own, cast []string
	for i, v := range values {
		own, cast = append(own, fmt.Sprintf("%s AS v%d", v, i)), append(cast, fmt.Sprintf("(%s)::VARCHAR AS v%d", v, i))
	}
	want := w.run("", "run", "-q", "--sql", "SELECT "+strings.Join(cast, ", ")+" FROM input", "a.csv")
	w.want(w.run("", "run", "-q", "--sql", "SELECT "+strings.Join(own, ", ")+" FROM input", "a.csv"), 0, want.stdout)
}

func TestOverwrite_RejectsFolderContainingSideTable(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "x\n1\n", "state/last.csv": "x,y\n1,2\n"})
	w.want(w.run("", "run", "--table", "last=state/last.csv", "--output", "state", "--overwrite", "--sql", "SELECT y FROM input JOIN last USING (x)", "a.csv"),
		1, "", "last.csv, which is input")
}

func TestSQL_FailsInBuildWithoutCgo(t *testing.T) {
	if drivers.DuckDB.IsLinked() {
		t.Skip("this build has SQL")
	}
	w := newWorkspace(t, bookFiles)
	w.want(w.run("", "run", "--sql", "SELECT 1 FROM input", "books"), 1, "", "no SQL", "cgo")
}

func TestSQL_InvalidQueryFailsJob(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "k,v\nx,1\n"})
	w.want(w.run("", "run", "--sql", "SELECT nope FROM input", "a.csv"), 1, "", "nope")
	w.want(w.run("", "run", "--sql", "SELECT 1 FROM input; SELECT 2 FROM input", "a.csv"), 1, "", "the job failed")
}

func TestSQL_EmptyResultKeepsColumns(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "k,v\nx,1\n"})
	const query = "SELECT k, v FROM input WHERE v > 5"
	w.want(w.run("", "run", "-q", "--sql", query, "a.csv"), 0, "k,v\n")
	if got := w.run("", "run", "-q", "--sql", query, "--output-format", "parquet", "a.csv").stdout; !strings.HasPrefix(got, "PAR1") {
		t.Errorf("parquet: %q", got)
	}
}

func TestBadRecords_AreReportedWithLocation(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "k,v\n" + strings.Repeat("x,1\n", 1_000_000) + "x,lots\nx,1\n"})
	const query = "SELECT sum(v) AS s FROM input"
	w.want(w.run("", "run", "--sql", query, "a.csv", "--batch", "1/4"), 1, "", "a.csv at line 1000002", "lots", "--max-bad")
	w.want(w.run("", "run", "--sql", query, "a.csv", "--max-bad", "5"), 0, "s\n1000001\n", "1 bad record was sent to the dead letters", "a.csv at line 1000002")
	w.want(w.run("", "run", "-q", "--sql", query, "a.csv", "--max-bad", "1"), 0, "s\n1000001\n", "1 bad record was sent to the dead letters")
	w.want(w.run("", "run", "-q", "--command", `printf 'a,b\n1,2\n3\n'`, "--command-output", "csv", "--columns", "a INT, b INT", "--output-format", "json", "a.csv", "--max-bad", "1"), 0,
		"{\"a\":1,\"b\":2}\n", "1 bad record was sent to the dead letters", "  a record: in a program's output")
}

func TestStdin_IsReadFromPipeOrRedirectedFile(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	w.want(w.run("a b\nc\n", "run", "-q", "--command", "wc -w", "-"), 0, "3\n")
	w.want(w.run("a b\nc\n", "run", "-q", "--command", "wc -w", "books/b.txt", "-"), 0, "1\n3\n")

	file, err := os.Open(filepath.Join(w.dir, "books/a.txt"))
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	cmd := w.newCommand("run", "-q", "--command", "sh -c 'echo $MILLRACE_FILE'", "-")
	cmd.Stdin = file
	if got := w.runToExit(cmd); filepath.Base(strings.TrimSpace(got.stdout)) != "a.txt" {
		t.Errorf("a redirected file is not read where it lies: %+v", got)
	}
}

// Standard input has no file name that implies a format. If it is read as lines, the error about
// a missing column suggests --format.
func TestStdin_MissingColumnErrorSuggestsFormat(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	w.want(w.run("a,b\n1,2\n", "run", "--sql", "SELECT line FROM input", "-"), 1, "", "--format lines")
	w.want(w.run("a\nx\n", "run", "--sql", "SELECT max(a) AS s FROM input", "-"), 1, "", "--format csv")
	w.want(w.run("a\nx\n", "run", "-q", "--sql", "SELECT max(a) AS s FROM input", "--format", "csv", "-"), 0, "s\nx\n")
	if got := w.run("{\"a\":1}\n", "run", "-q", "--sql", "SELECT b FROM input", "-"); got.exitStatus != 1 || strings.Contains(got.stderr, "--format") {
		t.Errorf("of a format that is known it says %+v", got)
	}
	w.want(w.run("{\"a\":1}\n{", "run", "--sql", "SELECT a FROM input", "-"), 1, "", "a bad record in /dev/stdin at offset 8")
	w.want(w.run("x\n", "run", "-q", "--sql", "SELECT filename FROM input", "-"), 0, "filename\n/dev/stdin\n")
}

func TestJobFile_IsRunAndChecked(t *testing.T) {
	w := newWorkspace(t, map[string]string{
		"job.yaml":  "source: {range: {to: 100}}\nstages: [{command: wc -l}]\nbatch: {batches: 4}\n",
		"stdin.yml": "source: {stdin: true}\nstages: [{command: wc -l}, {command: cat, exchange: collect}]\n",
		"bad.json":  `{"source": {"files": "x"}, "stages": [{"comand": "cat"}]}`,
	})
	w.want(w.run("", "run", "-q", "job.yaml"), 0, "25\n25\n25\n25\n")
	w.want(w.run("", "run", "-q", "job.yaml", "--batch", "1/2"), 0, "50\n50\n")
	w.want(w.run("1\n2\n", "run", "-q", "stdin.yml"), 0, "2\n")
	w.want(w.run("", "run", "bad.json"), 2, "", "bad.json:1:22", `did you mean "command"?`)
	w.want(w.run("", "check", "bad.json"), 2, "", "bad.json:1:22")
	w.want(w.run("", "check", "job.yaml", "stdin.yml"), 0, "")
}

// The records in a job file may have columns, for every kind of stage.
func TestJobFile_InlineRecordsMayHaveColumns(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"csv.yaml":  "source: {records: ['a,b', '1,2', 'x,', '3,4'], format: csv}\nbatch: {records: 1}\nstages: [{sql: SELECT sum(b) AS s FROM input}]\n",
		"json.yaml": "source: {records: ['{\"a\": 1}', '{\"a\": 2}'], format: json}\nstages: [{sql: SELECT a + 1 AS n FROM input}]\n",
		"cat.yaml":  "source: {records: ['a,b', '1,2'], format: csv}\nbatch: {batches: 1}\nstages: [{command: cat}]\n",
	})
	w.want(w.run("", "run", "-q", "csv.yaml"), 0, "s\n6\n")
	w.want(w.run("", "run", "-q", "json.yaml"), 0, "n\n2\n3\n")
	w.want(w.run("", "run", "-q", "cat.yaml"), 0, "a,b\n1,2\n")
}

func TestRun_FailureNamesCause(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	w.want(w.run("", "run", "--retries", "0", "--shell", "--command", "echo for you >&2; exit 3", "books/a.txt"),
		1, "", "the job failed", "status 3", "for you\nmillrace: ")
	w.want(w.run("", "run", "--command", "cat", "nowhere/*.txt"), 1, "", "nowhere/*.txt")
	w.want(w.run("", "run", "--command", "no-such-program-here", "books/a.txt"), 1, "", "no-such-program-here")
	w.want(w.run("", "run", "-q", "--command", "grep four", "--ok-exit", "0,1", "books"), 0, "four\n")
}

func TestUsage_InvalidCommandLineExitsWithStatus2(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	for _, args := range [][]string{
		{"run"}, {"run", "--command", "cat"}, {"run", "--nope"}, {"nope"}, {"check"}, {"check", "nowhere.yaml"},
		{"run", "--command", "cat", "--slots", "0", "books"}, {"run", "--sql", "x", "--log", "loud", "books"},
		{"run", "--sql", "x", "--output-format", "xml", "books"}, {"run", "nowhere.yaml"},
	} {
		if got := w.run("", args...); got.exitStatus != 2 || got.stdout != "" || got.stderr == "" {
			t.Errorf("%v: %+v", args, got)
		}
	}
}

func TestOutputFolder_IsWrittenAndNeedsOverwrite(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	run := func(more ...string) commandResult {
		return w.run("", append([]string{"run", "--command", "wc -w", "--output", "out", "books"}, more...)...)
	}
	w.want(run(), 0, "", "wrote 3 files (6 B) to out\ndone in")
	if left := w.listFolder("out"); len(left) != 4 || !slices.Contains(left, "_SUCCESS") {
		t.Errorf("files: %v", left)
	}
	w.want(run(), 1, "", "out")
	w.want(run("--overwrite", "--single"), 0, "", "wrote 1 file (6 B) to out\n")
	if left := w.listFolder("out"); len(left) != 2 || !slices.Contains(left, "_SUCCESS") {
		t.Errorf("files: %v", left)
	}
	got := run("--overwrite", "--json")
	s := &pb.Summary{}
	w.decodeProtoJSON(got.stdout, s)
	if s.GetJob().GetStats().GetBatchesDone() != 3 || s.GetOutput().GetPath() != "out" || s.GetOutput().GetFiles() != 3 {
		t.Errorf("%+v", got)
	}
}

// Each input gets an output file, even if the program writes nothing for it.
func TestOutputName_CreatesOneFilePerInput(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	run := func(more ...string) commandResult {
		return w.run("", append([]string{"run", "--command", "grep -o e.*", "--ok-exit", "0,1", "--output", "out", "books"}, more...)...)
	}
	w.want(run("--output-name", "{stem}.txt"), 0, "", "wrote 3 files (21 B) to out\n")
	w.want(run("--output-name", "{dir}/{stem}.e", "--overwrite"), 0, "", "wrote 3 files (21 B) to out\n")
	w.wantCommittedFiles("out", map[string]string{"a.e": "e two\nee\n", "b.e": "", "deep/c.e": "e six seven\n"})
	w.want(run("--output-name", "all.txt", "--overwrite"), 1, "", "books/a.txt", "books/b.txt", "all.txt", "--output-name")
	w.wantCommittedFiles("out", map[string]string{"a.e": "e two\nee\n", "b.e": "", "deep/c.e": "e six seven\n"})
}

// The extension in --output-name sets the format, even if it is followed by a compression suffix such as .gz.
func TestOutputName_ExtensionSetsFormat(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "x\n1\n"})
	w.want(w.run("", "run", "--sql", "FROM batch", "--output", "out", "--output-name", "{stem}.json.gz", "a.csv"), 0, "")
	w.want(w.run("", "run", "-q", "--command", "cat", "out/a.json.gz"), 0, "{\"x\":1}\n")
}

// wantCommittedFiles checks the names and contents of all files below a folder. It also checks that the folder has an
// empty _SUCCESS file.
func (w *workspace) wantCommittedFiles(folder string, want map[string]string) {
	w.Helper()
	got := map[string]string{}
	root := os.DirFS(filepath.Join(w.dir, folder))
	err := fs.WalkDir(root, ".", func(path string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			text, _ := fs.ReadFile(root, path)
			got[path] = string(text)
		}
		return err
	})
	if mark, ok := got["_SUCCESS"]; !ok || mark != "" {
		w.Errorf("_SUCCESS is missing, or holds %q", mark)
	}
	maps.DeleteFunc(got, func(name, text string) bool { return strings.HasPrefix(name, "_SUCCESS") && text == "" })
	if err != nil || !maps.Equal(got, want) {
		w.Errorf("%s holds %q, want %q (%v)", folder, got, want, err)
	}
}

// listFolder returns the names in a folder.
func (w *workspace) listFolder(folder string) []string {
	w.Helper()
	entries, err := os.ReadDir(filepath.Join(w.dir, folder))
	if err != nil {
		w.Fatal(err)
	}
	var names []string
	for _, entry := range entries {
		names = append(names, entry.Name())
	}
	return names
}

func TestRun_PrintsSummaryStatistics(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	got := w.run("", "run", "--command", "cat", "books")
	line := regexp.MustCompile(`(?m)^done in \S+: 3 files, 34 B, 0 retries$`)
	if !line.MatchString(got.stderr) {
		t.Errorf("summary: %s", got.stderr)
	}
	s := w.parseSummary(w.run("", "run", "--command", "cat", "--json", "books"))
	stats, counters := s.GetJob().GetStats(), s.GetJob().GetStats().GetCounters()
	if stats.GetBatchesDone() != 3 || counters.GetRecordsIn() != 4 || counters.GetBytesIn() != 34 || stats.GetBatchRecords() <= 1 {
		t.Errorf("wrong statistics: %v", s)
	}
	if s.GetLocal().GetPeakMemoryBytes() == 0 || stats.GetElapsed().AsDuration() == 0 || s.GetWallTime().AsDuration() == 0 {
		t.Errorf("no memory or times: %v", s)
	}
}

func TestExplain_PrintsPlanOfCommand(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	got := w.run("", "run", "--explain", "--command", "wc -w", "books")
	if got.exitStatus != 0 || !strings.Contains(got.stdout, "3 files") || !strings.Contains(got.stdout, "command wc -w") || got.stderr != "" {
		t.Errorf("%+v", got)
	}
	got = w.run("", "run", "--explain", "--json", "--command", "wc -w", "books")
	var plan struct{ Plan struct{ Stages []any } }
	if err := json.Unmarshal([]byte(got.stdout), &plan); err != nil || len(plan.Plan.Stages) != 1 {
		t.Errorf("%v: %+v", err, got)
	}
}

func TestExplain_PrintsPlanOfQuery(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "k,v\nx,1\n"})
	got := w.run("", "run", "--explain", "--batch", "1/2", "--sql", "SELECT k, avg(v) AS m FROM input GROUP BY k", "a.csv")
	for _, said := range []string{"1 file", "header true", "columns: k VARCHAR, v BIGINT", "stage 2", "collects all outputs", "needs: sql"} {
		if !strings.Contains(got.stdout, said) {
			t.Errorf("%q is not said in:\n%s%s", said, got.stdout, got.stderr)
		}
	}
}

func TestJSONOutput_VersionAndJobSchemaAreValid(t *testing.T) {
	w := newWorkspace(t, nil)
	var v versionInfo
	if got := w.run("", "version", "--json"); json.Unmarshal([]byte(got.stdout), &v) != nil || v.Version == "" {
		t.Errorf("%+v", got)
	}
	if got := w.run("", "check", "--schema"); !json.Valid([]byte(got.stdout)) {
		t.Errorf("%+v", got)
	}
}

// The output columns of a program that runs with --warm are unknown in advance, so the header comes from the
// program's first response.
func TestWarmProgram_HeaderComesFromFirstResponse(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	for _, more := range [][]string{nil, {"--output-format", "csv"}} {
		got := w.run("", append([]string{"run", "-q", "--warm", "--command", "cat", "books/a.txt", "books/b.txt"}, more...)...)
		lines := strings.Split(got.stdout, "\n")
		if got.exitStatus != 0 || len(lines) != 5 || lines[0] != "line,filename,offset" || !strings.HasPrefix(lines[3], "four,") {
			t.Errorf("%v: %+v", more, got)
		}
	}
}

// With --warm, a program receives the header with the column names even if the input is empty.
func TestWarmProgram_ReceivesHeaderForEmptyInput(t *testing.T) {
	w := newWorkspace(t, map[string]string{"none.txt": ""})
	w.want(w.run("", "run", "-q", "--warm", "--command", "cat", "none.txt"), 0, "line,filename,offset\n")
}

// After a run is killed, the next run repeats only the last few batches, which were not in the job's log yet.
func TestKey_ContinuesRunAfterCrash(t *testing.T) {
	longtest.Skip(t)
	const last = 200
	var lines strings.Builder
	for n := range last {
		fmt.Fprintln(&lines, n+1)
	}
	w := newWorkspace(t, map[string]string{"in.txt": lines.String()})
	w.makeFIFO("go")
	args := []string{"run", "--key", "k", "--slots", "1", "--batch", "1", "--shell",
		"--command", "read n; echo $n >>ran; if [ $n = 200 -a ! -e again ]; then cat go; fi; echo $n", "in.txt"}
	first := w.newCommand(args...)
	if err := first.Start(); err != nil {
		t.Fatal(err)
	}
	waiting, err := os.OpenFile(filepath.Join(w.dir, "go"), os.O_WRONLY, 0) // blocks until the last batch reads the fifo
	if err != nil {
		t.Fatal(err)
	}
	first.Process.Kill()
	first.Wait() // the error only reports the kill
	waiting.Close()
	w.writeFile("again", "")
	w.want(w.run("", args...), 0, lines.String(), "continuing job")
	if ran, err := os.ReadFile(filepath.Join(w.dir, "ran")); err != nil || strings.Count(string(ran), "\n") > last+last/2 {
		t.Errorf("%v: ran %q", err, ran)
	}
	w.want(w.run("x\n", "run", "--key", "k", "--command", "cat", "-"), 2, "", "standard input")
}
