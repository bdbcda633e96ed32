package cli

import (
	"maps"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// readFilesBelow returns the content of each file below a folder, by its path.
func (w *workspace) readFilesBelow(folder string) map[string]string {
	files := map[string]string{}
	_ = filepath.WalkDir(filepath.Join(w.dir, folder), func(path string, _ os.DirEntry, _ error) error {
		if text, err := os.ReadFile(path); err == nil {
			files[path] = string(text)
		}
		return nil
	})
	return files
}

// wantOutputNumbers compares the sorted lines of the files in out/, without their header n.
func (w *workspace) wantOutputNumbers(want string) {
	w.Helper()
	lines := strings.Fields(strings.Join(slices.Collect(maps.Values(w.readFilesBelow("out"))), " "))
	lines = slices.DeleteFunc(lines, func(line string) bool { return line == "n" })
	slices.Sort(lines)
	if got := strings.Join(lines, " "); got != want {
		w.Fatalf("the output has %q, want %q", got, want)
	}
}

// writeCSVShellFunction defines the shell function `csv NAME VALUE...`, which writes in/NAME.csv.
const writeCSVShellFunction = `csv() { f=in/$1.csv; shift; printf '%s\n' n "$@" >$f; }; `

func TestIncrementalReplace_UpdatesPartitionedFolder(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"in/a.csv": "day,n\n1,1\n"})
	const run = "run --incremental 'FROM input' in -o 'lake/*.parquet' --partition-by day"
	second := w.splitArgs("run --incremental 'SELECT n FROM input' lake -o 'out/*.csv'")
	w.want(w.runLine(run), 0, "")
	w.writeFile("in/b.csv", "day,n\n2,2\n")
	w.want(w.runLine(run), 0, "")
	w.want(w.run("", second...), 0, "")
	w.writeFile("in/b.csv", "day,n\n3,5\n")
	w.want(w.runLine(run), 1, "", "--if-changed replace reads 1 file (0.1 MB) again")
	w.want(w.runLine(run+" --if-changed replace"), 0, "", "reading 1 file (0.1 MB) again")
	w.want(w.runLine(run), 0, "", "nothing new")
	w.want(w.runLine("run 'SELECT day, n FROM input ORDER BY n' lake --output-format csv"), 0, "day,n\n1,1\n3,5\n")
	w.runAndWantNotes(second, note.InputRebuilt)
}

// The first run reads a and b, and the second reads c. Each step is a change, and the rows after the next run.
func TestIncrementalReplace_MatchesOneRunOverAllInput(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for name, steps := range map[string][][2]string{
		"again and again":     {{"csv a 7", "2 3 7"}, {"csv b 88", "3 7 88"}, {"csv c 9 9", "7 88 9 9"}},
		"two runs at once":    {{"csv a 7; csv c 8", "2 7 8"}},
		"beside a new file":   {{"csv a 7; csv d 4", "2 3 4 7"}, {"csv d 5", "2 3 5 7"}},
		"no rows are left":    {{"csv c", "1 2"}, {"csv d 4", "1 2 4"}},
		"a renamed sibling":   {{"csv a 7; mv in/b.csv in/e.csv", "2 3 7"}},
		"a packed sibling":    {{"gzip in/b.csv", "1 2 3"}, {"csv a 7", "2 3 7"}},
		"a grown sibling":     {{"csv a 7; csv b 2 4", "2 3 4 7"}, {"csv b 5", "3 5 7"}},
		"another file grows":  {{"csv a 7; csv c 3 4", "2 3 4 7"}},
		"another is gone":     {{"csv a 7; rm in/c.csv", "2 3 7"}},
		"nothing has changed": {{":", "1 2 3"}, {"csv a 1 4", "1 2 3 4"}},
	} {
		t.Run(name, func(t *testing.T) {
			w := newInProcessWorkspace(t, nil)
			for _, step := range append([][2]string{{"csv a 1; csv b 2", "1 2"}, {"csv c 3", "1 2 3"}}, steps...) {
				w.changeFiles(writeCSVShellFunction + step[0])
				w.want(w.runLine("run --incremental --if-changed replace 'FROM input' in -o 'out/*.csv'"), 0, "")
				w.wantOutputNumbers(step[1])
			}
		})
	}
}

func TestIncrementalReplace_IsRejectedUnlessExact(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const rows = "'FROM input' -o out/"
	for _, c := range []struct{ job, second, correction, reason string }{
		{"'SELECT sum(n) n FROM input' -o out/", ":", "csv a 7", "the totals include"},
		{"'SELECT DISTINCT n FROM input' -o out/", ":", "csv a 7", "DISTINCT"},
		{"'FROM input' --key k", ":", "csv a 7", "not a folder of part files"},
		{rows + " --output-format delta", ":", "csv a 7", "not a folder of part files"},
		{rows, ":", "csv a 7; rm in/b.csv", "b.csv, which is gone"},
		{rows, "csv c 3; mv in/c.csv in/b.csv", "csv a 7", "several runs have read in/b.csv"},
		{rows, "csv b 2 3", "csv a 7", "several runs have read in/b.csv"},
		{rows, "csv a 1 3", "csv a 7", "several runs have read in/a.csv"},
		{rows, "csv b 2 3; csv c 4", "csv c 7", "a file that several runs have read"},
		{rows, "csv c 3", "csv a 7; mv in/c.csv in/b.csv", "or that is gone"},
		{rows, ":", "csv a 7; mkdir out/done; mv out/part* out/done", "no longer in the output folder"},
		{"'SELECT n, n AS k FROM input' -o out/ --partition-by k", ":", "csv a 7; rm -r out/k=2", "no longer in the output folder"},
	} {
		t.Run(c.reason, func(t *testing.T) {
			w := newInProcessWorkspace(t, nil)
			run := "run --incremental " + c.job + " in"
			for _, change := range []string{"csv a 1; csv b 2", c.second} {
				w.changeFiles(writeCSVShellFunction + change)
				if got := w.runLine(run + " --if-changed add"); got.exitStatus != 0 {
					t.Fatalf("%+v", got)
				}
			}
			w.changeFiles(writeCSVShellFunction + c.correction + "; csv new 9")
			before := w.readFilesBelow("out")
			refusal := w.runAndWantNotes(w.splitArgs(run+" --if-changed replace"), note.ReplaceRefused)
			if !strings.Contains(refusal.GetText(), c.reason) || !maps.Equal(before, w.readFilesBelow("out")) {
				t.Fatalf("want %q, and the same output: %s", c.reason, refusal.GetText())
			}
			if got := w.runLine(run); got.exitStatus != 1 || strings.Contains(got.stderr, "replace") {
				t.Errorf("the run must not offer to replace: %+v", got)
			}
			if got := w.run("", append(w.splitArgs(run), refusal.GetRemedies()[0].GetFlags()...)...); got.exitStatus != 0 {
				t.Errorf("the first remedy fails: %+v", got)
			}
		})
	}
}

func TestIncrementalReplace_FailsIfPartFileMovesDuringRun(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/a": "1\n", "take.sh": "test -d taken && mv out/part* taken; cat"})
	const run = "run --incremental --if-changed replace --command 'sh take.sh' in -o out/"
	w.want(w.runLine(run), 0, "")
	w.changeFiles("echo 22 >in/a; mkdir taken")
	w.want(w.runLine(run), 1, "", "while the job ran")
	w.changeFiles("mv taken/* out; rmdir taken")
	w.want(w.runLine(run), 0, "")
	w.wantOutputNumbers("22")
}

func TestIncrementalReplace_IsNotOfferedIfSiblingFileGrew(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, nil)
	const run = "run --incremental 'FROM input' in -o out/"
	w.changeFiles(writeCSVShellFunction + "csv a 1; csv b 2")
	w.want(w.runLine(run), 0, "")
	w.changeFiles(writeCSVShellFunction + "csv a 7; csv b 2 3")
	if got := w.runLine(run); got.exitStatus != 1 || strings.Contains(got.stderr, "replace") {
		t.Errorf("the next run would refuse to replace: %+v", got)
	}
}

func TestAdvice_ToDropRecordsOmitsDeletedFiles(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/1": "a\nb\n", "in/2": "a\n"})
	const run = "run --incremental --retries 0 --max-bad 1 --batch 1 --command 'grep a' in -o out/"
	w.want(w.runLine(run), 0, "")
	w.changeFiles("rm in/2")
	if got := w.runAndWantNotes(w.splitArgs(run), note.RecordsWait).GetText(); strings.Contains(got, "gone") {
		t.Errorf("the note has advice about starting over: %s", got)
	}
}

func TestAdvice_ToOverwriteCountsDeletedFiles(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, nil)
	const run = "run --incremental in -o out/ --sql "
	w.changeFiles(writeCSVShellFunction + "csv a 1; csv b 2; csv c 3; csv d 4")
	w.want(w.runLine(run+"'FROM input'"), 0, "")
	if got := w.runLine(run + "'SELECT -n n FROM input'"); got.exitStatus != 1 || strings.Contains(got.stderr, "gone") {
		t.Errorf("no file is gone: %+v", got)
	}
	w.changeFiles(writeCSVShellFunction + "csv a 7; rm in/b.csv in/c.csv; mv in/d.csv in/e.csv")
	for _, query := range []string{"'SELECT -n n FROM input'", "'FROM input' --if-changed replace", "'FROM input'"} {
		w.want(w.runLine(run+query), 1, "", "2 known files are gone, such as ", "b.csv")
	}
}

func TestIncremental_EmptiedFileIsChange(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/a.csv": "n\n1\n", "in/b.csv": "n\n2\n"})
	const run = "run --incremental 'FROM input' in -o out/"
	w.want(w.runLine(run), 0, "")
	w.changeFiles(": >in/b.csv")
	for range 2 {
		w.want(w.runLine(run+" -q"), 1, "", "emptied", "b.csv")
	}
	w.want(w.runLine(run+" --if-changed skip"), 0, "")
	w.want(w.runLine(run), 0, "")
}

func TestIncrementalTotals_DeletedOutputIsReported(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/a.csv": "n\n1\n"})
	const run = "run -q --incremental 'SELECT sum(n) AS n FROM input' in -o out/"
	w.want(w.runLine(run), 0, "")
	w.want(w.runLine(run), 0, "")
	w.changeFiles("rm out/part-*")
	for range 2 {
		w.want(w.runLine(run), 1, "", "lacks a file part-")
	}
	w.want(w.runLine(run+" --if-changed keep"), 0, "")
	w.want(w.runLine(run), 0, "")
	w.writeFile("in/b.csv", "n\n2\n")
	w.want(w.runLine(run), 0, "")
	w.wantOutputNumbers("3")
}

func TestIncremental_WarnsWhenGrownFileIsAddedAgain(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const run = "run --incremental 'FROM input' in -o out/ --if-changed add"
	w.changeFiles(`printf 'n\n1\n' >in/a.csv`)
	w.want(w.runLine(run), 0, "")
	w.changeFiles("printf 2 >>in/a.csv; old in/a.csv")
	w.runAndWantNoNote(run, note.AddedTwice)
	w.changeFiles("echo 3 >>in/a.csv")
	w.runAndWantNotes(w.splitArgs(run), note.AddedTwice)
	w.wantOutputNumbers("1 1 2 23")
}

func TestIncremental_DetectsEditWithSameSizeAndMtime(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("only Linux has its ctime compared")
	}
	w := newWorkspace(t, nil)
	const run = "run -q --incremental --command cat in -o out/"
	w.changeFiles("echo 1 >in/a.txt; old in/a.txt")
	w.want(w.runLine(run), 0, "")
	w.changeFiles("chmod 600 in/a.txt")
	if got := w.runLine(run); got.exitStatus != 0 || got.stderr != "" {
		t.Errorf("other permissions count as a change: %+v", got)
	}
	w.changeFiles("echo 2 >in/a.txt; old in/a.txt")
	w.want(w.runLine(run), 1, "", "changed", "a.txt")
}
