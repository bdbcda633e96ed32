//go:build unix

package e2e

import (
	"encoding/json"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

func incrementalArgs(args ...string) []string {
	return append([]string{"run", "--incremental", "--store", "state"}, args...)
}

// incrementalStdoutArgs is like the helper named incrementally, but for a job that prints its result to standard output.
func incrementalStdoutArgs(args ...string) []string {
	return incrementalArgs(append(args, "--key", "k")...)
}

// readTree returns the contents of all files below a folder, keyed by their relative paths. It leaves out the marker
// files of bookmarks.
func (w *testEnv) readTree(folder string) map[string]string {
	files := map[string]string{}
	_ = fs.WalkDir(os.DirFS(w.path(folder)), ".", func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() && !strings.HasPrefix(name, "_bookmark-") {
			files[name] = w.read(filepath.Join(folder, name))
		}
		return nil // a missing folder has no files
	})
	return files
}

// wantOutputLines checks that the sorted lines of all files in an output folder equal want. It also checks that the folder
// has no staged files.
func (w *testEnv) wantOutputLines(folder, want string) {
	w.Helper()
	lines := strings.Fields(strings.Join(slices.Collect(maps.Values(w.readTree(folder))), ""))
	slices.Sort(lines)
	if got, names := strings.Join(lines, " "), w.listFolder(folder); got != want || strings.Contains(strings.Join(names, " "), "_millrace") {
		w.Errorf("%s has %q in %v, want %q", folder, got, names, want)
	}
}

// wantNoRetriableRun checks that the store keeps no run for a later retry.
func (w *testEnv) wantNoRetriableRun() {
	w.Helper()
	if got := w.run("list", "--store", "state", "--json"); got.status != 0 || regexp.MustCompile(`"retriable":\s*true`).MatchString(got.stdout) {
		w.Errorf("a job is left in the store: %+v", got)
	}
}

// advisedRetry returns the arguments of the retry command that a run has suggested in its output.
func (w *testEnv) advisedRetry(got runResult) []string {
	w.Helper()
	advice := regexp.MustCompile(`millrace (retry \w+-1 --store state)`).FindStringSubmatch(got.stderr)
	if advice == nil || got.status != 0 {
		w.Fatalf("no retry is advised: %+v", got)
	}
	return strings.Fields(advice[1])
}

func TestIncremental_HandlesLinksMovesAndLostStore(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"v1/in/a.txt": "a\n"})
	w.binary, w.extraEnv = "/bin/sh", []string{"SELF=" + millraceBinary}
	sh := func(script string) runResult {
		return w.run("-c", `r() { "$SELF" run --incremental --store st --command cat -o out/ "$@"; }; `+script)
	}
	w.wantSuccess(sh(`ln -s v1 link; cd link; r in && r "$PWD/in"`), "", "nothing new")
	w.wantSuccess(sh("mv v1 v2; cd v2; echo b >in/b.txt; r in"), "")
	w.wantOutputLines("v2/out", "a b")

	w.wantExit(sh("cd v2; echo cc >in/a.txt; r in"), 1, "", "--if-changed add")
	w.wantSuccess(sh("cd v2; r in --if-changed keep,add"), "")
	w.wantFailure(sh("cd v2; rm -r st; r in --append"), "not in this store", "--overwrite")
	w.wantOutputLines("v2/out", "a b cc")
	w.wantSuccess(sh("cd v2; r in --overwrite"), "")
	w.wantOutputLines("v2/out", "b cc")
}

func TestIncremental_ProcessesOnlyNewFiles(t *testing.T) {
	w := newParallelEnv(t, nil)
	// Note that the input folder also contains the output and the store.
	run := func(command string, more ...string) runResult {
		return w.run(incrementalArgs(append(more, "--command", command, ".", "-o", "out/")...)...)
	}
	w.wantSuccess(run("cat {}"), "", "nothing new")
	w.write("a.txt", "a\n")
	w.wantSuccess(run("cat {}"), "", "wrote 1 file")
	w.write("deep/b.txt", "b\n")
	before := w.readTree(".")
	if got := run("cat {}", "--dry-run"); strings.Count(got.stdout, "cat ") != 1 || !strings.Contains(got.stdout, "b.txt") {
		t.Errorf("the dry run: %+v", got)
	}
	if got := run("cat {}", "--explain", "--overwrite"); got.status != 0 || !maps.Equal(before, w.readTree(".")) {
		t.Errorf("a preview has failed, or has changed files: %+v", got)
	}
	w.wantSuccess(run("cat {}"), "", "wrote 1 file")
	if got := run("cat {}"); got != (runResult{stderr: "millrace: nothing new in 2 files (other files that your code opens are not checked)\n"}) {
		t.Errorf("%+v", got)
	}
	if got := run("cat {}", "--json"); !json.Valid([]byte(got.stdout)) {
		t.Errorf("no summary: %+v", got)
	}
	w.write("a.txt", "aa\n")
	w.wantExit(run("cat {}", "-q"), 1, "", "left out 1 file", "a.txt")
	w.wantFailure(run("false", "--overwrite", "--retries", "0"))
	w.wantOutputLines("out", "a b")

	w.wantFailure(run("tr a-z A-Z"), "the query or command has changed", "--if-changed keep")
	w.wantSuccess(run("tr a-z A-Z", "--if-changed", "keep", "--if-changed", "skip"), "")
	w.write("c.txt", "c\n")
	w.wantSuccess(run("tr a-z A-Z"), "")
	w.wantOutputLines("out", "C a b")
	w.wantSuccess(run("cat", "--overwrite"), "")
	w.wantSuccess(run("cat"), "", "nothing new in 3 files")
	w.wantOutputLines("out", "aa b c")
	w.wantNoRetriableRun()
	if got := w.run("admin", "store", "check", "state"); got.status != 0 {
		t.Errorf("%+v", got)
	}
}

func TestIncremental_RefusesUnsupportedOptions(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"in/a.txt": "a\n"})
	for args, said := range map[string]string{
		"- -o out/":                        "can't tell what is new",
		"in --follow -o out/":              "not streams",
		"in -o -":                          "--key",
		"in -o in/ --append":               "lies in the output folder",
		". -o in/ --overwrite":             "holds files of the input",
		"in -o ./":                         "which is in the output folder",
		"in/*.none -o out/ --overwrite":    "would only delete",
		"in -o out/ --if-changed add,skip": "choose one",
		"in -o out/ --partition-by a --overwrite-partitions": "would delete rows",
	} {
		if got := w.run(incrementalArgs(strings.Fields("--command cat " + args)...)...); got.status == 0 || !strings.Contains(got.stderr, said) {
			t.Errorf("%s: %+v", args, got)
		}
	}
	w.wantOutputLines("in", "a")
	w.wantExit(w.run("submit", "--incremental", "--key", "k", "--command", "cat", "in"), 2, "", "add --wait")
}

func TestIncremental_UpdatesNamedOutputs(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"in/x/a.txt": "a\n"})
	args := incrementalArgs("--command", "cat", "in/**/*.*", "-o", "out/", "--output-name", "{dir}/{stem}.out")
	w.wantSuccess(w.run(args...), "")
	w.write("in/y/a.txt", "b\n")
	w.wantSuccess(w.run(args...), "", "wrote 1 file")
	w.write("in/x/a.txt", "changed\n")
	w.wantSuccess(w.run(args...), "", "wrote 1 file")
	w.write("in/x/a.log", "c\n")
	w.wantFailure(w.run(args...), "would both be x/a.out")
	if err := os.Remove(w.path("in/x/a.txt")); err != nil {
		t.Fatal(err)
	}
	w.wantFailure(w.run(args...), "which an earlier run has written")
	if got := w.readTree("out"); !maps.Equal(got, map[string]string{"x/a.out": "changed\n", "y/a.out": "b\n", "_SUCCESS": ""}) {
		t.Error(got)
	}
}

// An incremental query keeps its columns and types in later runs. Here the new files are smaller than the joined
// table, lack some fields, and contain only whole numbers.
func TestIncremental_QueryKeepsColumnsAndTypes(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{
		"in/month=09/a.json": `{"id":1,"price":1.5,"tag":{"a":1,"b":2},"rare":7,"n":1}` + "\n",
		"users.csv":          "id,name\n1,Ada\n2,Bob\n" + strings.Repeat("9,Eve\n", 100),
	})
	const header = "name,price,b,r,m,n\n"
	args := incrementalStdoutArgs("SELECT name, price, tag.b, rare + 1 AS r, typeof(month) AS m, n FROM 'users.csv' JOIN 'in/**/*.json' USING (id)")
	w.wantSuccess(w.run(args...), header+"Ada,1.5,2,8,VARCHAR,1\n")
	w.write("in/month=10/b.json", `{"price":2,"id":2,"tag":{"a":1},"n":0.5}`+"\n")
	w.wantSuccess(w.run(args...), header+"Bob,2.0,,,VARCHAR,0.5\n", `"n" is DOUBLE now, and was BIGINT`)
	w.write("in/month=10/c.json", "")
	w.wantSuccess(w.run(args...), "", "nothing new")
	w.wantFailure(w.run(incrementalStdoutArgs("FROM '*.csv' JOIN 'in/**/*.json' USING (id)")...), "write FROM input")
}

func TestIncremental_CSVKeepsHeaderAndColumns(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"in/1.csv": "x,7\ny,8\n"})
	count := incrementalStdoutArgs("SELECT count(*) AS n FROM input", "in")
	w.wantSuccess(w.run(count...), "n\n2\n")
	w.write("in/2.csv", "z,\n")
	w.wantFailure(w.run(count...), "2.csv seems to begin with a header")
	w.wantSuccess(w.run(append(count, "--csv-header=false")...), "n\n3\n")

	united := []string{"run", "--incremental", "FROM input", "named", "--union-by-name", "--store", "other", "--key", "k"}
	w.write("named/1.csv", "a,b,c\nx,7,1\n")
	w.wantSuccess(w.run(united...), "a,b,c\nx,7,1\n")
	w.write("named/2.csv", "c,a\n2,y\n")
	w.wantSuccess(w.run(united...), "a,b,c\ny,,2\n")
}

func TestIncremental_ResumesFailedRunAndLocksBookmark(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"in/a.txt": "a\n", "in/b.txt": "b\n", "broken": ""})
	const script = `read x; echo $x >>calls
		if [ $x = b ] && rm broken; then "$SELF" run --incremental --store state --command cat in -o out/ 2>second; exit 1; fi; echo $x`
	w.extraEnv = []string{"SELF=" + millraceBinary}
	args := incrementalArgs("--slots", "1", "--retries", "0", "--batch", "1", "--shell", "--command", script, "in", "-o", "out/")
	w.wantFailure(w.run(args...), "millrace retry")
	w.write("in/c.txt", "c\n")
	w.wantSuccess(w.run(args...), "", "continuing job")
	w.wantOutputLines("out", "a b c")
	if calls, second := w.read("calls"), w.read("second"); calls != "a\nb\nb\nc\n" || !strings.Contains(second, "still uses this bookmark") {
		t.Errorf("calls: %q; the second run: %s", calls, second)
	}
	w.wantNoRetriableRun()
}

func TestIncremental_RetriesBadRecordsAfterLaterRuns(t *testing.T) {
	t.Parallel()
	needSQL(t)
	needTool(t, "python3", "Python")
	function := func(bad string) string {
		return "def f(x):\n  assert x not in '" + bad + "'\n  return {'k': 0, 'x': x}\n"
	}
	for flags, want := range map[string]string{"": `{"k":0,"x":"?"}`, "--partition-by k": `{"x":"?"}`} {
		t.Run(flags, func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{"in/1.txt": "a\nb\nc\n", "f.py": function("bc")})
			args := strings.Fields("--python f.py:f --retries 0 --max-bad 9 in -o out/ --output-format json " + flags)
			args = incrementalArgs(append(args, "--columns", "k INT, x TEXT")...)
			run := func(args []string, letters string) {
				t.Helper()
				w.wantSuccess(w.run(args...), "")
				var lines []string
				for _, x := range letters {
					lines = append(lines, strings.Replace(want, "?", string(x), 1))
				}
				w.wantOutputLines("out", strings.Join(lines, " "))
			}
			retry := w.advisedRetry(w.run(append(args, "--overwrite", "--keep", "1ms")...))
			w.write("in/2.txt", "d\n")
			run(args, "ad")
			w.write("f.py", function("c"))
			run(retry, "abd")
			w.write("in/3.txt", "e\n")
			run(args, "abde")
			w.write("f.py", function(""))
			run(retry, "abcde")
			w.wantNoRetriableRun()
		})
	}
}

func TestSink_RepeatedAppendAddsEachRecordOnce(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"list.txt": "a\nb\n", "a": "a\n"})
	args := []string{"run", "--store", "state", "--key", "k", "--append", "-o", "out/", "--retries", "0", "--max-bad", "1", "--each-line", "--command", "cat {}", "list.txt"}
	for range 2 {
		w.wantSuccess(w.run(args...), "", "1 invocation failed")
		w.wantOutputLines("out", "a")
	}
	w.write("b", "b\n")
	w.wantSuccess(w.run(args...), "", "1 succeeded")
	w.wantSuccess(w.run(args...), "", "is complete")
	w.wantOutputLines("out", "a b")
}

func TestIncremental_AllowsLimitOnlyOnJoinedTables(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"in/1.csv": "x\n1\n", "in/2.csv": "x\n2\n", "t.csv": "y\n7\n"})
	for _, query := range []string{"FROM 'in/*.csv' LIMIT 1", "WITH a AS (FROM 'in/*.csv') SELECT sum(x) FROM (FROM a LIMIT 1)"} {
		w.wantFailure(w.run(incrementalStdoutArgs(query)...), "records of different runs")
	}
	w.wantSuccess(w.run(incrementalStdoutArgs("SELECT x, (SELECT y FROM 't.csv' ORDER BY y LIMIT 1) AS y FROM input", "in")...), "x,y\n1,7\n2,7\n")
}

func TestIncremental_ParquetKeepsColumns(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"in/k=1/.keep": ""})
	for _, step := range [][3]string{
		{"1", "1.5::DOUBLE AS a, 'x' AS b", "a,b,k\n1.5,x,1\n"},
		{"2", "3 AS c, 2 AS a", "a,b,c,k\n2.0,,3,1\n"},
	} {
		w.wantSuccess(w.run("run", "SELECT "+step[1], "-o", "in/k=1/"+step[0]+".parquet"), "")
		w.wantSuccess(w.run(incrementalStdoutArgs("FROM input", "in")...), step[2])
	}
}

func TestIncremental_DeadLettersSurviveLaterRuns(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"in/1.txt": "a\n", "in/2.txt": "b\n", "good": "a\n"})
	args := incrementalArgs("--command", "grep -f good", "--batch", "1", "in", "-o", "out/", "--retries", "0", "--max-bad", "1", "--dead-letters", "dead")
	retry := w.advisedRetry(w.run(args...))
	if w.wantSuccess(w.run(args...), "", "nothing new"); !strings.Contains(w.read("dead"), "2.txt") {
		t.Error("the dead letters are gone")
	}
	w.write("in/3.txt", "aa\n")
	w.wantSuccess(w.run(args...), "")
	w.write("good", "b\n")
	w.wantSuccess(w.run(retry...), "")
	w.wantOutputLines("out", "a aa b")
}

func TestIncremental_SkipsBrokenLinksAndInvalidNames(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"in/a.txt": "a\n"})
	if err := os.Symlink("../later", w.path("in/link.txt")); err != nil {
		t.Fatal(err)
	}
	args := incrementalStdoutArgs("--command", "cat", "in", "-q")
	w.wantSuccess(w.run(args...), "a\n", "1 broken link")
	w.write("later", "b\n")
	// Some file systems refuse this name, so use the file only if it can be created.
	if os.WriteFile(w.path("in/\xff.txt"), nil, 0o600) == nil {
		w.wantExit(w.run(args...), 1, "b\n", `\xff.txt": rename it`)
	}
}
