package cli

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/note"
)

// lacksNote runs a command that must not give a note of some kind.
func (w *world) lacksNote(line string, kind *note.Kind) {
	w.Helper()
	w.run("", w.words(line+" --events=events")...)
	if n := kind.In(w.notesIn("events")); n != nil {
		w.Errorf("%s: %s", line, n.GetText())
	}
}

func TestSurplusFieldsGetANote(t *testing.T) {
	needSQL(t)
	const rows = "k,v\n1,7\n2,8\n3,9\n"
	w := newWorld(t, map[string]string{
		"plain.csv": rows + "4,1,lost\n", "quoted.csv": rows + "4,\"5\" pipe\",lost\n", "empty.csv": rows + "# a,b,c\n4,1,,\n",
	})
	const run = "run --csv-strict=false 'FROM input' "
	w.provoke(w.words(run+"plain.csv"), note.SurplusFields)
	w.provoke(w.words(run+"quoted.csv"), note.SurplusFields)
	w.lacksNote(run+"empty.csv --csv-comment '#'", note.SurplusFields)
}

func TestARepeatedFileGetsANote(t *testing.T) {
	w := newWorld(t, map[string]string{"a.txt": "a\n", "b.txt": "b\n"})
	if n := w.provoke(w.words("run --command cat a.txt b.txt a.txt"), note.RepeatedFiles); n.GetValues()["file"] != "a.txt" {
		t.Errorf("the note is about another file: %v", n)
	}
	w.lacksNote("run --command cat a.txt '*.txt'", note.RepeatedFiles)
}

func TestSkipExistingWarnsOfIncompleteOutputs(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"a.csv": "k,v\n1,7\n2,8,9\n3,9\n4,1\n", "b.csv": "k,v\n5,5\n"})
	const run = "run --skip-existing --output-name {name} --max-bad 1 a.csv b.csv "
	w.provoke(w.words(run+"--sql 'FROM input' -o rows"), note.IncompleteOutputs)
	w.lacksNote(run+"--command 'grep 5 {}' -o runs", note.IncompleteOutputs)
}

func TestIncrementalRunsAddToTheDeadLetters(t *testing.T) {
	needSQL(t)
	const rows = "k,v\n1,7\n2,8\n3,9\n"
	w := newWorld(t, nil)
	for _, file := range [][2]string{{"1.csv", rows + "4,1,first\n"}, {"2.csv", rows}, {"3.csv", rows + "4,1,second\n"}} {
		w.write(file[0], file[1])
		w.want(w.run("", w.words("run --incremental 'FROM input' '*.csv' -o out/ --max-bad 1 --allow-bad --dead-letters dead")...), 0, "")
	}
	letters, err := os.ReadFile(filepath.Join(w.dir, "dead"))
	if text := string(letters); err != nil || strings.Count(text, "4,1,first") != 1 || strings.Count(text, "4,1,second") != 1 {
		t.Errorf("%v: %s", err, text)
	}

	w.write("1.csv", rows)
	w.want(w.line("run --incremental 'FROM input' '*.csv' -o out/ --overwrite --max-bad 1 --allow-bad --dead-letters dead"), 0, "")
	if text := w.contentOf("dead"); strings.Contains(text, "4,1,first") || strings.Count(text, "4,1,second") != 1 {
		t.Errorf("after starting over: %s", text)
	}
}

func TestCommandsAboutOneRunKeepTheLettersOfOthers(t *testing.T) {
	c := retryCluster(t, map[string]string{"s.sh": `[ -e "$(dirname "$0")/$1.ok" ]`})
	submit := append(c.words("submit --wait --incremental -o out/ --dead-letters dead --command"), c.script("s.sh")+" {}", ":::")
	c.want(c.run("", append(submit, "first")...), 1, "")
	earlier := c.listed()[0]
	c.want(c.run("", append(submit, "second")...), 1, "")
	id := slices.DeleteFunc(c.listed(), func(id string) bool { return id == earlier })[0]
	for _, command := range []string{"get --watch", "retry", "retry", "get --watch"} {
		c.line(command + " --dead-letters dead " + id)
		if text := c.contentOf("dead"); !strings.Contains(text, `"first"`) {
			t.Fatalf("after %s: %s", command, text)
		}
		if command == "retry" {
			c.write("second.ok", "")
		}
	}
}

func TestADryRunWritesNoDeadLetters(t *testing.T) {
	needSQL(t)
	w := newWorld(t, nil)
	got := w.run("a\n1\nx\n", w.words("run --dry-run --follow --format csv --types 'a INT' 'FROM input' - --allow-bad --dead-letters dead")...)
	w.want(got, 0, "a\n1\n")
	if _, err := os.Stat(filepath.Join(w.dir, "dead")); err == nil {
		t.Error(w.contentOf("dead"))
	}
}
