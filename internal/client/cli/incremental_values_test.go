//go:build unix

package cli

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// echoProgramFiles has a program that prints its argument, unless the file "broken" lists that argument.
var echoProgramFiles = map[string]string{"v.sh": `! grep -qxF -e "$1" "${0%/*}/broken" && echo "$1"`, "broken": ""}

// wantSortedOutputLines checks that the output folder "out" has the given lines, in any order.
func (w *workspace) wantSortedOutputLines(want string) {
	w.Helper()
	var got []string
	parts, _ := filepath.Glob(filepath.Join(w.dir, "out/part*"))
	for _, part := range parts {
		text, _ := os.ReadFile(part)
		got = append(got, strings.Fields(string(text))...)
	}
	if slices.Sort(got); strings.Join(got, " ") != want {
		w.Fatalf("the output has %q, want %q", got, want)
	}
}

func TestIncrementalValues_RunOnlyNewOnes(t *testing.T) {
	longtest.SkipCostly(t)
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			w := newWorkspace(t, echoProgramFiles)
			if verb != "run" {
				c := w.startCluster()
				c.startWorker("w")
				w.extraEnv = c.clientCommand().Env
			}
			for _, step := range []struct{ file, text, broken, want string }{
				{"a.txt", "", "", ""},
				{"a.txt", "c", "", ""},
				{"a.txt", "c\na\nb", "", "a c"},
				{"a.txt", "c\na\nb\nd\na\n", "b", "a a c d"},
				{"b.txt", "a\r\na\r\nb\r\nd\r\ne\r\n", "b", "a a c d e"},
				{"b.txt", "c\n", "", "a a c d e"},
				{"b.txt", "b\nc\nc\n", "", "a a b c c d e"},
			} {
				w.writeFile(step.file, step.text)
				w.writeFile("broken", step.broken)
				args := append(w.splitArgs(verb+" --incremental --each-line -o out/"), "--command", w.scriptCommand("v.sh"), step.file)
				stopWriting := longtest.KeepTouchingFiles(filepath.Join(w.dir, step.file))
				w.want(w.run("", args...), len(step.broken), "")
				stopWriting()
				w.wantSortedOutputLines(step.want)
			}
		})
	}
}

func TestIncrementalValues_SettledLastLineNeedsNoNewline(t *testing.T) {
	w := newWorkspace(t, map[string]string{"list": "a\nb"})
	args := w.splitArgs("run --incremental --key k --each-line --command echo")
	w.want(w.runWhileTouchingFile("list", strings.Join(args, " ")+" list --quiet"), 0, "a\n", "left for the next run")
	w.changeFiles("old list")
	w.want(w.run("", append(args, "list")...), 0, "b\n")
	w.want(w.run("b\nc", append(args, "-")...), 0, "c\n")
}

func TestIncrementalValues_RetryDuplicatesNone(t *testing.T) {
	w := newWorkspace(t, echoProgramFiles)
	const command = "run --incremental --command 'sh ./v.sh' -o out/ ::: a b c d"
	w.writeFile("broken", "b\nd\n")
	retry := w.suggestedRetryArgs(w.runLine(command))
	w.writeFile("broken", "d\n")
	w.want(w.run("", retry...), 1, "")
	w.wantSortedOutputLines("a b c")
	w.writeFile("broken", "")
	w.want(w.runLine(command), 0, "")
	if got := w.run("", retry...); got.exitStatus == 0 {
		t.Errorf("the stale retry was accepted: %+v", got)
	}
	w.wantSortedOutputLines("a b c d")
}

func TestIncrementalValues_FailedValueRunsAgainWithStdout(t *testing.T) {
	w := newWorkspace(t, echoProgramFiles)
	const command = "run --incremental --key k --command 'sh ./v.sh' "
	w.writeFile("broken", "b")
	w.want(w.runLine(command+"::: a b"), 1, "a\n")
	w.writeFile("broken", "")
	w.want(w.runLine(command+"--dry-run ::: a b c"), 0, "sh ./v.sh c\nsh ./v.sh b\n")
	w.want(w.runLine(command+"::: a b c"), 0, "c\nb\n")
}

func TestIncrementalValues_ContinuedJobSkipsRemovedValue(t *testing.T) {
	w := newWorkspace(t, echoProgramFiles)
	w.writeFile("broken", "b")
	for i, text := range []string{"a\nb\n", "a\nc\n"} {
		w.writeFile("a.txt", text)
		w.want(w.runLine("run --incremental --each-line --max-bad 0 -j 1 --command 'sh ./v.sh' a.txt -o out/"), 1-i, "")
	}
	w.wantSortedOutputLines("a c")
}

func TestIncrementalValues_AreIdentifiedByUsedColumns(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"a.csv": "url,n\na,1\n", "b.csv": "n,more,url\n7,x,a\n8,y,b\n",
		"c.jsonl": `{"url":"b"}` + "\n" + `{"url":"c"}` + "\n", "d.json": `[{"url":"d"},` + "\n" + `{"url":"a"}]`,
	})
	w.want(w.runLine(`run "SELECT unnest(['a', 'c', 'e']) AS url" -o e.parquet`), 0, "")
	for _, file := range []string{"a.csv", "b.csv", "c.jsonl", "d.json", "e.parquet"} {
		w.want(w.runLine("run --incremental --each-line --command 'echo {url}{#}' -o out/ "+file), 0, "")
	}
	w.wantSortedOutputLines("a1 b2 c2 d1 e3")

	const changed = "run --incremental --if-changed keep --output=out/ b.csv "
	w.runAndWantNotes(w.splitArgs(changed+"--command cat"), note.ValuesDiffer)
	args := w.splitArgs(changed + "--each-line --command 'echo {n}'")
	refusal := w.runAndWantNotes(args, note.ValuesDiffer)
	w.writeFile("out/old.txt", "old\n")
	w.rerunWithRemedy(args, refusal, 0, remedyCase{flagValue: "other/"})
	w.rerunWithRemedy(args, refusal, 1, remedyCase{})
	w.wantSortedOutputLines("7 8")
}

func TestIncrementalValues_UpdateTotals(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, echoProgramFiles)
	w.writeFile("j.yaml", "source: {files: [u.txt]}\nstages: [{command: 'sh ./v.sh {}', command_options: {each_line: true, output_format: lines}}, {sql: 'SELECT count(*) n FROM input'}]")
	for _, step := range []struct{ text, broken, flags, want string }{
		{"a\nb\n", "", "", "2 n"}, {"a\nb\nc\nd\n", "c", "", "2 n"}, {"a\nb\nc\nd\n", "c", "--max-bad 1", "3 n"}, {"a\nb\nc\nd\n", "", "", "4 n"},
	} {
		w.writeFile("u.txt", step.text)
		w.writeFile("broken", step.broken)
		status := len(step.broken)
		if step.flags != "" {
			status = 0
		}
		w.want(w.runLine("run --incremental j.yaml -o out/ "+step.flags), status, "")
		w.wantSortedOutputLines(step.want)
	}
}
