package cli

import (
	"maps"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

// wantSilence runs a command with --quiet, which must succeed and print nothing.
func (w *world) wantSilence(line string) {
	w.Helper()
	if got := w.line(line + " -q"); got.status != 0 || got.stdout+got.stderr != "" {
		w.Fatalf("%s: %+v", line, got)
	}
}

func TestTheClosingLineCountsFilesThatAreGone(t *testing.T) {
	needSQL(t)
	w := newInProcessWorld(t, nil)
	const run = "run --incremental 'SELECT sum(n) n FROM input' in -o out/"
	w.change(csvFunction + "csv a 1; csv b 2; csv c 3")
	w.want(w.line(run), 0, "")
	w.change("mv in/c.csv .")
	for range 2 {
		w.want(w.line(run), 0, "", "nothing new in 2 files; 1 known file is gone, and its rows stay in the output\n")
	}
	w.change(csvFunction + "mv in/b.csv .; csv d 4")
	w.want(w.line(run), 0, "", "retries; 2 known files are gone")
	w.change("mv b.csv c.csv in; mv in/a.csv in/renamed.csv")
	w.lacksNote(run, note.FilesGone)
	w.wantNumbers("10")
}

func TestAnArchivedInboxIsQuiet(t *testing.T) {
	needSQL(t)
	w := newInProcessWorld(t, nil)
	const run = "run --incremental 'FROM input' in -o out/"
	for _, delivery := range []string{"csv a 1; csv b 2", "csv c 3", "csv d 4"} {
		w.change(csvFunction + delivery)
		w.wantSilence(run)
		w.change("mv in/* .")
		w.wantSilence(run)
	}
	w.want(w.line(run), 0, "", "4 known files are gone")
	w.wantNumbers("1 2 3 4")
}

func TestAnIdleRunNotesAChangedLookupTableOnce(t *testing.T) {
	needSQL(t)
	for _, job := range []string{
		`"SELECT p n FROM input, 'l.csv'" in -o out/`,
		`"SELECT sum(p) n FROM input, 'l.csv'" in -o out/`,
		`"SELECT p n FROM 'in/*.csv', 'l.csv'" -o out.csv --key k`,
		`--command cat --table l=l.csv in -o out/`,
	} {
		t.Run(job, func(t *testing.T) {
			w := newWorld(t, map[string]string{"in/a.csv": "n\n1\n", "l.csv": "p\n1\n"})
			run := "run --incremental " + job
			w.wantSilence(run)
			w.write("l.csv", "p\n22\n")
			w.provoke(w.words(run), note.TableChanged, note.NothingNew)
			w.wantSilence(run)
			w.write("in/b.csv", "n\n2\n")
			w.wantSilence(run)
		})
	}
}

func TestReplaceKeepsTheRowsOfUnchangedFiles(t *testing.T) {
	needSQL(t)
	const join = `"SELECT n * p AS n FROM input, 'l.csv'"`
	const scale = "'SELECT n * $p::INT AS n FROM input' --param p="
	for name, c := range map[string]struct{ before, after string }{
		"table":     {join, join},
		"parameter": {scale + "1", scale + "10"},
		"query":     {"'FROM input'", "'SELECT n * 10 AS n FROM input'"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newInProcessWorld(t, map[string]string{"l.csv": "p\n1\n"})
			const job = "run --incremental --if-changed keep in -o out/ --sql "
			run := job + c.after
			w.change(csvFunction + "csv a 1; csv b 2")
			w.want(w.line(job+c.before), 0, "")
			w.write("l.csv", "p\n10\n")
			w.change(csvFunction + "csv c 3; csv d 4")
			w.want(w.line(run), 0, "")
			w.change(csvFunction + "csv c 5") // its run has the current definition
			w.want(w.line(run+" --if-changed replace"), 0, "")

			w.change(csvFunction + "csv a 7")
			before := w.contentsBelow("out")
			refusal := w.provoke(w.words(run+" --if-changed replace"), note.ReplaceRefused)
			if !strings.Contains(refusal.GetText(), "b.csv, whose rows") || !maps.Equal(before, w.contentsBelow("out")) {
				t.Fatalf("want the unchanged file's name, and the same output: %s", refusal.GetText())
			}
			w.lacksNote(run, note.ChangedReplaceable)
			w.want(w.run("", append(w.words(run), refusal.GetRemedies()[0].GetFlags()...)...), 0, "")
			w.wantNumbers("1 2 40 50")

			w.change(csvFunction + "csv a 8; csv b 9") // now every file of the old run has changed
			w.want(w.line(run+" --if-changed replace"), 0, "")
			w.wantNumbers("40 50 80 90")
		})
	}
}

func TestFinishingAnEarlierJobIsNotCalledNothingNew(t *testing.T) {
	w := newWorld(t, itemFiles)
	run := w.nightly("run", "--max-bad 0")
	run(night{change: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: statusFailed, wantCalls: "a b"})
	got := run(night{change: ": >broken", wantStatus: statusDone, wantCalls: "b"})
	if strings.Count(got.stderr, "done in") != 1 || strings.Contains(got.stderr, "nothing new") {
		t.Errorf("want only the summary of the earlier job: %s", got.stderr)
	}
	w.want(run(night{wantStatus: statusDone, wantCalls: noCalls}), 0, "", "nothing new")
}

func TestFilesThatCodeOpensNeedAParameter(t *testing.T) {
	w := newWorld(t, map[string]string{"in/1.txt": "a\n", "model": "old\n"})
	const run = "run --incremental --command 'cat model -' in -o all.txt --param model="
	w.want(w.line(run+"1"), 0, "")
	w.write("model", "new\n")
	w.want(w.line(run+"1"), 0, "", "nothing new in 1 file (other files that your code opens are not checked)")
	w.want(w.line(run+"2"), 1, "", "(--param) has changed")
	w.want(w.line(run+"2 --overwrite"), 0, "")
	w.wantText("all.txt", "new\na\n")
}
