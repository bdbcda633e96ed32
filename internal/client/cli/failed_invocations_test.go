//go:build unix

package cli

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// threeItemFiles has input files with the items a, b and c, and a script that logs and prints the item it gets. The
// script fails on b until the file "fixed" exists.
var threeItemFiles = fileContents{
	"a": "a\n", "b": "b\nb\n", "c": "c\n", "lines.txt": "a\nb\nc\n",
	"p.sh": `x=${1:-$(head -1)}; echo $x >>ran; echo $x; [ $x != b -o -e fixed ] || exit 3`,
}

// argsByItemSource lists different command lines that all run p.sh for the items a, b and c. A test replaces %s
// with further steps and flags.
var argsByItemSource = map[string]string{
	"standard input":      "--command 'sh p.sh' %s a b c",
	"path":                "--command 'sh p.sh {}' %s a b c",
	"line":                "--command 'sh p.sh' --each-line %s lines.txt",
	"value":               "--command 'sh p.sh' %s ::: a b c",
	"second step, input":  "--command 'cat {}' --command 'sh p.sh' %s a b c",
	"second step, a line": "--command 'head -1' --command 'sh p.sh' --each-line %s a b c",
}

// forEachItemSource runs a test for each of argsByItemSource.
func forEachItemSource(t *testing.T, test func(w *workspace, run func(more string) commandResult)) {
	for name, args := range argsByItemSource {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, threeItemFiles)
			test(w, func(more string) commandResult { return w.run("", w.splitArgs("run "+fmt.Sprintf(args, more))...) })
		})
	}
}

// wantItemsRun checks which items p.sh has run on. The expected items must be sorted.
func (w *workspace) wantItemsRun(want string) {
	w.Helper()
	log, _ := os.ReadFile(filepath.Join(w.dir, "ran"))
	if got := strings.Join(slices.Sorted(strings.FieldsSeq(string(log))), ""); got != want {
		w.Errorf("the invocations were %s, want %s", got, want)
	}
}

func TestFailedInvocation_IsDeadLettered(t *testing.T) {
	longtest.SkipCostly(t)
	forEachItemSource(t, func(w *workspace, run func(string) commandResult) {
		w.want(run(""), 1, "a\nc\n", "1 invocation failed", "exited with status 3")
		w.wantItemsRun("abc")
		w.want(w.run("", "retry", "--retries", "1"), 1, "a\nc\n", "1 invocation failed")
		w.wantItemsRun("abbbc")
	})
}

func TestFailedInvocation_BlocksLaterAggregate(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	forEachItemSource(t, func(w *workspace, run func(string) commandResult) {
		w.want(run("--sql 'SELECT count(*) n FROM input' -o n.csv"), 1, "", "a later step combines", "--max-bad 1")
		w.wantFileContentOrAbsent("n.csv", "")
		w.wantItemsRun("abc")
		w.want(w.run("", "retry", "--max-bad", "1"), 0, "", "1 invocation failed")
		w.wantFileContentOrAbsent("n.csv", "n\n2\n")
		w.wantItemsRun("abbc")
	})
}

func TestFailedInvocation_KeepsExistingOutput(t *testing.T) {
	for _, c := range []struct{ output, file, partial, whole string }{
		{"out.txt", "out.txt", "a\nc\n", "a\nb\nc\n"},
		{"out/ --output-name {name}", "out/c", "c\n", "c\n"},
	} {
		t.Run(c.file, func(t *testing.T) {
			w := newWorkspace(t, threeItemFiles)
			args := w.splitArgs("run --command 'sh p.sh' a b c --overwrite -o " + c.output)
			w.want(w.run("", args...), 1, "", "  b: exited") // there is nothing to replace yet
			w.wantFileContentOrAbsent(c.file, c.partial)
			w.wantFileContentOrAbsent("out/b", "")
			w.writeFile(c.file, "old")
			w.writeFile("ran", "")
			w.want(w.run("", args...), 1, "", "would replace existing output")
			w.want(w.run("", "retry"), 1, "", "would replace existing output")
			w.wantFileContentOrAbsent(c.file, "old")
			w.writeFile("fixed", "")
			w.want(w.run("", "retry"), 0, "")
			w.wantFileContentOrAbsent(c.file, c.whole)
			w.wantItemsRun("abbbc")
		})
	}
}

func TestFailedInvocation_ManyFailuresStopJobEarly(t *testing.T) {
	files := fileContents{"z.log": "ERROR\n"}
	for i := range 30 {
		files[fmt.Sprint(i, ".log")] = "1\n2\n"
	}
	w := newWorkspace(t, files)
	grep := runArgs("-j", "1", "--command", "grep ERROR", "*.log")
	w.want(w.run("", grep...), 1, "", "stopped early", "20 invocations failed", "--ok-exit")
	w.want(w.run("", "retry"), 1, "ERROR\n", "30 invocations failed")
	w.want(w.run("", append(grep, "--max-bad", "1000")...), 0, "ERROR\n", "30 invocations failed", "--ok-exit")
}

func TestFailedInvocation_MaxBadPercentCountsFiles(t *testing.T) {
	w := newWorkspace(t, fileContents{"a": strings.Repeat("a\n", 100), "b": "b\n"})
	w.want(w.run("", w.splitArgs("run --command 'grep a' a b --max-bad 40% -o out.txt")...), 1, "", "allows 40%")
}

func TestFailedInvocation_PrintsHintBeforeJobEnds(t *testing.T) {
	w := newWorkspace(t, nil)
	w.makeFIFO("never")
	cmd := w.newCommand("run", "-j", "2", "--command", "grep x", ":::", os.DevNull, "never")
	stderr, err := cmd.StderrPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	defer cmd.Wait()
	defer cmd.Process.Signal(os.Interrupt)
	for lines := bufio.NewScanner(stderr); !strings.Contains(lines.Text(), "--ok-exit"); {
		if !lines.Scan() {
			t.Fatal("the job has ended without the hint")
		}
	}
}

func TestFailedInvocation_RetryReadsCorrectedFile(t *testing.T) {
	for _, command := range []string{"grep a", "grep a {}"} {
		t.Run(command, func(t *testing.T) {
			w := newWorkspace(t, threeItemFiles)
			w.want(w.run("", "run", "--command", command, "a", "b", "-o", "out/", "--output-name", "{name}"), 1, "")
			repair := func(text string) { // the kernel's own timestamp may lag behind the job's end by a tick
				w.writeFile("b", text)
				if err := os.Chtimes(filepath.Join(w.dir, "b"), time.Time{}, time.Now()); err != nil {
					t.Fatal(err)
				}
			}
			repair("still wrong\n")
			w.want(w.run("", "retry"), 1, "", "1 dead-lettered again")
			repair("ba\n")
			w.want(w.run("", "retry"), 0, "")
			w.wantFileContentOrAbsent("out/b", "ba\n")
		})
	}
}

func TestRetry_RejectsFileChangedByFailedInvocation(t *testing.T) {
	w := newWorkspace(t, threeItemFiles)
	w.want(w.runLine("run --shell --command 'test {} = a -o -e fixed || { : >{}; exit 1; }' a b -o out/"), 1, "")
	w.writeFile("fixed", "")
	w.want(w.runLine("retry"), 1, "", "has changed")
}

func TestFailedInvocation_TimeoutIsNotRetried(t *testing.T) {
	for _, before := range []string{"", "--command cat"} {
		t.Run(before, func(t *testing.T) {
			w := newWorkspace(t, threeItemFiles)
			w.want(w.run("", w.splitArgs("run a b "+before+" --command 'sleep 1000' --timeout 1s")...), 1, "", "2 invocations failed", " 0 retries")
		})
	}
}

func TestFailedInvocation_CanBeAcceptedByRetry(t *testing.T) {
	w := newWorkspace(t, threeItemFiles)
	w.writeFile("out.txt", "old")
	advice := w.runAndWantNotes(w.splitArgs("run --command 'sh p.sh' a b c --overwrite -o out.txt"), note.RetryWithoutInvocations)
	w.want(w.run("", advice.GetRemedies()[0].GetCommand()[1:]...), 0, "", "1 invocation failed")
	w.wantFileContentOrAbsent("out.txt", "a\nc\n")
}

func TestFailedInvocation_InLaterStepKeepsEarlierResults(t *testing.T) {
	w := newWorkspace(t, threeItemFiles)
	w.want(w.run("", w.splitArgs("run a b c --command 'sh p.sh' --command 'test -e fixed -a {}' --each-line")...), 1, "", "no invocation succeeded")
	w.writeFile("fixed", "")
	w.want(w.run("", "retry"), 0, "")
	w.wantItemsRun("abbc")
}

func TestFailedInvocation_RetryReadsCorrectedLine(t *testing.T) {
	w := newWorkspace(t, threeItemFiles)
	w.want(w.runLine("run --command 'sh p.sh' --each-line lines.txt -o out/"), 1, "")
	w.writeFile("lines.txt", "a\nxx\nc\n")
	if got := w.runLine("retry"); !strings.HasSuffix(got.stderr, "-1 --if-changed keep\n") {
		t.Errorf("the last advice is not the retry that works:\n%s", got.stderr)
	}
	w.want(w.runLine("retry --if-changed keep"), 0, "")
	w.wantItemsRun("abcxx")
}

// When a retry changes the first step's output, the second step runs again for all lines. If it now fails on a
// line, the earlier result for that line must not be lost.
func TestFailedInvocation_InRetryKeepsEarlierResult(t *testing.T) {
	for _, output := range []string{"out/", "out.txt"} {
		t.Run(output, func(t *testing.T) {
			w := newWorkspace(t, threeItemFiles)
			w.writeFile("q.sh", `[ $1 != "$DOWN" ] && echo $1`)
			first := w.runLine("run lines.txt --each-line --command 'sh p.sh' --command 'sh q.sh' -o " + output)
			w.want(w.runLine("retry --env DOWN=a"), 1, "", "would replace the earlier result", "--max-bad 2")
			w.writeFile("fixed", "")
			w.want(w.runLine("retry"), 1, "", "would replace the earlier result", "--max-bad 1")
			w.want(w.runLine("run --command cat "+output), 0, "a\nc\n")
			w.want(w.run("", w.suggestedRetryArgs(first, "--env=DOWN=none")...), 0, "")
			w.want(w.runLine("run --command cat "+output), 0, "a\nb\nc\n")
			w.wantItemsRun("abbbc")
		})
	}
}

const twoStepCommandLine = "run lines.txt --each-line --command 'sh p.sh' --command 'sh p.sh 2{}' -o out/ "

func TestFailedInvocation_HintSaysWhatRunsAgain(t *testing.T) {
	w := newWorkspace(t, threeItemFiles)
	w.runAndWantNotes(w.splitArgs(twoStepCommandLine), note.RetryInFull, note.RetryRepeats)
}

func TestRetry_AppendsRecordsOfChainedFunctions(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	w := newWorkspace(t, threeItemFiles)
	w.writeFile("f.py", "import os\ndef f(x):\n    assert x != 'b' or os.path.exists('fixed')\n    return {'x': x}\ndef g(r): return r\n")
	w.runAndWantNotes(w.splitArgs("run lines.txt --retries 0 --python f.py:f --python f.py:g --max-bad 1 -o out.csv"), note.RetryAppends)
	w.writeFile("fixed", "")
	w.want(w.runLine("retry"), 0, "")
	w.wantFileContentOrAbsent("out.csv", "x\na\nc\nb\n")
}

func TestFailedInvocation_IsRetriedBeforeNamedOutputs(t *testing.T) {
	w := newWorkspace(t, threeItemFiles)
	w.runAndWantNotes(w.splitArgs(twoStepCommandLine+"--output-name {}"), note.RetryRun)
	w.want(w.runLine("retry"), 1, "", "1 dead-lettered again")
	w.writeFile("fixed", "")
	w.writeFile("ran", "")
	w.want(w.runLine("retry"), 0, "")
	w.wantFileContentOrAbsent("ran", "b\n2b\n")
	w.want(w.runLine("run --command cat out/"), 0, "2a\n2b\n2c\n")
}

func TestFailedInvocation_RetryRejectsUnstableOutputNames(t *testing.T) {
	for flags, reason := range map[string]string{
		"--output-name {#}":                    "change the numbers",
		"--output-name {} --append":            "other jobs",
		"--output-name {} --command 'echo {}'": "may change",
	} {
		t.Run(flags, func(t *testing.T) {
			w := newWorkspace(t, threeItemFiles)
			w.want(w.runLine(twoStepCommandLine+flags), 1, "")
			w.want(w.runLine("retry"), 1, "", reason)
		})
	}
	w := newWorkspace(t, threeItemFiles)
	w.want(w.runLine(twoStepCommandLine+"--output-name {#} --skip-existing"), 2, "", "number changes")
}

func TestFailedInvocation_TwoIncrementalStepsNeedOverwrite(t *testing.T) {
	w := newWorkspace(t, threeItemFiles)
	w.writeFile("q.sh", `[ $1 != c -o -e fixed ] && echo $1`)
	const run = "run lines.txt --each-line --command 'sh p.sh' --command 'sh q.sh' -o out/ --incremental"
	refusal := note.RetryCannotAdd.New().GetText()
	w.runAndWantNotes(w.splitArgs(strings.Replace(run, "out/", "other/", 1)), note.RetryCannotAdd)
	w.want(w.runLine(run), 1, "", "\n  c: the command", refusal)
	w.writeFile("fixed", "")
	w.want(w.runLine("retry"), 1, "", refusal)
	w.want(w.runLine(run+" --overwrite"), 0, "")
	w.want(w.runLine("run --command cat out/"), 0, "a\nb\nc\n")
}

func TestFailedInvocation_HintsNameStep(t *testing.T) {
	w := newWorkspace(t, threeItemFiles)
	w.want(w.runLine("run a b --command cat --command 'grep a'"), 1, "a\n", `--ok-exit 0,1 right after the step "grep a"`)
	w.want(w.runLine("run a --command cat --command 'sleep 1000' --timeout 10ms"), 1, "", "--timeout TIME --step 2")
	w.want(w.runLine("retry --step 1 --timeout 1h"), 1, "", "--timeout TIME --step N")
}

func TestSuccessMarker_ExistsOnlyAfterExitStatusZero(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/1": "a\n", "in/2": "b\n"})
	for _, step := range []struct {
		command string
		status  int
		warning string
	}{
		{"run --command 'grep a {}' 'in/*' -o out --output-name {name}", 1, "1 invocation failed"},
		{"retry --max-bad 1", 0, "1 invocation failed"},
		{"run --command 'grep a {}' 'in/*' -o out --output-name {name}.b --append", 1, "1 invocation failed"},
		{"run --command 'grep a {}' 'in/*' -o out --overwrite --max-bad 1", 0, "1 invocation failed"},
		{"run --command 'grep -f words {}' 'in/*' -o out --append", 1, "1 invocation failed"},
		{"retry", 0, ""},
	} {
		w.want(w.runLine(step.command+" -q"), step.status, "", step.warning)
		if hasMark := slices.Contains(w.listFolder("out"), "_SUCCESS"); hasMark != (step.status == 0) {
			t.Errorf("after %s: %v", step.command, w.listFolder("out"))
		}
		w.writeFile("words", map[bool]string{true: "a\nb\n", false: "a\n"}[strings.Contains(step.command, "words")])
	}
}
