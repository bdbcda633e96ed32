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

// night describes one run of an incremental job: what happens to the files beforehand, and what the run must do.
type night struct {
	change     string // a shell script that changes the files before the run
	flags      string // additional flags for this run only
	wantStatus int
	wantCalls  string // the files that f.sh must be called for, in order and separated by spaces
}

const noCalls = ""

// nightly returns a function that runs f.sh incrementally over the folder "in", and checks the exit status and the
// program's calls. The common flags apply to every run.
func (w *world) nightly(verb string, commonFlags ...string) func(night) outcome {
	return func(n night) outcome {
		w.Helper()
		w.change(": >calls; " + n.change)
		args := w.words(fmt.Sprint(verb, " --incremental -j 1 in -o out/ ", strings.Join(commonFlags, " "), " ", n.flags))
		got := w.run("", append(args, "--command", w.script("f.sh")+" {}")...)
		if calls := strings.Join(strings.Fields(w.contentOf("calls")), " "); got.status != n.wantStatus || calls != n.wantCalls {
			w.Fatalf("after the change %q, a run with the flags %q called f.sh for %q and exited with %d, want calls for %q and status %d\n%+v",
				n.change, n.flags, calls, got.status, n.wantCalls, n.wantStatus, got)
		}
		return got
	}
}

// If the program fails for a file, the file still counts as new, so every later run tries it again until it succeeds.
func TestAFailedFileStaysNew(t *testing.T) {
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			w := newWorld(t, itemFiles)
			if verb != "run" {
				c := w.cluster()
				c.worker("w")
				w.env = c.client().Env
			}
			run := w.nightly(verb)

			// The program fails for the file a, so the second run repeats only that file.
			run(night{change: "echo 1 >in/a; echo 2 >in/b; echo a >broken", wantStatus: statusFailed, wantCalls: "a b"})
			run(night{wantStatus: statusFailed, wantCalls: "a"})

			// New files run before those that have failed. Repeated failures count towards --max-bad, so a run
			// succeeds only when that limit covers both a and d.
			run(night{change: "echo 3 >in/c", flags: "--max-bad 0", wantStatus: statusFailed, wantCalls: "c a"})
			run(night{change: "echo 4 >in/d; echo d >>broken", flags: "--max-bad 1", wantStatus: statusFailed, wantCalls: "d a"})
			run(night{change: "echo 5 >in/e", flags: "--max-bad 2", wantStatus: statusDone, wantCalls: "e a d"})

			// Once d is deleted and a succeeds, nothing is left to do.
			run(night{change: "rm in/d; : >broken", wantStatus: statusDone, wantCalls: "a"})
			run(night{wantStatus: statusDone, wantCalls: noCalls})
			const noStdout = ""
			w.want(w.line("retry"), statusDone, noStdout, "nothing to retry")
			const finalOutput = "1 2 3 5" // the contents of a, b, c and e
			w.wantInvocationsOf(finalOutput)

			// If the program fails for a changed file, the bookmark keeps the file's old content. A run without
			// --if-changed therefore still rejects the change, and restoring the old content leaves nothing to do.
			run(night{change: "echo 66 >in/b; echo b >broken", flags: "--if-changed add", wantStatus: statusFailed, wantCalls: "b"})
			run(night{change: ": >broken", wantStatus: statusFailed, wantCalls: noCalls})
			run(night{change: "echo 2 >in/b", wantStatus: statusDone, wantCalls: noCalls})
			w.wantInvocationsOf(finalOutput)
		})
	}
}

func TestARetryDoublesNoFile(t *testing.T) {
	w := newWorld(t, itemFiles)
	run := w.nightly("run")
	retry := w.continuing(run(night{change: "echo 1 >in/a; echo 2 >in/b; echo 3 >in/c; printf 'a\\nc\\n' >broken", wantStatus: statusFailed, wantCalls: "a b c"}))
	w.write("broken", "c\n")
	w.want(w.run("", retry...), 1, "")
	run(night{change: ": >broken", wantStatus: statusDone, wantCalls: "c"})
	if got := w.run("", retry...); got.status == 0 {
		t.Errorf("the stale retry was accepted: %+v", got)
	}
	w.wantInvocationsOf("1 2 3")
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
	w.wantInvocationsOf("a b c d")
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
	retry := w.continuing(w.nightly("run")(night{change: "echo 1 >in/a; echo a >broken", wantStatus: statusFailed, wantCalls: "a"}))
	w.write("broken", "")
	w.want(w.run("", retry...), 0, "")
	w.provoke(w.words("run --incremental --command 'sort {}' in -o out/"), note.QueryChanged)
}

func TestNamedOutputsFollowMake(t *testing.T) {
	for _, flags := range []string{"", "--skip-existing"} {
		t.Run(flags, func(t *testing.T) {
			w := newWorld(t, itemFiles)
			run := w.nightly("run", "--output-name {name} "+flags)
			run(night{change: "echo 1 >in/a; echo 2 >in/b; echo 3 >in/c; mkdir out; echo mine >out/a; echo stale >out/b; old out/b", wantStatus: statusFailed, wantCalls: "c"})
			run(night{flags: "-q", wantStatus: statusFailed, wantCalls: noCalls})
			run(night{change: "rm out/b", wantStatus: statusDone, wantCalls: "b"})
			run(night{change: "mv out/c moved", wantStatus: statusDone, wantCalls: "c"})
			run(night{change: "echo 22 >in/b; echo b >broken", wantStatus: statusFailed, wantCalls: "b"})
			w.wantContent("out/b", "2\n")
			run(night{change: ": >broken", wantStatus: statusDone, wantCalls: "b"})
			run(night{change: "echo 4 >in/d; echo stale >out/d; old out/d", flags: "--if-changed skip", wantStatus: statusDone, wantCalls: noCalls})
			run(night{wantStatus: statusDone, wantCalls: noCalls})
			// The job fails at its second file, but the first is in place already.
			run(night{change: "echo 5 >in/e; echo 6 >in/f; echo f >broken", flags: "--max-bad 0", wantStatus: statusFailed, wantCalls: "e f"})
			w.wantContent("out/e", "5\n")
			run(night{change: ": >broken", wantStatus: statusDone, wantCalls: "f"})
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
	run := w.nightly("run", "--output-name {name} --max-bad 0")
	run(night{change: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: statusFailed, wantCalls: "a b"})
	run(night{change: "echo 11 >in/a; old in/a; : >broken", wantStatus: statusDone, wantCalls: "b a"})
	w.want(w.line("run --command cat out"), 0, "11\n2\n")
}

func TestAFailedReplacementKeepsTheOldRows(t *testing.T) {
	w := newWorld(t, itemFiles)
	run := w.nightly("run")
	run(night{change: "echo 1 >in/a; echo 2 >in/b; echo 3 >in/c; echo c >broken", wantStatus: statusFailed, wantCalls: "a b c"})
	run(night{change: "rm in/c; echo 11 >in/a; echo b >broken", flags: "--if-changed replace", wantStatus: statusFailed, wantCalls: "a b"})
	w.wantInvocationsOf("1 2")
	run(night{change: ": >broken", flags: "--if-changed replace", wantStatus: statusDone, wantCalls: "b"})
	w.wantInvocationsOf("11 2")
}

func TestARunWarnsOfWhatIsGone(t *testing.T) {
	w := newWorld(t, itemFiles)
	run := w.nightly("run", "-q")
	run(night{change: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: statusFailed, wantCalls: "a b"})
	w.want(run(night{change: "rm in/b; echo 3 >in/c", wantStatus: statusDone, wantCalls: "c"}), 0, "", "1 file that failed earlier")
	w.want(run(night{change: "rm out/part*", wantStatus: statusDone, wantCalls: noCalls}), 0, "", "lacks a file part-")
	w.provoke(append(w.words("run --incremental in -o out/ --command"), w.script("f.sh")+" {}"), note.PartsGone)
	w.want(run(night{change: "echo 4 >in/d", wantStatus: statusDone, wantCalls: "d"}), 0, "", "lacks a file part-")
	w.want(run(night{wantStatus: statusDone, wantCalls: noCalls}), 0, "", "lacks a file part-")
	run(night{flags: "--if-changed keep", wantStatus: statusDone, wantCalls: noCalls})
	if got := run(night{change: "echo 5 >in/e", wantStatus: statusDone, wantCalls: "e"}); got.stderr != "" {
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
				w.wantInvocationsOf(want)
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

// Only a retry can repeat an invocation of a later step, so no run of the job succeeds until then.
func TestFailedInvocationsOfALaterStepKeepTheStatus(t *testing.T) {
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
	w.wantInvocationsOf("a b")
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
			run := w.nightly(verb, "--max-bad 0")
			run(night{change: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: statusFailed, wantCalls: "a b"})
			run(night{change: "echo 22 >in/b; : >broken", wantStatus: statusDone, wantCalls: "b"})
			w.wantInvocationsOf("1 22")

			run(night{change: "echo 3 >in/c; echo 4 >in/d; echo 5 >in/e; echo e >broken", wantStatus: statusFailed, wantCalls: "c d e"})
			run(night{change: "rm in/c in/e", wantStatus: statusDone, wantCalls: noCalls})
			w.wantInvocationsOf("1 22 3 4")

			// The result of a file's old content is never committed.
			run(night{change: "echo 6 >in/f; echo 7 >in/g; echo g >broken", wantStatus: statusFailed, wantCalls: "f g"})
			run(night{change: "echo 66 >in/f; rm in/g", wantStatus: statusDone, wantCalls: "f"})
			w.wantInvocationsOf("1 22 3 4 66")

			// A job that replaces earlier rows must not commit without one of their files.
			run(night{change: "echo 8 >in/h; echo 9 >in/i", wantStatus: statusDone, wantCalls: "h i"})
			run(night{change: "echo 88 >in/h; echo i >broken", flags: "--if-changed replace", wantStatus: statusFailed, wantCalls: "h i"})
			run(night{change: "rm in/i", flags: "--if-changed replace", wantStatus: statusFailed, wantCalls: noCalls})
			w.wantInvocationsOf("1 22 3 4 66 8 9")
		})
	}
}

func TestARetryLeavesAChangedFileToTheNextRun(t *testing.T) {
	w := newWorld(t, itemFiles)
	run := w.nightly("run", "--max-bad 0")
	retry := w.continuing(run(night{change: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: statusFailed, wantCalls: "a b"}))
	w.change("echo 22 >in/b; : >broken")
	w.provoke(retry, note.ItemsChanged)
	w.wantInvocationsOf("1")
	run(night{wantStatus: statusDone, wantCalls: "b"})
	w.wantInvocationsOf("1 22")
}
