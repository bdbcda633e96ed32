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

// valueFiles has a program that prints its argument, unless the file "broken" lists that argument.
var valueFiles = map[string]string{"v.sh": `! grep -qxF -e "$1" "${0%/*}/broken" && echo "$1"`, "broken": ""}

// wantInvocationsOf checks that the output folder "out" has the given lines, in any order.
func (w *world) wantInvocationsOf(want string) {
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

func TestOnlyNewValuesRun(t *testing.T) {
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			w := newWorld(t, valueFiles)
			if verb != "run" {
				c := w.cluster()
				c.worker("w")
				w.env = c.client().Env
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
				w.write(step.file, step.text)
				w.write("broken", step.broken)
				args := append(w.words(verb+" --incremental --each-line -o out/"), "--command", w.script("v.sh"), step.file)
				stopWriting := longtest.KeepTouching(filepath.Join(w.dir, step.file))
				w.want(w.run("", args...), len(step.broken), "")
				stopWriting()
				w.wantInvocationsOf(step.want)
			}
		})
	}
}

func TestAFinishedLastLineNeedsNoNewline(t *testing.T) {
	w := newWorld(t, map[string]string{"list": "a\nb"})
	args := w.words("run --incremental --key k --each-line --command echo")
	w.want(w.whileWriting("list", strings.Join(args, " ")+" list --quiet"), 0, "a\n", "left for the next run")
	w.change("old list")
	w.want(w.run("", append(args, "list")...), 0, "b\n")
	w.want(w.run("b\nc", append(args, "-")...), 0, "c\n")
}

func TestARetryDoublesNoValue(t *testing.T) {
	w := newWorld(t, valueFiles)
	const command = "run --incremental --command 'sh ./v.sh' -o out/ ::: a b c d"
	w.write("broken", "b\nd\n")
	retry := w.continuing(w.line(command))
	w.write("broken", "d\n")
	w.want(w.run("", retry...), 1, "")
	w.wantInvocationsOf("a b c")
	w.write("broken", "")
	w.want(w.line(command), 0, "")
	if got := w.run("", retry...); got.status == 0 {
		t.Errorf("the stale retry was accepted: %+v", got)
	}
	w.wantInvocationsOf("a b c d")
}

func TestAFailedValueOfAPrintedResultRunsAgain(t *testing.T) {
	w := newWorld(t, valueFiles)
	const command = "run --incremental --key k --command 'sh ./v.sh' "
	w.write("broken", "b")
	w.want(w.line(command+"::: a b"), 1, "a\n")
	w.write("broken", "")
	w.want(w.line(command+"--dry-run ::: a b c"), 0, "sh ./v.sh c\nsh ./v.sh b\n")
	w.want(w.line(command+"::: a b c"), 0, "c\nb\n")
}

func TestAContinuedJobRunsNoRemovedValue(t *testing.T) {
	w := newWorld(t, valueFiles)
	w.write("broken", "b")
	for i, text := range []string{"a\nb\n", "a\nc\n"} {
		w.write("a.txt", text)
		w.want(w.line("run --incremental --each-line --max-bad 0 -j 1 --command 'sh ./v.sh' a.txt -o out/"), 1-i, "")
	}
	w.wantInvocationsOf("a c")
}

func TestRecordsAreKnownByTheValuesThatTheProgramGets(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{
		"a.csv": "url,n\na,1\n", "b.csv": "n,more,url\n7,x,a\n8,y,b\n",
		"c.jsonl": `{"url":"b"}` + "\n" + `{"url":"c"}` + "\n", "d.json": `[{"url":"d"},` + "\n" + `{"url":"a"}]`,
	})
	w.want(w.line(`run "SELECT unnest(['a', 'c', 'e']) AS url" -o e.parquet`), 0, "")
	for _, file := range []string{"a.csv", "b.csv", "c.jsonl", "d.json", "e.parquet"} {
		w.want(w.line("run --incremental --each-line --command 'echo {url}{#}' -o out/ "+file), 0, "")
	}
	w.wantInvocationsOf("a1 b2 c2 d1 e3")

	const changed = "run --incremental --if-changed keep --output=out/ b.csv "
	w.provoke(w.words(changed+"--command cat"), note.ValuesDiffer)
	args := w.words(changed + "--each-line --command 'echo {n}'")
	refusal := w.provoke(args, note.ValuesDiffer)
	w.write("out/old.txt", "old\n")
	w.follow(args, refusal, 0, followed{choice: "other/"})
	w.follow(args, refusal, 1, followed{})
	w.wantInvocationsOf("7 8")
}

func TestTotalsFollowValues(t *testing.T) {
	needSQL(t)
	w := newWorld(t, valueFiles)
	w.write("j.yaml", "source: {files: [u.txt]}\nstages: [{command: 'sh ./v.sh {}', command_options: {each_line: true, output_format: lines}}, {sql: 'SELECT count(*) n FROM input'}]")
	for _, step := range []struct{ text, broken, flags, want string }{
		{"a\nb\n", "", "", "2 n"}, {"a\nb\nc\nd\n", "c", "", "2 n"}, {"a\nb\nc\nd\n", "c", "--max-bad 1", "3 n"}, {"a\nb\nc\nd\n", "", "", "4 n"},
	} {
		w.write("u.txt", step.text)
		w.write("broken", step.broken)
		status := len(step.broken)
		if step.flags != "" {
			status = 0
		}
		w.want(w.line("run --incremental j.yaml -o out/ "+step.flags), status, "")
		w.wantInvocationsOf(step.want)
	}
}
