//go:build unix

package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

// itemFiles has a program that logs its call, and prints its file unless the file "broken" lists it.
var itemFiles = map[string]string{
	"f.sh":   `echo "${1##*/}" >>"${0%/*}/calls"; ! grep -qxF -e "${1##*/}" "${0%/*}/broken" && cat "$1"`,
	"broken": "", "calls": "",
}

// nightly returns a function that changes the files, runs f.sh over the folder "in", and checks the status and the
// program's calls in their order.
func (w *world) nightly(verb, flags string) func(change, more string, status int, calls string) outcome {
	return func(change, more string, status int, calls string) outcome {
		w.Helper()
		w.change(": >calls; " + change)
		args := w.words(fmt.Sprint(verb, " --incremental -j 1 in -o out/ ", flags, " ", more))
		got := w.run("", append(args, "--command", w.script("f.sh")+" {}")...)
		if called := strings.Join(strings.Fields(w.contentOf("calls")), " "); got.status != status || called != calls {
			w.Fatalf("after %q: got the calls %q and %+v, want %q and status %d", change, called, got, calls, status)
		}
		return got
	}
}

func TestAFailedFileStaysNew(t *testing.T) {
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			w := newWorld(t, itemFiles)
			if verb != "run" {
				c := w.cluster()
				c.worker("w")
				w.env = c.client().Env
			}
			night := w.nightly(verb, "")
			night("echo 1 >in/a; echo 2 >in/b; echo a >broken", "", 1, "a b")
			night("", "", 1, "a")
			night("echo 3 >in/c", "--max-bad 0", 1, "c a")
			night("echo 4 >in/d; echo d >>broken", "--max-bad 1", 1, "d a")
			night("echo 5 >in/e", "--max-bad 2", 0, "e a d")
			night("rm in/d; : >broken", "", 0, "a")
			night("", "", 0, "")
			w.want(w.line("retry"), 0, "", "nothing to retry")
			w.wantRunsOf("1 2 3 5")

			// A changed file whose run fails is known by its old content.
			night("echo 66 >in/b; echo b >broken", "--if-changed add", 1, "b")
			night(": >broken", "", 1, "")
			night("echo 2 >in/b", "", 0, "")
			w.wantRunsOf("1 2 3 5")
		})
	}
}

func TestARetryDoublesNoFile(t *testing.T) {
	w := newWorld(t, itemFiles)
	night := w.nightly("run", "")
	retry := w.continuing(night("echo 1 >in/a; echo 2 >in/b; echo 3 >in/c; printf 'a\\nc\\n' >broken", "", 1, "a b c"))
	w.write("broken", "c\n")
	w.want(w.run("", retry...), 1, "")
	night(": >broken", "", 0, "c")
	if got := w.run("", retry...); got.status == 0 {
		t.Errorf("the stale retry was accepted: %+v", got)
	}
	w.wantRunsOf("1 2 3")
}

func TestOldFailuresDontStopNewValues(t *testing.T) {
	w := newWorld(t, valueFiles)
	var old []string
	for i := range 2 * 20 { // twice as many as stop a job early
		old = append(old, fmt.Sprint("x", i))
	}
	w.write("broken", strings.Join(old, "\n"))
	command := "run --incremental --command 'sh ./v.sh' -o out/ %s ::: a " + strings.Join(old, " ") + " %s"
	for _, night := range [][2]string{{"", ""}, {"", "b"}, {"", ""}, {"--max-bad 1", "c"}, {"--max-bad 1%", "d"}} {
		w.want(w.line(fmt.Sprintf(command, night[0], night[1])), 1, "", "partly done")
	}
	w.wantRunsOf("a b c d")
}

func TestATypoInTheFirstRunNeedsNoFlag(t *testing.T) {
	for _, input := range []string{"in -o out --output-name {name}", "in -o out/", "-o out/ ::: in/a"} {
		t.Run(input, func(t *testing.T) {
			w := newWorld(t, map[string]string{"in/a": "1\n"})
			w.want(w.line("run --incremental --command 'sort --typo {}' "+input), 1, "")
			w.want(w.line("run --incremental --command 'sort {}' "+input), 0, "")
			w.want(w.line("run --command cat out"), 0, "1\n")
			w.provoke(w.words("run --incremental --command 'sort -r {}' "+input), note.QueryChanged)
		})
	}
}

func TestATypoInARunWithoutCallsNeedsNoFlag(t *testing.T) {
	w := newWorld(t, map[string]string{"in/a": "1\n"})
	const run = "run --incremental in -o out --output-name {name} --command "
	w.change("mkdir out; echo stale >out/a; old out/a")
	w.provoke(w.words(run+"'sort --typo {}'"), note.OlderOutputs)
	w.change("rm out/a")
	w.want(w.line(run+"'sort {}'"), 0, "")
	w.wantContent("out/a", "1\n")
}

func TestACommandThatSucceedsInARetryBindsLaterRuns(t *testing.T) {
	w := newWorld(t, itemFiles)
	retry := w.continuing(w.nightly("run", "")("echo 1 >in/a; echo a >broken", "", 1, "a"))
	w.write("broken", "")
	w.want(w.run("", retry...), 0, "")
	w.provoke(w.words("run --incremental --command 'sort {}' in -o out/"), note.QueryChanged)
}

func TestNamedOutputsFollowMake(t *testing.T) {
	for _, flags := range []string{"", "--skip-existing"} {
		t.Run(flags, func(t *testing.T) {
			w := newWorld(t, itemFiles)
			night := w.nightly("run", "--output-name {name} "+flags)
			night("echo 1 >in/a; echo 2 >in/b; echo 3 >in/c; mkdir out; echo mine >out/a; echo stale >out/b; old out/b", "", 1, "c")
			night("", "-q", 1, "")
			night("rm out/b", "", 0, "b")
			night("mv out/c moved", "", 0, "c")
			night("echo 22 >in/b; echo b >broken", "", 1, "b")
			w.wantContent("out/b", "2\n")
			night(": >broken", "", 0, "b")
			night("echo 4 >in/d; echo stale >out/d; old out/d", "--if-changed skip", 0, "")
			night("", "", 0, "")
			// The job fails at its second file, but the first is in place already.
			night("echo 5 >in/e; echo 6 >in/f; echo f >broken", "--max-bad 0", 1, "e f")
			w.wantContent("out/e", "5\n")
			night(": >broken", "", 0, "f")
			w.want(w.line("run --command cat out"), 0, "mine\n22\n3\nstale\n5\n6\n")
		})
	}
}

func TestNamedOutputsOfValuesFollowMake(t *testing.T) {
	w := newWorld(t, map[string]string{"list": "a\nb\nc\n", "out/b": "stale\n", "out/old.txt": "old\n"})
	args := w.words("run --incremental --each-line --command echo list -o out --output-name {}")
	w.change("old out/b; echo mine >out/a")
	w.provoke(args, note.AdoptedOutputs)
	older := w.provoke(args, note.OlderOutputs)
	w.change("rm out/c")
	w.follow(args, older, 0, followed{})
	w.want(w.run("", args...), 0, "", "nothing new")
	w.want(w.line("run --command cat out"), 0, "mine\nstale\nc\nold\n")
}

func TestAValueTakesNoOutputOfAnotherValue(t *testing.T) {
	w := newWorld(t, nil)
	const command = "run --incremental --command echo -o out --output-name {1} ::: a ::: "
	w.want(w.line(strings.Replace(command, "run", "run --overwrite", 1)+"10"), 0, "")
	for _, price := range []string{"20", "10"} {
		w.want(w.line(command+price), 1, "", "is older than this input")
		w.change("rm out/a")
		w.want(w.line(command+price), 0, "")
		w.wantContent("out/a", "a "+price+"\n")
	}
}

func TestAContinuedJobLeavesNoStaleOutput(t *testing.T) {
	w := newWorld(t, itemFiles)
	night := w.nightly("run", "--output-name {name} --max-bad 0")
	night("echo 1 >in/a; echo 2 >in/b; echo b >broken", "", 1, "a b")
	night("echo 11 >in/a; old in/a; : >broken", "", 0, "b a")
	w.want(w.line("run --command cat out"), 0, "11\n2\n")
}

func TestAFailedReplacementKeepsTheOldRows(t *testing.T) {
	w := newWorld(t, itemFiles)
	night := w.nightly("run", "")
	night("echo 1 >in/a; echo 2 >in/b; echo 3 >in/c; echo c >broken", "", 1, "a b c")
	night("rm in/c; echo 11 >in/a; echo b >broken", "--if-changed replace", 1, "a b")
	w.wantRunsOf("1 2")
	night(": >broken", "--if-changed replace", 0, "b")
	w.wantRunsOf("11 2")
}

func TestARunWarnsOfWhatIsGone(t *testing.T) {
	w := newWorld(t, itemFiles)
	night := w.nightly("run", "-q")
	night("echo 1 >in/a; echo 2 >in/b; echo b >broken", "", 1, "a b")
	w.want(night("rm in/b; echo 3 >in/c", "", 0, "c"), 0, "", "1 file that had failed")
	w.want(night("rm out/part*", "", 0, ""), 0, "", "lacks a file part-")
	w.provoke(append(w.words("run --incremental in -o out/ --command"), w.script("f.sh")+" {}"), note.PartsGone)
	w.want(night("echo 4 >in/d", "", 0, "d"), 0, "", "lacks a file part-")
	w.want(night("", "", 0, ""), 0, "", "lacks a file part-")
	night("", "--if-changed keep", 0, "")
	if got := night("echo 5 >in/e", "", 0, "e"); got.stderr != "" {
		t.Errorf("the user has accepted the loss, but: %+v", got)
	}
	values := w.words("run --incremental --key k --command 'test {} = 1' --each-line list")
	w.write("list", "1\n2\n")
	w.want(w.run("", values...), 1, "")
	w.write("list", "1\n")
	w.provoke(values, note.FailedGone)
}

func TestAnAcceptedLossHidesNoLaterOne(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"in/1.csv": "k,v\na,1\nb,2\nc,3\n"})
	const run = "run --incremental 'FROM input' in -o out/ --partition-by k"
	w.want(w.line(run), 0, "")
	w.change("rm -r out/k=a")
	w.want(w.line(run+" --if-changed keep"), 0, "", "(1 of 3)")
	w.change("rm -r out/k=b")
	w.want(w.line(run), 0, "", "(2 of 3)")
}

func TestAnAcceptedLossEndsWhenTheFileReturns(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"in/1.csv": "k,v\na,1\nb,2\n", "2.csv": "k,v\nc,3\n"})
	const run = "run --incremental 'FROM input' in -o out/ --partition-by k"
	w.want(w.line(run), 0, "")
	w.change("mv out/k=a .")
	w.want(w.line(run+" --if-changed keep"), 0, "", "(1 of 2)")
	w.change("mv k=a out && mv 2.csv in")
	w.want(w.line(run), 0, "")
	w.change("rm -r out/k=a")
	w.want(w.line(run), 0, "", "(1 of 2)")
}

func TestARunWarnsOfAChangedTable(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"in/1.csv": "k\n1\n", "t.csv": "k,v\n1,a\n"})
	args := w.words("run --incremental 'FROM input LEFT JOIN t USING (k)' --table t=t.csv in -o out/")
	w.want(w.run("", args...), 0, "")
	w.change(`echo 2,b >>t.csv; printf 'k\n2\n' >in/2.csv`)
	w.provoke(args, note.TableChanged)
}

func TestAnUploadWaitsForALastLine(t *testing.T) {
	needSQL(t)
	c := newWorld(t, map[string]string{"in/a.csv": "k\n1\n2"}).cluster()
	c.worker("w")
	c.env = c.client().Env
	c.change("touch in/a.csv")
	c.want(c.line("submit --wait --upload --incremental --key k --format csv --csv-header 'SELECT k FROM input' in"), 0, "k\n1\n2\n")
}

func TestEveryRunWarnsOfWaitingRecords(t *testing.T) {
	for _, verb := range []string{"run", "submit --wait"} {
		for remedy, want := range []string{"a a b", "a a"} {
			t.Run(verb+" "+want, func(t *testing.T) {
				w := newWorld(t, map[string]string{"in/1": "a\nb\n", "s.sh": "! grep b >/dev/null && echo a"})
				if verb != "run" {
					c := w.cluster()
					c.worker("w")
					w.env = c.client().Env
				}
				args := append(w.words(verb+" -q --incremental --retries 0 --max-bad 1 --batch 1 in -o out/"), "--command", w.script("s.sh"))
				w.want(w.run("", args...), 0, "")
				w.write("in/2", "c\n")
				w.want(w.run("", args...), 0, "", "the output lacks")
				waiting := w.provoke(args, note.RecordsWait)
				w.write("s.sh", "cat")
				w.output(w.run("", waiting.Remedies[remedy].Command[1:]...))
				if got := w.run("", args...); got.status != 0 || got.stderr != "" {
					t.Errorf("after %s: %+v", waiting.Remedies[remedy].Text, got)
				}
				w.wantRunsOf(want)
			})
		}
	}
}

func TestEveryRunWarnsOfUnreadableRecords(t *testing.T) {
	needSQL(t)
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			w := newWorld(t, map[string]string{"in/1.csv": "k,v\n1,2\nx,3\n"})
			if verb != "run" {
				c := w.cluster()
				c.worker("w")
				w.env = c.client().Env
			}
			args := w.words(verb + " -q --incremental 'FROM input' --types 'k INT' --max-bad 1 in -o out/")
			w.want(w.run("", args...), 0, "")
			w.write("in/2.csv", "k,v\n4,5\ny,6\n")
			w.want(w.run("", args...), 0, "", "the output lacks")
			waiting := w.provoke(args, note.RecordsUnreadable)
			w.want(w.run("", waiting.Remedies[0].Command[1:]...), 0, "k,v\ny,6\n")
			w.output(w.run("", waiting.Remedies[1].Command[1:]...))
			w.provoke(args, note.RecordsUnreadable)
			w.write("in/1.csv", "k,v\n1,2\n7,3\n")
			w.want(w.run("", append(args, "--if-changed=replace")...), 0, "")
			if got := w.run("", args...); got.status != 0 || got.stderr != "" {
				t.Errorf("nothing is left out, but: %+v", got)
			}
		})
	}
}

// Only a retry can repeat a run of a later step, so no run of the job succeeds until then.
func TestFailedRunsOfALaterStepKeepTheStatus(t *testing.T) {
	needSQL(t)
	w := newWorld(t, valueFiles)
	w.change(`printf 'v\na\nb\n' >in/1.csv`)
	w.write("broken", "b")
	args := w.words("run --incremental in -o out/ --sql 'SELECT v FROM input' --command 'sh ./v.sh {v}' --each-line")
	retry := w.continuing(w.run("", args...))
	w.write("broken", "")
	w.want(w.run("", args...), 1, "", "the output lacks")
	w.output(w.run("", retry...))
	w.want(w.run("", args...), 0, "", "nothing new")
	w.wantRunsOf("a b")
}

// A job that has stopped keeps its finished calls, whatever happens to the files that it has not finished.
func TestAStoppedJobOutlivesAChangedFile(t *testing.T) {
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			w := newWorld(t, itemFiles)
			if verb != "run" {
				c := w.cluster()
				c.worker("w")
				w.env = c.client().Env
			}
			night := w.nightly(verb, "--max-bad 0")
			night("echo 1 >in/a; echo 2 >in/b; echo b >broken", "", 1, "a b")
			night("echo 22 >in/b; : >broken", "", 0, "b")
			w.wantRunsOf("1 22")

			night("echo 3 >in/c; echo 4 >in/d; echo 5 >in/e; echo e >broken", "", 1, "c d e")
			night("rm in/c in/e", "", 0, "")
			w.wantRunsOf("1 22 3 4")

			// The result of a file's old content is never committed.
			night("echo 6 >in/f; echo 7 >in/g; echo g >broken", "", 1, "f g")
			night("echo 66 >in/f; rm in/g", "", 0, "f")
			w.wantRunsOf("1 22 3 4 66")

			// A job that replaces earlier rows must not commit without one of their files.
			night("echo 8 >in/h; echo 9 >in/i", "", 0, "h i")
			night("echo 88 >in/h; echo i >broken", "--if-changed replace", 1, "h i")
			night("rm in/i", "--if-changed replace", 1, "")
			w.wantRunsOf("1 22 3 4 66 8 9")
		})
	}
}

func TestARetryLeavesAChangedFileToTheNextRun(t *testing.T) {
	w := newWorld(t, itemFiles)
	night := w.nightly("run", "--max-bad 0")
	retry := w.continuing(night("echo 1 >in/a; echo 2 >in/b; echo b >broken", "", 1, "a b"))
	w.change("echo 22 >in/b; : >broken")
	w.provoke(retry, note.ItemsChanged)
	w.wantRunsOf("1")
	night("", "", 0, "b")
	w.wantRunsOf("1 22")
}
