package cli

import (
	"maps"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// runAndWantNoOutput runs a command with --quiet, which must succeed and print nothing.
func (w *workspace) runAndWantNoOutput(line string) {
	w.Helper()
	if got := w.runLine(line + " -q"); got.exitStatus != 0 || got.stdout+got.stderr != "" {
		w.Fatalf("%s: %+v", line, got)
	}
}

func TestIncremental_SummaryCountsDeletedFiles(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, nil)
	const run = "run --incremental 'SELECT sum(n) n FROM input' in -o out/"
	w.changeFiles(writeCSVShellFunction + "csv a 1; csv b 2; csv c 3")
	w.want(w.runLine(run), 0, "")
	w.changeFiles("mv in/c.csv .")
	for range 2 {
		w.want(w.runLine(run), 0, "", "nothing new in 2 files; 1 known file is gone, and its rows stay in the output\n")
	}
	w.changeFiles(writeCSVShellFunction + "mv in/b.csv .; csv d 4")
	w.want(w.runLine(run), 0, "", "retries; 2 known files are gone")
	w.changeFiles("mv b.csv c.csv in; mv in/a.csv in/renamed.csv")
	w.runAndWantNoNote(run, note.FilesGone)
	w.wantOutputNumbers("10")
}

func TestIncremental_ArchivedInputCausesNoWarning(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, nil)
	const run = "run --incremental 'FROM input' in -o out/"
	for _, delivery := range []string{"csv a 1; csv b 2", "csv c 3", "csv d 4"} {
		w.changeFiles(writeCSVShellFunction + delivery)
		w.runAndWantNoOutput(run)
		w.changeFiles("mv in/* .")
		w.runAndWantNoOutput(run)
	}
	w.want(w.runLine(run), 0, "", "4 known files are gone")
	w.wantOutputNumbers("1 2 3 4")
}

func TestIncremental_IdleRunWarnsOnceOfChangedTable(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for _, job := range []string{
		`"SELECT p n FROM input, 'l.csv'" in -o out/`,
		`"SELECT sum(p) n FROM input, 'l.csv'" in -o out/`,
		`"SELECT p n FROM 'in/*.csv', 'l.csv'" -o out.csv --key k`,
		`--command cat --table l=l.csv in -o out/`,
	} {
		t.Run(job, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"in/a.csv": "n\n1\n", "l.csv": "p\n1\n"})
			run := "run --incremental " + job
			w.runAndWantNoOutput(run)
			w.writeFile("l.csv", "p\n22\n")
			w.runAndWantNotes(w.splitArgs(run), note.TableChanged, note.NothingNew)
			w.runAndWantNoOutput(run)
			w.writeFile("in/b.csv", "n\n2\n")
			w.runAndWantNoOutput(run)
		})
	}
}

func TestIncrementalReplace_KeepsRowsOfUnchangedFiles(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const join = `"SELECT n * p AS n FROM input, 'l.csv'"`
	const scale = "'SELECT n * $p::INT AS n FROM input' --param p="
	for name, c := range map[string]struct{ before, after string }{
		"table":     {join, join},
		"parameter": {scale + "1", scale + "10"},
		"query":     {"'FROM input'", "'SELECT n * 10 AS n FROM input'"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newInProcessWorkspace(t, map[string]string{"l.csv": "p\n1\n"})
			const job = "run --incremental --if-changed keep in -o out/ --sql "
			run := job + c.after
			w.changeFiles(writeCSVShellFunction + "csv a 1; csv b 2")
			w.want(w.runLine(job+c.before), 0, "")
			w.writeFile("l.csv", "p\n10\n")
			w.changeFiles(writeCSVShellFunction + "csv c 3; csv d 4")
			w.want(w.runLine(run), 0, "")
			w.changeFiles(writeCSVShellFunction + "csv c 5") // its run has the current definition
			w.want(w.runLine(run+" --if-changed replace"), 0, "")

			w.changeFiles(writeCSVShellFunction + "csv a 7")
			before := w.readFilesBelow("out")
			refusal := w.runAndWantNotes(w.splitArgs(run+" --if-changed replace"), note.ReplaceRefused)
			if !strings.Contains(refusal.GetText(), "b.csv, whose rows") || !maps.Equal(before, w.readFilesBelow("out")) {
				t.Fatalf("want the unchanged file's name, and the same output: %s", refusal.GetText())
			}
			w.runAndWantNoNote(run, note.ChangedReplaceable)
			w.want(w.run("", append(w.splitArgs(run), refusal.GetRemedies()[0].GetFlags()...)...), 0, "")
			w.wantOutputNumbers("1 2 40 50")

			w.changeFiles(writeCSVShellFunction + "csv a 8; csv b 9") // now every file of the old run has changed
			w.want(w.runLine(run+" --if-changed replace"), 0, "")
			w.wantOutputNumbers("40 50 80 90")
		})
	}
}

func TestIncremental_FinishingEarlierJobIsNotNothingNew(t *testing.T) {
	w := newWorkspace(t, loggingProgramFiles)
	run := w.newIncrementalRunner("run", "--max-bad 0")
	run(incrementalRunCase{setupScript: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: exitFailure, wantCalls: "a b"})
	got := run(incrementalRunCase{setupScript: ": >broken", wantStatus: exitSuccess, wantCalls: "b"})
	if strings.Count(got.stderr, "done in") != 1 || strings.Contains(got.stderr, "nothing new") {
		t.Errorf("want only the summary of the earlier job: %s", got.stderr)
	}
	w.want(run(incrementalRunCase{wantStatus: exitSuccess, wantCalls: noCalls}), 0, "", "nothing new")
}

func TestIncremental_FilesOpenedByCodeNeedParam(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/1.txt": "a\n", "model": "old\n"})
	const run = "run --incremental --command 'cat model -' in -o all.txt --param model="
	w.want(w.runLine(run+"1"), 0, "")
	w.writeFile("model", "new\n")
	w.want(w.runLine(run+"1"), 0, "", "nothing new in 1 file (other files that your code opens are not checked)")
	w.want(w.runLine(run+"2"), 1, "", "(--param) has changed")
	w.want(w.runLine(run+"2 --overwrite"), 0, "")
	w.wantFileContentOrAbsent("all.txt", "new\na\n")
}

// A file that can't be parsed must not pass for a changed one, whose remedies wouldn't help.
func TestIncremental_GrownFileWithNULNamesEncoding(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/a.log": "a\x00b\n"})
	const run = "run --incremental --key k 'SELECT length(line) AS n FROM input' in"
	w.want(w.runLine(run+" --encoding utf-8"), 0, "n\n3\n")
	w.writeFile("in/a.log", "a\x00b\nc\n")
	w.want(w.runLine(run), 1, "", "NUL bytes", "--encoding utf-8")
	w.want(w.runLine(run+" --encoding utf-8"), 0, "n\n1\n")
}
