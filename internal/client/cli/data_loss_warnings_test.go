package cli

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// runAndWantNoNote runs a command, and checks that it gives no note of the given kind.
func (w *workspace) runAndWantNoNote(line string, kind *note.Kind) {
	w.Helper()
	w.run("", w.splitArgs(line+" --events=events")...)
	if n := kind.FindIn(w.readNotesFromEvents("events")); n != nil {
		w.Errorf("%s: %s", line, n.GetText())
	}
}

func TestWarnings_ReportSurplusCSVFields(t *testing.T) {
	skipWithoutSQL(t)
	const rows = "k,v\n1,7\n2,8\n3,9\n"
	w := newWorkspace(t, map[string]string{
		"plain.csv": rows + "4,1,lost\n", "quoted.csv": rows + "4,\"5\" pipe\",lost\n", "empty.csv": rows + "# a,b,c\n4,1,,\n",
	})
	const run = "run --csv-strict=false 'FROM input' "
	w.runAndWantNotes(w.splitArgs(run+"plain.csv"), note.SurplusFields)
	w.runAndWantNotes(w.splitArgs(run+"quoted.csv"), note.SurplusFields)
	w.runAndWantNoNote(run+"empty.csv --csv-comment '#'", note.SurplusFields)
}

func TestWarnings_ReportRepeatedInputFile(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": "a\n", "b.txt": "b\n"})
	if n := w.runAndWantNotes(w.splitArgs("run --command cat a.txt b.txt a.txt"), note.RepeatedFiles); n.GetValues()["file"] != "a.txt" {
		t.Errorf("the note is about another file: %v", n)
	}
	w.runAndWantNoNote("run --command cat a.txt '*.txt'", note.RepeatedFiles)
}

func TestSkipExisting_WarnsOfIncompleteOutputs(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "k,v\n1,7\n2,8,9\n3,9\n4,1\n", "b.csv": "k,v\n5,5\n"})
	const run = "run --skip-existing --output-name {name} --max-bad 1 a.csv b.csv "
	w.runAndWantNotes(w.splitArgs(run+"--sql 'FROM input' -o rows"), note.IncompleteOutputs)
	w.runAndWantNoNote(run+"--command 'grep 5 {}' -o runs", note.IncompleteOutputs)
}

func TestDeadLettersFile_GrowsAcrossIncrementalRuns(t *testing.T) {
	skipWithoutSQL(t)
	const rows = "k,v\n1,7\n2,8\n3,9\n"
	w := newWorkspace(t, nil)
	for _, file := range [][2]string{{"1.csv", rows + "4,1,first\n"}, {"2.csv", rows}, {"3.csv", rows + "4,1,second\n"}} {
		w.writeFile(file[0], file[1])
		w.want(w.run("", w.splitArgs("run --incremental 'FROM input' '*.csv' -o out/ --max-bad 1 --dead-letters dead")...), 0, "")
	}
	letters, err := os.ReadFile(filepath.Join(w.dir, "dead"))
	if text := string(letters); err != nil || strings.Count(text, "4,1,first") != 1 || strings.Count(text, "4,1,second") != 1 {
		t.Errorf("%v: %s", err, text)
	}

	w.writeFile("1.csv", rows)
	w.want(w.runLine("run --incremental 'FROM input' '*.csv' -o out/ --overwrite --max-bad 1 --dead-letters dead"), 0, "")
	if text := w.readFile("dead"); strings.Contains(text, "4,1,first") || strings.Count(text, "4,1,second") != 1 {
		t.Errorf("after starting over: %s", text)
	}
}

func TestDeadLettersFile_KeepsRecordsOfOtherRuns(t *testing.T) {
	longtest.SkipCostly(t)
	c := startDefaultCluster(t, map[string]string{"s.sh": `[ -e "$(dirname "$0")/$1.ok" ]`})
	submit := append(c.splitArgs("submit --wait --incremental -o out/ --dead-letters dead --command"), c.scriptCommand("s.sh")+" {}", ":::")
	c.want(c.run("", append(submit, "first")...), 1, "")
	earlier := c.listJobIDs()[0]
	c.want(c.run("", append(submit, "second")...), 1, "")
	id := slices.DeleteFunc(c.listJobIDs(), func(id string) bool { return id == earlier })[0]
	for _, command := range []string{"get --watch", "retry", "retry", "get --watch"} {
		c.runLine(command + " --dead-letters dead " + id)
		if text := c.readFile("dead"); !strings.Contains(text, `"first"`) {
			t.Fatalf("after %s: %s", command, text)
		}
		if command == "retry" {
			c.writePrivateFile("second.ok", "")
		}
	}
}

func TestDeadLettersFile_IsNotWrittenByDryRun(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	got := w.run("a\n1\nx\n", w.splitArgs("run --dry-run --follow --format csv --types 'a INT' 'FROM input' - --max-bad 1 --dead-letters dead")...)
	w.want(got, 0, "a\n1\n")
	if _, err := os.Stat(filepath.Join(w.dir, "dead")); err == nil {
		t.Error(w.readFile("dead"))
	}
}

func TestWarnings_ReportRoundingInUnifiedSchemas(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for _, c := range []struct {
		first, second string
		rounds        bool
	}{
		{"[0.123456789012345678]", "[0.5::DOUBLE]", true},
		{"[5::DECIMAL(38,0)]", "[0.5]", true},
		{"0.123456789012345678", "0.5::DOUBLE", true},
		{"0.25", "0.5::DOUBLE", false},
		{"[1]", "[0.5::DOUBLE]", false},
		{"{a: 9007199254740993}", "{b: 0.5::DOUBLE}", false},
	} {
		w := newSerialWorkspace(t, nil)
		w.want(w.run("", "run", "SELECT "+c.first+" AS v", "-o", "1.parquet"), 0, "")
		w.want(w.run("", "run", "SELECT "+c.second+" AS v", "-o", "2.parquet"), 0, "")
		const line = "run 'FROM input' 1.parquet 2.parquet --union-by-name"
		if c.rounds {
			w.runAndWantNotes(w.splitArgs(line), note.ChangedOnRead)
		} else {
			w.runAndWantNoNote(line, note.ChangedOnRead)
		}
	}
}

func TestIncremental_WarnsOfEditedCode(t *testing.T) {
	longtest.SkipCostly(t)
	for _, c := range []struct{ stage, file, text string }{
		{"--command 'sh step.sh'", "step.sh", "cat\n"},
		{"--python step.py:f", "step.py", "def f(line): return line\n"},
	} {
		t.Run(c.file, func(t *testing.T) {
			if _, err := exec.LookPath("python3"); err != nil {
				t.Skip(err)
			}
			w := newWorkspace(t, map[string]string{c.file: c.text})
			line := "run --incremental '*.txt' -o out/ " + c.stage
			for _, name := range []string{"1.txt", "2.txt"} {
				w.writeFile(name, name+"\n")
				w.runAndWantNoNote(line, note.CodeChanged)
			}
			w.writeFile(c.file, c.text+"# edited\n")
			w.runAndWantNotes(w.splitArgs(line), note.CodeChanged) // the note appears even without new input
			w.writeFile("3.txt", "3\n")
			w.runAndWantNotes(w.splitArgs(line), note.CodeChanged)
			w.runAndWantNoNote(line, note.CodeChanged)
			w.writeFile(c.file, c.text)
			w.runAndWantNoNote(line+" --overwrite", note.CodeChanged)
		})
	}
}

func TestIncremental_WarnsOfEditedImport(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	w := newWorkspace(t, fileContents{"step.py": "from helper import f\n", "helper.py": "def f(line): return line\n", "1.txt": "1\n"})
	const line = "run --incremental '*.txt' -o out/ --python step.py:f"
	w.want(w.runLine(line), 0, "")
	w.writeFile("unused.py", "")
	w.runAndWantNoNote(line, note.CodeChanged)
	w.writeFile("helper.py", "def f(line): return line + line\n")
	w.runAndWantNotes(w.splitArgs(line), note.CodeChanged)
}

func TestIncremental_WarnsOfChangedColumns(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const line = "run 'FROM input' '*.parquet' --incremental --key k"
	for i, c := range []struct{ columns, flag, says string }{
		{"1 a", "", ""}, {"1 a", "", ""}, {"1 a, 2 b", "", "earlier runs lack"}, {"1 a", "", "NULL for the new files"}, {"1 a", "--union-by-name", ""},
	} {
		w.want(w.run("", "run", "SELECT "+c.columns, "-o", fmt.Sprint(i, ".parquet")), 0, "")
		if c.says == "" {
			w.runAndWantNoNote(line+" "+c.flag, note.UnitedFiles)
		} else if n := w.runAndWantNotes(w.splitArgs(line), note.UnitedFiles); !strings.Contains(n.GetText(), c.says) {
			t.Errorf("%s: %s", c.columns, n.GetText())
		}
	}
}

func TestWarnings_QuietHidesOnlyRoutineOnes(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/a.txt": "a\n", "in/_b.txt": "b\n"})
	const line = "run --quiet --command cat in -o out --output-name {name} --skip-existing"
	w.runAndWantNotes(w.splitArgs(line), note.SkippedHidden)
	if got := w.runLine(line + " --hidden"); got.exitStatus != 0 || got.stderr != "" {
		t.Errorf("a run that skips an existing output says: %s", got.stderr)
	}
}

func TestStream_InterruptDoesNotAnnounceExitStatus1(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.jsonl": "{\"a\":1}\n{\"a\":2}\n{oops\n{\"a\":3}\n"})
	got := w.signalOnStderrText(w.newCommand("run", "--follow", "FROM input", "a.jsonl"), "dead letters", syscall.SIGINT)
	if got.exitStatus != 128+int(syscall.SIGINT) || strings.Contains(got.stderr, "the exit status is 1") {
		t.Errorf("exit status %d: %s", got.exitStatus, got.stderr)
	}
}
