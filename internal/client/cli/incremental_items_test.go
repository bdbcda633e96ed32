//go:build unix

package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// loggingProgramFiles has a program that logs its call, and prints its file unless the file "broken" lists it.
var loggingProgramFiles = map[string]string{
	"f.sh":   `echo "${1##*/}" >>"${0%/*}/calls"; ! grep -qxF -e "${1##*/}" "${0%/*}/broken" && cat "$1"`,
	"broken": "", "calls": "",
}

// incrementalRunCase describes one run of an incremental job: what happens to the files beforehand, and what the run
// must do.
type incrementalRunCase struct {
	setupScript string // a shell script that changes the files before the run
	extraFlags  string // additional flags for this run only
	wantStatus  int
	wantCalls   string // the files that f.sh must be called for, in order and separated by spaces
}

const noCalls = ""

// newIncrementalRunner returns a function that runs f.sh incrementally over the folder "in", and checks the exit status
// and the program's calls. The common flags apply to every run.
func (w *workspace) newIncrementalRunner(verb string, commonFlags ...string) func(incrementalRunCase) commandResult {
	return func(n incrementalRunCase) commandResult {
		w.Helper()
		w.changeFiles(": >calls; " + n.setupScript)
		args := w.splitArgs(fmt.Sprint(verb, " --incremental -j 1 in -o out/ ", strings.Join(commonFlags, " "), " ", n.extraFlags))
		got := w.run("", append(args, "--command", w.scriptCommand("f.sh")+" {}")...)
		if calls := strings.Join(strings.Fields(w.readFile("calls")), " "); got.exitStatus != n.wantStatus || calls != n.wantCalls {
			w.Fatalf("after the change %q, a run with the flags %q called f.sh for %q and exited with %d, want calls for %q and status %d\n%+v",
				n.setupScript, n.extraFlags, calls, got.exitStatus, n.wantCalls, n.wantStatus, got)
		}
		return got
	}
}

// If the program fails for a file, the file still counts as new, so every later run tries it again until it succeeds.
func TestIncrementalItems_FailedFileRunsAgain(t *testing.T) {
	longtest.SkipCostly(t)
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			w := newWorkspace(t, loggingProgramFiles)
			if verb != "run" {
				c := w.startCluster()
				c.startWorker("w")
				w.extraEnv = c.clientCommand().Env
			}
			run := w.newIncrementalRunner(verb)

			// The program fails for the file a, so the second run repeats only that file.
			run(incrementalRunCase{setupScript: "echo 1 >in/a; echo 2 >in/b; echo a >broken", wantStatus: exitFailure, wantCalls: "a b"})
			run(incrementalRunCase{wantStatus: exitFailure, wantCalls: "a"})

			// New files run before those that have failed. Repeated failures count towards --max-bad, so a run
			// succeeds only when that limit covers both a and d.
			run(incrementalRunCase{setupScript: "echo 3 >in/c", extraFlags: "--max-bad 0", wantStatus: exitFailure, wantCalls: "c a"})
			run(incrementalRunCase{setupScript: "echo 4 >in/d; echo d >>broken", extraFlags: "--max-bad 1", wantStatus: exitFailure, wantCalls: "d a"})
			run(incrementalRunCase{setupScript: "echo 5 >in/e", extraFlags: "--max-bad 2", wantStatus: exitSuccess, wantCalls: "e a d"})

			// Once d is deleted and a succeeds, nothing is left to do.
			run(incrementalRunCase{setupScript: "rm in/d; : >broken", wantStatus: exitSuccess, wantCalls: "a"})
			run(incrementalRunCase{wantStatus: exitSuccess, wantCalls: noCalls})
			const noStdout = ""
			w.want(w.runLine("retry"), exitSuccess, noStdout, "nothing to retry")
			const finalOutput = "1 2 3 5" // the contents of a, b, c and e
			w.wantSortedOutputLines(finalOutput)

			// If the program fails for a changed file, the bookmark keeps the file's old content. A run without
			// --if-changed therefore still rejects the change, and restoring the old content leaves nothing to do.
			run(incrementalRunCase{setupScript: "echo 66 >in/b; echo b >broken", extraFlags: "--if-changed add", wantStatus: exitFailure, wantCalls: "b"})
			run(incrementalRunCase{setupScript: ": >broken", wantStatus: exitFailure, wantCalls: noCalls})
			run(incrementalRunCase{setupScript: "echo 2 >in/b", wantStatus: exitSuccess, wantCalls: noCalls})
			w.wantSortedOutputLines(finalOutput)
		})
	}
}

func TestIncrementalItems_RetryDuplicatesNoFile(t *testing.T) {
	w := newWorkspace(t, loggingProgramFiles)
	run := w.newIncrementalRunner("run")
	retry := w.suggestedRetryArgs(run(incrementalRunCase{setupScript: "echo 1 >in/a; echo 2 >in/b; echo 3 >in/c; printf 'a\\nc\\n' >broken", wantStatus: exitFailure, wantCalls: "a b c"}))
	w.writeFile("broken", "c\n")
	w.want(w.run("", retry...), 1, "")
	run(incrementalRunCase{setupScript: ": >broken", wantStatus: exitSuccess, wantCalls: "c"})
	if got := w.run("", retry...); got.exitStatus == 0 {
		t.Errorf("the stale retry was accepted: %+v", got)
	}
	w.wantSortedOutputLines("1 2 3")
}

func TestIncrementalItems_OldFailuresDoNotBlockNewValues(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, echoProgramFiles)
	var old []string
	for i := range 2 * 20 { // twice as many as stop a job early
		old = append(old, fmt.Sprint("x", i))
	}
	w.writeFile("broken", strings.Join(old, "\n"))
	command := "run --incremental --command 'sh ./v.sh' -o out/ %s ::: a " + strings.Join(old, " ") + " %s"
	for _, night := range [][2]string{{"", ""}, {"", "b"}, {"", ""}, {"--max-bad 1", "c"}, {"--max-bad 1%", "d"}} {
		w.want(w.runLine(fmt.Sprintf(command, night[0], night[1])), 1, "", "partly done")
	}
	w.wantSortedOutputLines("a b c d")
}

func TestIncrementalItems_CommandMayChangeAfterFailedFirstRun(t *testing.T) {
	for _, input := range []string{"in -o out --output-name {name}", "in -o out/", "-o out/ ::: in/a"} {
		t.Run(input, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"in/a": "1\n"})
			w.want(w.runLine("run --incremental --command 'sort --typo {}' "+input), 1, "")
			w.want(w.runLine("run --incremental --command 'sort {}' "+input), 0, "")
			w.want(w.runLine("run --command cat out"), 0, "1\n")
			w.runAndWantNotes(w.splitArgs("run --incremental --command 'sort -r {}' "+input), note.QueryChanged)
		})
	}
}

func TestIncrementalItems_CommandMayChangeBeforeAnyInvocation(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/a": "1\n"})
	const run = "run --incremental in -o out --output-name {name} --command "
	w.changeFiles("mkdir out; echo stale >out/a; old out/a")
	w.runAndWantNotes(w.splitArgs(run+"'sort --typo {}'"), note.OlderOutputs)
	w.changeFiles("rm out/a")
	w.want(w.runLine(run+"'sort {}'"), 0, "")
	w.wantFileContent("out/a", "1\n")
}

func TestIncrementalItems_SuccessfulRetryPinsCommand(t *testing.T) {
	w := newWorkspace(t, loggingProgramFiles)
	retry := w.suggestedRetryArgs(w.newIncrementalRunner("run")(incrementalRunCase{setupScript: "echo 1 >in/a; echo a >broken", wantStatus: exitFailure, wantCalls: "a"}))
	w.writeFile("broken", "")
	w.want(w.run("", retry...), 0, "")
	w.runAndWantNotes(w.splitArgs("run --incremental --command 'sort {}' in -o out/"), note.QueryChanged)
}

func TestIncrementalItems_RebuildOnlyOutdatedNamedOutputs(t *testing.T) {
	longtest.SkipCostly(t)
	for _, flags := range []string{"", "--skip-existing"} {
		t.Run(flags, func(t *testing.T) {
			w := newWorkspace(t, loggingProgramFiles)
			run := w.newIncrementalRunner("run", "--output-name {name} "+flags)
			run(incrementalRunCase{setupScript: "echo 1 >in/a; echo 2 >in/b; echo 3 >in/c; mkdir out; echo mine >out/a; echo stale >out/b; old out/b", wantStatus: exitFailure, wantCalls: "c"})
			run(incrementalRunCase{extraFlags: "-q", wantStatus: exitFailure, wantCalls: noCalls})
			run(incrementalRunCase{setupScript: "rm out/b", wantStatus: exitSuccess, wantCalls: "b"})
			run(incrementalRunCase{setupScript: "mv out/c moved", wantStatus: exitSuccess, wantCalls: "c"})
			run(incrementalRunCase{setupScript: "echo 22 >in/b; echo b >broken", wantStatus: exitFailure, wantCalls: "b"})
			w.wantFileContent("out/b", "2\n")
			run(incrementalRunCase{setupScript: ": >broken", wantStatus: exitSuccess, wantCalls: "b"})
			run(incrementalRunCase{setupScript: "echo 4 >in/d; echo stale >out/d; old out/d", extraFlags: "--if-changed skip", wantStatus: exitSuccess, wantCalls: noCalls})
			run(incrementalRunCase{wantStatus: exitSuccess, wantCalls: noCalls})
			// The job fails at its second file, but the first is in place already.
			run(incrementalRunCase{setupScript: "echo 5 >in/e; echo 6 >in/f; echo f >broken", extraFlags: "--max-bad 0", wantStatus: exitFailure, wantCalls: "e f"})
			w.wantFileContent("out/e", "5\n")
			run(incrementalRunCase{setupScript: ": >broken", wantStatus: exitSuccess, wantCalls: "f"})
			w.want(w.runLine("run --command cat out"), 0, "mine\n22\n3\nstale\n5\n6\n")
		})
	}
}

func TestIncrementalItems_AdoptOrRebuildOutputsOfValues(t *testing.T) {
	w := newWorkspace(t, map[string]string{"list": "a\nb\nc\n", "out/b": "stale\n", "out/old.txt": "old\n"})
	args := w.splitArgs("run --incremental --each-line --command echo list -o out --output-name {}")
	w.changeFiles("old out/b; echo mine >out/a")
	w.runAndWantNotes(args, note.AdoptedOutputs)
	older := w.runAndWantNotes(args, note.OlderOutputs)
	w.changeFiles("rm out/c")
	w.rerunWithRemedy(args, older, 0, remedyCase{})
	w.want(w.run("", args...), 0, "", "nothing new")
	w.want(w.runLine("run --command cat out"), 0, "mine\nstale\nc\nold\n")
}

func TestIncrementalItems_ValueDoesNotAdoptAnothersOutput(t *testing.T) {
	w := newWorkspace(t, nil)
	const command = "run --incremental --command echo -o out --output-name {1} ::: a ::: "
	w.want(w.runLine(strings.Replace(command, "run", "run --overwrite", 1)+"10"), 0, "")
	for _, price := range []string{"20", "10"} {
		w.want(w.runLine(command+price), 1, "", "is older than this input")
		w.changeFiles("rm out/a")
		w.want(w.runLine(command+price), 0, "")
		w.wantFileContent("out/a", "a "+price+"\n")
	}
}

func TestIncrementalItems_ContinuedJobLeavesNoStaleOutput(t *testing.T) {
	w := newWorkspace(t, loggingProgramFiles)
	run := w.newIncrementalRunner("run", "--output-name {name} --max-bad 0")
	run(incrementalRunCase{setupScript: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: exitFailure, wantCalls: "a b"})
	run(incrementalRunCase{setupScript: "echo 11 >in/a; old in/a; : >broken", wantStatus: exitSuccess, wantCalls: "b a"})
	w.want(w.runLine("run --command cat out"), 0, "11\n2\n")
}

func TestIncrementalReplace_FailureKeepsOldRows(t *testing.T) {
	w := newWorkspace(t, loggingProgramFiles)
	run := w.newIncrementalRunner("run")
	run(incrementalRunCase{setupScript: "echo 1 >in/a; echo 2 >in/b; echo 3 >in/c; echo c >broken", wantStatus: exitFailure, wantCalls: "a b c"})
	run(incrementalRunCase{setupScript: "rm in/c; echo 11 >in/a; echo b >broken", extraFlags: "--if-changed replace", wantStatus: exitFailure, wantCalls: "a b"})
	w.wantSortedOutputLines("1 2")
	run(incrementalRunCase{setupScript: ": >broken", extraFlags: "--if-changed replace", wantStatus: exitSuccess, wantCalls: "b"})
	w.wantSortedOutputLines("11 2")
}

func TestIncremental_WarnsOfDeletedInputsAndPartFiles(t *testing.T) {
	w := newWorkspace(t, loggingProgramFiles)
	run := w.newIncrementalRunner("run", "-q")
	run(incrementalRunCase{setupScript: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: exitFailure, wantCalls: "a b"})
	w.want(run(incrementalRunCase{setupScript: "rm in/b; echo 3 >in/c", wantStatus: exitSuccess, wantCalls: "c"}), 0, "", "1 file that failed earlier")
	w.want(run(incrementalRunCase{setupScript: "rm out/part*", wantStatus: exitSuccess, wantCalls: noCalls}), 0, "", "lacks a file part-")
	w.runAndWantNotes(append(w.splitArgs("run --incremental in -o out/ --command"), w.scriptCommand("f.sh")+" {}"), note.PartsGone)
	w.want(run(incrementalRunCase{setupScript: "echo 4 >in/d", wantStatus: exitSuccess, wantCalls: "d"}), 0, "", "lacks a file part-")
	w.want(run(incrementalRunCase{wantStatus: exitSuccess, wantCalls: noCalls}), 0, "", "lacks a file part-")
	run(incrementalRunCase{extraFlags: "--if-changed keep", wantStatus: exitSuccess, wantCalls: noCalls})
	if got := run(incrementalRunCase{setupScript: "echo 5 >in/e", wantStatus: exitSuccess, wantCalls: "e"}); got.stderr != "" {
		t.Errorf("the user has accepted the loss, but: %+v", got)
	}
	values := w.splitArgs("run --incremental --key k --command 'test {} = 1' --each-line list")
	w.writeFile("list", "1\n2\n")
	w.want(w.run("", values...), 1, "")
	w.writeFile("list", "1\n")
	w.runAndWantNotes(values, note.FailedGone)
}

func TestIncremental_AcceptedLossHidesNoLaterLoss(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/1.csv": "k,v\na,1\nb,2\nc,3\n"})
	const run = "run --incremental 'FROM input' in -o out/ --partition-by k"
	w.want(w.runLine(run), 0, "")
	w.changeFiles("rm -r out/k=a")
	w.want(w.runLine(run+" --if-changed keep"), 0, "", "(1 of 3)")
	w.changeFiles("rm -r out/k=b")
	w.want(w.runLine(run), 0, "", "(2 of 3)")
}

func TestIncremental_AcceptedLossEndsWhenFileReturns(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/1.csv": "k,v\na,1\nb,2\n", "2.csv": "k,v\nc,3\n"})
	const run = "run --incremental 'FROM input' in -o out/ --partition-by k"
	w.want(w.runLine(run), 0, "")
	w.changeFiles("mv out/k=a .")
	w.want(w.runLine(run+" --if-changed keep"), 0, "", "(1 of 2)")
	w.changeFiles("mv k=a out && mv 2.csv in")
	w.want(w.runLine(run), 0, "")
	w.changeFiles("rm -r out/k=a")
	w.want(w.runLine(run), 0, "", "(1 of 2)")
}

func TestIncremental_WarnsOfChangedTable(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/1.csv": "k\n1\n", "t.csv": "k,v\n1,a\n"})
	args := w.splitArgs("run --incremental 'FROM input LEFT JOIN t USING (k)' --table t=t.csv in -o out/")
	w.want(w.run("", args...), 0, "")
	w.changeFiles(`echo 2,b >>t.csv; printf 'k\n2\n' >in/2.csv`)
	w.runAndWantNotes(args, note.TableChanged)
}

func TestIncremental_UploadWaitsForLastLine(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"in/a.csv": "k\n1\n2"}).startCluster()
	c.startWorker("w")
	c.extraEnv = c.clientCommand().Env
	c.changeFiles("touch in/a.csv")
	c.want(c.runLine("submit --wait --upload --incremental --key k --format csv --csv-header 'SELECT k FROM input' in"), 0, "k\n1\n2\n")
}

func TestIncremental_EveryRunWarnsOfPendingDeadLetters(t *testing.T) {
	longtest.SkipCostly(t)
	for _, verb := range []string{"run", "submit --wait"} {
		for remedy, want := range []string{"a a b", "a a"} {
			t.Run(verb+" "+want, func(t *testing.T) {
				w := newWorkspace(t, map[string]string{"in/1": "a\nb\n", "s.sh": "! grep b >/dev/null && echo a"})
				if verb != "run" {
					c := w.startCluster()
					c.startWorker("w")
					w.extraEnv = c.clientCommand().Env
				}
				args := append(w.splitArgs(verb+" -q --incremental --retries 0 --max-bad 1 --batch 1 in -o out/"), "--command", w.scriptCommand("s.sh"))
				w.want(w.run("", args...), 0, "")
				w.writeFile("in/2", "c\n")
				w.want(w.run("", args...), 0, "", "the output lacks")
				waiting := w.runAndWantNotes(args, note.RecordsWait)
				w.writeFile("s.sh", "cat")
				w.mustStdout(w.run("", waiting.Remedies[remedy].Command[1:]...))
				if got := w.run("", args...); got.exitStatus != 0 || got.stderr != "" {
					t.Errorf("after %s: %+v", waiting.Remedies[remedy].Text, got)
				}
				w.wantSortedOutputLines(want)
			})
		}
	}
}

func TestIncremental_EveryRunWarnsOfUnreadableRecords(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"in/1.csv": "k,v\n1,2\nx,3\n"})
			if verb != "run" {
				c := w.startCluster()
				c.startWorker("w")
				w.extraEnv = c.clientCommand().Env
			}
			args := w.splitArgs(verb + " -q --incremental 'FROM input' --types 'k INT' --max-bad 1 in -o out/")
			w.want(w.run("", args...), 0, "")
			w.writeFile("in/2.csv", "k,v\n4,5\ny,6\n")
			w.want(w.run("", args...), 0, "", "the output lacks")
			waiting := w.runAndWantNotes(args, note.RecordsUnreadable)
			w.want(w.run("", waiting.Remedies[0].Command[1:]...), 0, "k,v\ny,6\n")
			w.mustStdout(w.run("", waiting.Remedies[1].Command[1:]...))
			w.runAndWantNotes(args, note.RecordsUnreadable)
			w.writeFile("in/1.csv", "k,v\n1,2\n7,3\n")
			w.want(w.run("", append(args, "--if-changed=replace")...), 0, "")
			if got := w.run("", args...); got.exitStatus != 0 || got.stderr != "" {
				t.Errorf("nothing is left out, but: %+v", got)
			}
		})
	}
}

// Only a retry can repeat an invocation of a later step, so no run of the job succeeds until then.
func TestIncrementalItems_LaterStepFailureLastsUntilRetry(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, echoProgramFiles)
	w.changeFiles(`printf 'v\na\nb\n' >in/1.csv`)
	w.writeFile("broken", "b")
	args := w.splitArgs("run --incremental in -o out/ --sql 'SELECT v FROM input' --command 'sh ./v.sh {v}' --each-line")
	retry := w.suggestedRetryArgs(w.run("", args...))
	w.writeFile("broken", "")
	w.want(w.run("", args...), 1, "", "the output lacks")
	w.mustStdout(w.run("", retry...))
	w.want(w.run("", args...), 0, "", "nothing new")
	w.wantSortedOutputLines("a b")
}

// A job that has stopped keeps its finished calls, whatever happens to the files that it has not finished.
func TestIncrementalItems_StoppedJobKeepsFinishedInvocations(t *testing.T) {
	longtest.SkipCostly(t)
	for _, verb := range []string{"run", "submit --wait"} {
		t.Run(verb, func(t *testing.T) {
			w := newWorkspace(t, loggingProgramFiles)
			if verb != "run" {
				c := w.startCluster()
				c.startWorker("w")
				w.extraEnv = c.clientCommand().Env
			}
			run := w.newIncrementalRunner(verb, "--max-bad 0")
			run(incrementalRunCase{setupScript: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: exitFailure, wantCalls: "a b"})
			run(incrementalRunCase{setupScript: "echo 22 >in/b; : >broken", wantStatus: exitSuccess, wantCalls: "b"})
			w.wantSortedOutputLines("1 22")

			run(incrementalRunCase{setupScript: "echo 3 >in/c; echo 4 >in/d; echo 5 >in/e; echo e >broken", wantStatus: exitFailure, wantCalls: "c d e"})
			run(incrementalRunCase{setupScript: "rm in/c in/e", wantStatus: exitSuccess, wantCalls: noCalls})
			w.wantSortedOutputLines("1 22 3 4")

			// The result of a file's old content is never committed.
			run(incrementalRunCase{setupScript: "echo 6 >in/f; echo 7 >in/g; echo g >broken", wantStatus: exitFailure, wantCalls: "f g"})
			run(incrementalRunCase{setupScript: "echo 66 >in/f; rm in/g", wantStatus: exitSuccess, wantCalls: "f"})
			w.wantSortedOutputLines("1 22 3 4 66")

			// A job that replaces earlier rows must not commit without one of their files.
			run(incrementalRunCase{setupScript: "echo 8 >in/h; echo 9 >in/i", wantStatus: exitSuccess, wantCalls: "h i"})
			run(incrementalRunCase{setupScript: "echo 88 >in/h; echo i >broken", extraFlags: "--if-changed replace", wantStatus: exitFailure, wantCalls: "h i"})
			run(incrementalRunCase{setupScript: "rm in/i", extraFlags: "--if-changed replace", wantStatus: exitFailure, wantCalls: noCalls})
			w.wantSortedOutputLines("1 22 3 4 66 8 9")
		})
	}
}

func TestIncrementalItems_RetryLeavesChangedFileToNextRun(t *testing.T) {
	w := newWorkspace(t, loggingProgramFiles)
	run := w.newIncrementalRunner("run", "--max-bad 0")
	retry := w.suggestedRetryArgs(run(incrementalRunCase{setupScript: "echo 1 >in/a; echo 2 >in/b; echo b >broken", wantStatus: exitFailure, wantCalls: "a b"}))
	w.changeFiles("echo 22 >in/b; : >broken")
	w.runAndWantNotes(retry, note.ItemsChanged)
	w.wantSortedOutputLines("1")
	run(incrementalRunCase{wantStatus: exitSuccess, wantCalls: "b"})
	w.wantSortedOutputLines("1 22")
}
