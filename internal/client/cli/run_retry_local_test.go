//go:build unix

package cli

import (
	"bytes"
	"io/fs"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func runArgs(args ...string) []string { return append([]string{"run"}, args...) }

// suggestedRetryArgs finds the retry command that a failed run has suggested. It returns that command's arguments,
// followed by the given flags.
func (w *workspace) suggestedRetryArgs(got commandResult, more ...string) []string {
	w.Helper()
	command := regexp.MustCompile(`retry \w+-1( --store \w+)?`).FindString(got.stderr)
	if command == "" {
		w.Fatalf("no command continues the run:\n%s", got.stderr)
	}
	return append(strings.Fields(command), more...)
}

// anyPrivateFileContains reports whether any file below a folder contains the text. It also checks that only the owner
// can access these files and folders.
func (w *workspace) anyPrivateFileContains(folder, text string) (found bool) {
	w.Helper()
	_ = filepath.Walk(filepath.Join(w.dir, folder), func(path string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode().Perm()&0o077 != 0 {
			w.Errorf("%s has the mode %v", path, info.Mode())
		}
		content, _ := os.ReadFile(path)
		found = found || bytes.Contains(content, []byte(text))
		return nil
	})
	return found
}

func (w *workspace) wantFileContentOrAbsent(name, want string) {
	w.Helper()
	if got, err := os.ReadFile(filepath.Join(w.dir, name)); string(got) != want {
		w.Errorf("%s has %q (%v), want %q", name, got, err, want)
	}
}

func TestLocalRetry_CompletesFailedRunAndErasesSecrets(t *testing.T) {
	w := newWorkspace(t, fourTextFiles)
	first := w.run("", runArgs(append(invocationLoggingArgs(w.dir), "--env", "KEY=top-secret")...)...)
	if strings.Contains(first.stderr, "secret") || !strings.Contains(first.stderr, "2 of 4 files") {
		t.Errorf("the first run printed:\n%s", first.stderr)
	}
	if !w.anyPrivateFileContains("state/millrace", "top-secret") {
		t.Error("the journal lacks the variable")
	}
	w.writeFile("fixed", "")
	elsewhere := w.newCommand(w.suggestedRetryArgs(first, "--retries", "1")...)
	elsewhere.Dir = t.TempDir()
	w.want(w.runToExit(elsewhere), 0, "a\nb\nc d\ne\n", "printed again from its start", ": 4 files")
	wantOnlyFailedFileRerun(t, w.dir)
	w.want(w.run("", w.suggestedRetryArgs(first)...), 1, "", "is complete")
	if w.anyPrivateFileContains("state/millrace", "top-secret") || w.anyPrivateFileContains("state/millrace", "c d\n") {
		t.Error("the complete job has its variable or its result")
	}
}

var twoTextFiles = map[string]string{"1.txt": "a\n", "2.txt": "b\n"}

// hangsOnBArgs returns a command line whose program hangs on the line b, until the file "again" exists.
func hangsOnBArgs(more ...string) []string {
	const program = `read x; echo $x >>ran; if [ $x = b -a ! -e again ]; then echo running >running; exec sleep 1000; fi; echo $x`
	return append(runArgs("-j", "1", "--shell", "--command", program, "?.txt"), more...)
}

// signalRunAndWait sends a signal to the process of the only local run. It first waits until the run's finished batches
// are in its log.
func (w *workspace) signalRunAndWait(cmd *exec.Cmd, sig os.Signal) {
	w.Helper()
	id := regexp.MustCompile(`\w{8}-1`).FindString(w.run("", "retry").stderr)
	// The coordinator answers this request only after the earlier batches are in the log.
	if got := w.run("", "get", id); !strings.Contains(got.stdout, "running") {
		w.Errorf("get prints %+v", got)
	}
	cmd.Process.Signal(sig)
	cmd.Wait() // the error only reports the signal
	w.writeFile("again", "")
}

// The interrupted program may have changed the file itself.
func TestLocalRetry_RejectsFileChangedInInterruptedRun(t *testing.T) {
	for _, by := range []os.Signal{syscall.SIGINT, syscall.SIGKILL} {
		t.Run(by.String(), func(t *testing.T) {
			w := newWorkspace(t, twoTextFiles)
			cmd, _, _ := w.startAndAwaitProgram("run", "-j1", "--shell", "--command", "grep -q a {} || { x=$(cat {}); echo b$x >{}; test -e again || { "+announceAndHangScript+"; }; }", "?.txt")
			w.signalRunAndWait(cmd, by)
			w.want(w.run("", "retry"), 1, "", "interrupted invocations start again", "has changed")
			w.wantFileContentOrAbsent("2.txt", "bb\n")
		})
	}
}

func TestLocalRetry_CompletesInterruptedRunIntoFolder(t *testing.T) {
	for _, by := range []os.Signal{syscall.SIGINT, syscall.SIGKILL} {
		t.Run(by.String(), func(t *testing.T) {
			w := newWorkspace(t, twoTextFiles)
			cmd, _, _ := w.startAndAwaitProgram(hangsOnBArgs("-o", "out/")...)
			w.signalRunAndWait(cmd, by)
			w.want(w.run("", "retry"), 0, "", "wrote 2 files")
			w.wantFileContentOrAbsent("ran", "a\nb\nb\n")
		})
	}
}

func TestLocalRetry_CompletesQuery(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, fileContents{"1.csv": "v,w\n1,a\n", "2.csv": "v,w\nx,b\n3,c\n"})
	w.want(w.run("", w.splitArgs(`run "COPY (SELECT v::INT n, w FROM input) TO 'o.csv' (DELIMITER ';')" '?.csv' --all-text --batch 1files --slots 1`)...), 1, "")
	w.want(w.run("", "retry", "--max-bad", "1"), 0, "", " after ")
	w.wantFileContentOrAbsent("o.csv", "n;w\n1;a\n3;c\n")
}

func TestLocalRetry_IsRejectedAfterLaterSuccess(t *testing.T) {
	for _, to := range []string{"-o o.log", "-o out/ --append"} {
		t.Run(to, func(t *testing.T) {
			w := newWorkspace(t, fileContents{"1.txt": "unmistakable\n", "3.txt": "c\nd\n"})
			args := slices.Concat(runArgs(invocationLoggingArgs(w.dir)...), w.splitArgs(to))
			first := w.run("", args...)
			w.writeFile("fixed", "")
			w.want(w.run("", append(args, "--timeout=1m", "--keep=0")...), 0, "")
			if w.wantNoStagingFolders(); w.anyPrivateFileContains("state/millrace", "unmistakable") {
				t.Error("the first run's batch is left")
			}
			w.want(w.run("", w.suggestedRetryArgs(first)...), 1, "", "has since written to the same output")
		})
	}
}

func TestLocalRetry_IsRejectedAfterSuccessInOtherStore(t *testing.T) {
	w := newWorkspace(t, twoTextFiles)
	args := w.splitArgs("run -j 1 --retries 0 --shell --command 'grep a || cat fixed' ?.txt -o out/ --append")
	first, stored := w.run("", args...), w.run("", append(args, "--store", "s")...)
	stored = w.run("", w.suggestedRetryArgs(stored)...) // this retry fails too, and its advice must include --store again
	w.writeFile("fixed", "")
	w.want(w.run("", w.suggestedRetryArgs(stored)...), 0, "")
	w.want(w.run("", w.suggestedRetryArgs(first)...), 1, "", "has since written to the same output")
}

func TestLocalRetry_IsRejectedWhileSameJobRuns(t *testing.T) {
	w := newWorkspace(t, nil)
	args := runArgs("--shell", "--command", "test {} = 1 -a -e running || exit 1; "+announceAndHangScript, "--append", "-o", "out/", ":::", "1")
	first := w.run("", args...)
	cmd, _, _ := w.startAndAwaitProgram(args...)
	w.want(w.run("", w.suggestedRetryArgs(first)...), 1, "", "let it finish")
	w.signalRunAndWait(cmd, syscall.SIGINT)
}

func TestLocalRetry_KeepsBatchesDespiteMistakenRun(t *testing.T) {
	w := newWorkspace(t, fileContents{"1.txt": "a\n", "2.txt": "b\n", "f.sh": "grep a", "out/old.txt": "x\n"})
	first := w.run("", w.splitArgs("run -j 1 --max-bad 0 --command 'sh f.sh' ?.txt -o out/ --append")...)
	w.want(w.run("", w.splitArgs("run --command cat ?.txt -o out/")...), 1, "")
	w.want(w.run("", w.splitArgs("run --command cat typo.txt -o out/ --overwrite")...), 1, "", "typo.txt")
	w.writeFile("f.sh", "cat")
	w.want(w.run("", w.suggestedRetryArgs(first)...), 0, "", "after 1 of 2")
}

func TestJournal_ErasesEnvValuesInErrorsWhenJobEnds(t *testing.T) {
	for _, end := range []string{"retry", "drop"} {
		t.Run(end, func(t *testing.T) {
			w := newWorkspace(t, fileContents{"1.txt": "a\n", "2.txt": "b\n", "f.sh": "echo $T >&2; grep a"})
			args := w.splitArgs("run --retries 1 --max-bad 1 --env T=top-secret --command 'sh f.sh' ?.txt -o out/ --overwrite")
			retry := w.suggestedRetryArgs(w.run("", args...))
			w.writeFile("f.sh", "cat")
			w.mustStdout(w.run("", map[string][]string{"retry": retry, "drop": {"dead", "drop", retry[1]}}[end]...))
			if w.anyPrivateFileContains("state/millrace", "top-secret") {
				t.Error("the journal has the variable")
			}
		})
	}
}

func TestRun_RepeatedWithoutKeyStartsOver(t *testing.T) {
	w := newWorkspace(t, fourTextFiles)
	if err := os.Mkdir(filepath.Join(w.dir, "out"), 0o755); err != nil {
		t.Fatal(err)
	}
	args := runArgs(append(invocationLoggingArgs(w.dir), "-o", "out/")...)
	first := w.run("", args...)
	w.writeFile("fixed", "")
	w.writeFile("ran", "")
	w.want(w.run("", args...), 0, "", "wrote 4 files")
	w.want(w.run("", w.suggestedRetryArgs(first)...), 1, "", "has since written to the same output")
	w.wantFileContentOrAbsent("ran", "a\nb\nc d\ne\n")
}

func TestLocalRetry_RunsOnlyDeadLetteredRecords(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": numberedLines(2), "broken": "n0000\n", "picky.sh": failOnListedLinesScript})
	first := w.run("", runArgs("--max-bad", "1", "--batch", "1/1", "--retries", "0", "--command", w.scriptCommand("picky.sh"), "a.txt", "-o", "out.txt")...)
	second := w.run("", w.suggestedRetryArgs(first)...)
	w.writeFile("broken", "n0001\n") // this record has succeeded, so it doesn't run again
	w.want(w.run("", w.suggestedRetryArgs(second)...), 0, "")
	w.wantFileContentOrAbsent("out.txt", numberedLines(2))
}

func TestLocalRetry_NeedsJournalAndRereadableInput(t *testing.T) {
	w := newWorkspace(t, fourTextFiles)
	w.want(w.run("", w.splitArgs("run --keep 0 --command false ::: a")...), 1, "")
	if _, err := os.Stat(filepath.Join(w.dir, "state")); err == nil {
		t.Error("--keep 0 has made a state folder")
	}
	w.want(w.run("a\nb\n", w.splitArgs("run -j 1 --retries 0 --batch 1 --command 'grep a' - -o out/")...), 1, "", "can't be retried")
	w.want(w.run("", "retry"), 1, "", "save the input to a file")
	w.wantNoStagingFolders()

	w.extraEnv = []string{"XDG_STATE_HOME=" + os.DevNull}
	w.want(w.run("", w.splitArgs("run -q --command cat 1.txt")...), 0, "a\n")
	w.want(w.run("", w.splitArgs("run --key k --command cat 1.txt")...), 2, "", "add --store")
	w.want(w.run("", w.splitArgs("run --key k --command cat 1.txt --store s")...), 0, "a\n")
}

func (w *workspace) wantNoStagingFolders() {
	w.Helper()
	beside, _ := fs.Glob(os.DirFS(w.dir), "_millrace*")
	if inside, _ := fs.Glob(os.DirFS(w.dir), "out/_millrace*"); len(inside)+len(beside) > 0 {
		w.Errorf("left behind: %v %v", inside, beside)
	}
}

// If the user edits the code, the remaining batches use the new code. This holds for `millrace retry`, and for
// repeating the run with the same --key.
func TestLocalRetry_UsesEditedCode(t *testing.T) {
	longtest.SkipCostly(t)
	python := []string{"--python", "f.py:f", "--batch", "1", "--output-format", "lines"}
	script := []string{"--command", "sh f.sh"}
	for name, test := range map[string]struct {
		args             []string
		file, text, want string
	}{
		"function": {python, "f.py", "def f(x): return 'new'\n", "old\nnew\n"},
		"module":   {python, "helper.py", "def g(x): return 'new'\n", "old\nnew\n"},
		"script":   {script, "f.sh", "echo new\n", "a\nnew\n"},
		"bare":     {[]string{"--command", "sh -e job"}, "job", "echo new\n", "a\nnew\n"},
		"-m":       {[]string{"--command", "python3 -B -m m"}, "m.py", "print('new')\n", "new\n"},
	} {
		for _, key := range []string{"", "key"} {
			t.Run(name+"/"+key, func(t *testing.T) {
				if _, err := exec.LookPath("python3"); err != nil {
					t.Skip(err)
				}
				w := newWorkspace(t, map[string]string{
					"1.txt": "a\n", "2.txt": "b\n", "f.sh": "grep a\n", "f.py": "import helper\ndef f(x): return helper.g(x)\n",
					"job": "grep a\n", "m.py": "assert input() == 'a'\n",
					"helper.py": "def g(x):\n    assert x == 'a'\n    return 'old'\n",
				})
				args := append(runArgs("--store=s", "--key="+key, "-j", "1", "--retries", "0", "?.txt"), test.args...)
				if first := w.run("", args...); key == "" {
					args = w.suggestedRetryArgs(first)
				}
				w.writeFile(test.file, test.text)
				w.want(w.run("", args...), 0, test.want, test.file+" has changed")
			})
		}
	}
}

func TestLocalRetry_RepeatsOnlyFailedInvocations(t *testing.T) {
	w := newWorkspace(t, nil)
	first := w.run("", runArgs("-j", "1", "--shell", "--command", "echo {} >>ran; echo $T >&2; test {} != 2 -o $T = new", "--env=T=old-token", ":::", "1", "2", "3")...)
	w.want(w.run("", w.suggestedRetryArgs(first, "-j", "2", "--env=T=new")...), 0, "", ": 3 invocations")
	if w.anyPrivateFileContains("state/millrace", "old-token") {
		t.Error("the journal has the variable that the program has printed")
	}
	w.wantFileContentOrAbsent("ran", "1\n2\n3\n2\n")
}

func TestLocalRetry_RejectsShiftedRecords(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": "a\nb\nc\n"})
	first := w.run("", runArgs("--each-line", "--shell", "--command", "echo {} | grep -v b", "a.txt", "-o", "o.txt")...)
	w.runAndWantNotes(w.suggestedRetryArgs(first), note.RetryRun)
	w.writeFile("a.txt", "a\nc\n")
	keep := w.suggestedRetryArgs(first, w.runAndWantNotes(w.suggestedRetryArgs(first), note.EditedInput).GetRemedies()[0].GetFlags()...)
	w.want(w.run("", keep...), 1, "", "the retry failed", "from 3 to 2")
	w.wantFileContentOrAbsent("o.txt", "a\nc\n")
	w.writeFile("a.txt", "a\nfixed\nc\n")
	w.want(w.run("", keep...), 0, "")
	w.wantFileContentOrAbsent("o.txt", "a\nfixed\nc\n")
}

func TestLocalRetry_ReplacesOnlyItsOwnFile(t *testing.T) {
	w := newWorkspace(t, nil)
	first := w.run("", runArgs("--command", "expr {}", "-o", "o.txt", ":::", "1", "0")...)
	w.writeFile("o.txt", "precious")
	w.want(w.run("", w.suggestedRetryArgs(first)...), 1, "", "move it away")
	if err := os.Rename(filepath.Join(w.dir, "o.txt"), filepath.Join(w.dir, "moved")); err != nil {
		t.Fatal(err)
	}
	w.run("", w.suggestedRetryArgs(first)...)
	w.wantFileContentOrAbsent("moved", "precious")
	w.wantFileContentOrAbsent("o.txt", "1\n")
}

func TestJournal_SurvivesRejectedRerun(t *testing.T) {
	w := newWorkspace(t, nil)
	args := runArgs("--command", "test {} = 1 -o -e fixed", "-o", "out/", ":::", "1", "2")
	first := w.run("", args...)
	w.run("", args...) // this run is refused, because the output folder is not empty
	w.writeFile("fixed", "")
	w.want(w.run("", w.suggestedRetryArgs(first)...), 0, "")
}

func TestJournal_RemovalDeletesStagedFiles(t *testing.T) {
	w := newWorkspace(t, nil)
	first := w.run("", runArgs("--shell", "--command", "test {} = 1 || { test -e running || exit 1; "+announceAndHangScript+"; }", "-o", "out/", ":::", "1", "2")...)
	cmd, _, _ := w.startAndAwaitProgram(w.suggestedRetryArgs(first)...)
	cmd.Process.Signal(syscall.SIGINT)
	cmd.Wait() // the error only reports the signal
	w.mustStdout(w.run("", "rm", w.suggestedRetryArgs(first)[1]))
	w.wantNoStagingFolders()
}

// A signal from the terminal reaches the whole pipeline, so the reader of standard output exits too. The run must
// still be saved for a retry.
func TestSignal_SavesRunInPipelineForRetry(t *testing.T) {
	longtest.SkipCostly(t)
	for _, by := range []os.Signal{syscall.SIGINT, syscall.SIGHUP} {
		if by == syscall.SIGHUP && signal.Ignored(by) {
			continue
		}
		t.Run(by.String(), func(t *testing.T) {
			w := newWorkspace(t, twoTextFiles)
			const program = `grep a && exec seq 50000; trap 'echo >running' TERM; echo running >running; while :; do sleep 1 & wait || exit; done`
			cmd, stdout, stderr := w.startAndAwaitProgram(runArgs("-j", "1", "--shell", "--command", program, "?.txt")...)
			fifo, err := os.OpenFile(filepath.Join(w.dir, "running"), os.O_RDWR, 0)
			if err != nil {
				t.Fatal(err)
			}
			stdout.Read(make([]byte, 1)) // wait for the first output; the rest overfills the pipe, and so blocks the writer
			cmd.Process.Signal(by)
			fifo.Read(make([]byte, 1)) // wait until the job's program has received the signal
			fifo.Close()
			stdout.(*os.File).Close()
			w.suggestedRetryArgs(w.resultAfterWait(cmd, cmd.Wait(), &bytes.Buffer{}, stderr))
		})
	}
}

func TestFailedInvocation_IsNotCountedAsRetry(t *testing.T) {
	w := newWorkspace(t, twoTextFiles)
	w.want(w.run("", "run", "-j", "1", "--retries", "0", "--command", "grep -q a {}", "?.txt"), 1, "", ", 0 retries")
}

func TestLocalRetry_DetectsEditedDefinition(t *testing.T) {
	skipWithoutSQL(t)
	const job = "source: {files: [a.csv]}\nretries: 0\nstages: [{command: cat ok}]\n"
	w := newWorkspace(t, fileContents{"a.csv": "v\nx\n", "q.sql": "SELECT v::INT FROM input", "job.yaml": job})
	w.want(w.run("", "run", "q.sql", "a.csv"), 1, "")
	w.writeFile("q.sql", "SELECT v FROM input")
	w.want(w.run("", "retry"), 2, "", "q.sql has changed")
	w.writeFile("second.sql", "SELECT v::INT FROM input")
	w.want(w.runLine("run --sql q.sql --sql second.sql a.csv"), 1, "")
	w.writeFile("second.sql", "SELECT v FROM input")
	w.want(w.run("", "retry"), 2, "", "second.sql has changed")
	w.want(w.run("", "run", "job.yaml"), 1, "")
	w.writeFile("job.yaml", strings.Replace(job, "ok", "other", 1))
	w.writeFile("ok", "yes\n")
	w.want(w.run("", "retry"), 0, "yes\n", "job.yaml has changed")
}

func TestRun_RepeatedCommandReportsOutputFileState(t *testing.T) {
	w := newWorkspace(t, fileContents{"a": "a\n"})
	const job = "--command 'cat {}' -o o.txt ::: a b"
	w.want(w.run("", w.splitArgs("run --key k "+job)...), 1, "")
	w.writeFile("b", "b\n")
	refused := w.run("", w.splitArgs("run "+job)...)
	w.want(refused, 1, "", "already exists")
	w.want(w.run("", w.suggestedRetryArgs(refused)...), 0, "")
	if err := os.Remove(filepath.Join(w.dir, "o.txt")); err != nil {
		t.Fatal(err)
	}
	w.want(w.run("", w.splitArgs("run --key k "+job)...), 0, "", "o.txt is gone")
}
