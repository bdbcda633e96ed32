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
)

func runArgs(args ...string) []string { return append([]string{"run"}, args...) }

// continuing finds the retry command that a failed run has suggested. It returns that command's arguments,
// followed by the given flags.
func (w *world) continuing(got outcome, more ...string) []string {
	w.Helper()
	command := regexp.MustCompile(`retry \w+-1( --store \w+)?`).FindString(got.stderr)
	if command == "" {
		w.Fatalf("no command continues the run:\n%s", got.stderr)
	}
	return append(strings.Fields(command), more...)
}

// holds reports whether any file below a folder contains the text. It also checks that only the owner can access
// these files and folders.
func (w *world) holds(folder, text string) (found bool) {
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

func (w *world) wantText(name, want string) {
	w.Helper()
	if got, err := os.ReadFile(filepath.Join(w.dir, name)); string(got) != want {
		w.Errorf("%s has %q (%v), want %q", name, got, err, want)
	}
}

func TestRetryAFailedRun(t *testing.T) {
	w := newWorld(t, fourFiles)
	first := w.run("", runArgs(append(logging(w.dir), "--env", "KEY=top-secret")...)...)
	if strings.Contains(first.stderr, "secret") || !strings.Contains(first.stderr, "2 of 4 files") {
		t.Errorf("the first run printed:\n%s", first.stderr)
	}
	if !w.holds("state/millrace", "top-secret") {
		t.Error("the journal lacks the variable")
	}
	w.write("fixed", "")
	elsewhere := w.command(w.continuing(first, "--retries", "1")...)
	elsewhere.Dir = t.TempDir()
	w.want(w.finish(elsewhere), 0, "a\nb\nc d\ne\n", "printed again from its start", ": 4 files")
	wantInvocations(t, w.dir)
	w.want(w.run("", w.continuing(first)...), 1, "", "is complete")
	if w.holds("state/millrace", "top-secret") || w.holds("state/millrace", "c d\n") {
		t.Error("the complete job has its variable or its result")
	}
}

var twoFiles = map[string]string{"1.txt": "a\n", "2.txt": "b\n"}

// hangsOnB returns a command line whose program hangs on the line b, until the file "again" exists.
func hangsOnB(more ...string) []string {
	const program = `read x; echo $x >>ran; if [ $x = b -a ! -e again ]; then echo running >running; exec sleep 1000; fi; echo $x`
	return append(runArgs("-j", "1", "--shell", "--command", program, "?.txt"), more...)
}

// stop sends a signal to the process of the only local run. It first waits until the run's finished batches are in
// its log.
func (w *world) stop(cmd *exec.Cmd, by os.Signal) {
	w.Helper()
	id := regexp.MustCompile(`\w{8}-1`).FindString(w.run("", "retry").stderr)
	// The coordinator answers this request only after the earlier batches are in the log.
	if got := w.run("", "get", id); !strings.Contains(got.stdout, "running") {
		w.Errorf("get prints %+v", got)
	}
	cmd.Process.Signal(by)
	cmd.Wait() // the error only reports the signal
	w.write("again", "")
}

// The interrupted program may have changed the file itself.
func TestRetryRefusesAFileThatChangedInAnInterruptedRun(t *testing.T) {
	for _, by := range []os.Signal{syscall.SIGINT, syscall.SIGKILL} {
		t.Run(by.String(), func(t *testing.T) {
			w := newWorld(t, twoFiles)
			cmd, _, _ := w.started("run", "-j1", "--shell", "--command", "grep -q a {} || { echo more >>{}; test -e again || { "+hangs+"; }; }", "?.txt")
			w.stop(cmd, by)
			w.want(w.run("", "retry"), 1, "", "interrupted invocations start again", "has changed")
			w.wantText("2.txt", "b\nmore\n")
		})
	}
}

func TestRetryAnInterruptedRunIntoAFolder(t *testing.T) {
	for _, by := range []os.Signal{syscall.SIGINT, syscall.SIGKILL} {
		t.Run(by.String(), func(t *testing.T) {
			w := newWorld(t, twoFiles)
			cmd, _, _ := w.started(hangsOnB("-o", "out/")...)
			w.stop(cmd, by)
			w.want(w.run("", "retry"), 0, "", "wrote 2 files")
			w.wantText("ran", "a\nb\nb\n")
		})
	}
}

func TestRetryAQuery(t *testing.T) {
	needSQL(t)
	w := newWorld(t, texts{"1.csv": "v,w\n1,a\n", "2.csv": "v,w\nx,b\n3,c\n"})
	w.want(w.run("", w.words(`run "COPY (SELECT v::INT n, w FROM input) TO 'o.csv' (DELIMITER ';')" '?.csv' --all-text --batch 1files --slots 1`)...), 1, "")
	w.want(w.run("", "retry", "--max-bad", "1"), 0, "", " after ")
	w.wantText("o.csv", "n;w\n1;a\n3;c\n")
}

func TestASuccessEndsEarlierAttempts(t *testing.T) {
	for _, to := range []string{"-o o.log", "-o out/ --append"} {
		t.Run(to, func(t *testing.T) {
			w := newWorld(t, texts{"1.txt": "unmistakable\n", "3.txt": "c\nd\n"})
			args := slices.Concat(runArgs(logging(w.dir)...), w.words(to))
			first := w.run("", args...)
			w.write("fixed", "")
			w.want(w.run("", append(args, "--timeout=1m", "--keep=0")...), 0, "")
			if w.wantNoStaging(); w.holds("state/millrace", "unmistakable") {
				t.Error("the first run's batch is left")
			}
			w.want(w.run("", w.continuing(first)...), 1, "", "has since written to the same output")
		})
	}
}

func TestASuccessInAStoreEndsEarlierAttempts(t *testing.T) {
	w := newWorld(t, twoFiles)
	args := w.words("run -j 1 --retries 0 --shell --command 'grep a || cat fixed' ?.txt -o out/ --append")
	first, stored := w.run("", args...), w.run("", append(args, "--store", "s")...)
	stored = w.run("", w.continuing(stored)...) // this retry fails too, and its advice must include --store again
	w.write("fixed", "")
	w.want(w.run("", w.continuing(stored)...), 0, "")
	w.want(w.run("", w.continuing(first)...), 1, "", "has since written to the same output")
}

func TestNoRetryWhileTheSameJobRuns(t *testing.T) {
	w := newWorld(t, nil)
	args := runArgs("--shell", "--command", "test {} = 1 -a -e running || exit 1; "+hangs, "--append", "-o", "out/", ":::", "1")
	first := w.run("", args...)
	cmd, _, _ := w.started(args...)
	w.want(w.run("", w.continuing(first)...), 1, "", "let it finish")
	w.stop(cmd, syscall.SIGINT)
}

func TestAMistakenRunKeepsFinishedBatches(t *testing.T) {
	w := newWorld(t, texts{"1.txt": "a\n", "2.txt": "b\n", "f.sh": "grep a", "out/old.txt": "x\n"})
	first := w.run("", w.words("run -j 1 --max-bad 0 --command 'sh f.sh' ?.txt -o out/ --append")...)
	w.want(w.run("", w.words("run --command cat ?.txt -o out/")...), 1, "")
	w.want(w.run("", w.words("run --command cat typo.txt -o out/ --overwrite")...), 1, "", "typo.txt")
	w.write("f.sh", "cat")
	w.want(w.run("", w.continuing(first)...), 0, "", "after 1 of 2")
}

func TestAnEndedJobForgetsTheVariablesInItsErrors(t *testing.T) {
	for _, end := range []string{"retry", "drop"} {
		t.Run(end, func(t *testing.T) {
			w := newWorld(t, texts{"1.txt": "a\n", "2.txt": "b\n", "f.sh": "echo $T >&2; grep a"})
			args := w.words("run --retries 1 --max-bad 1 --env T=top-secret --command 'sh f.sh' ?.txt -o out/ --overwrite")
			retry := w.continuing(w.run("", args...))
			w.write("f.sh", "cat")
			w.output(w.run("", map[string][]string{"retry": retry, "drop": {"dead", "drop", retry[1]}}[end]...))
			if w.holds("state/millrace", "top-secret") {
				t.Error("the journal has the variable")
			}
		})
	}
}

func TestThePlainCommandStartsAgain(t *testing.T) {
	w := newWorld(t, fourFiles)
	if err := os.Mkdir(filepath.Join(w.dir, "out"), 0o755); err != nil {
		t.Fatal(err)
	}
	args := runArgs(append(logging(w.dir), "-o", "out/")...)
	first := w.run("", args...)
	w.write("fixed", "")
	w.write("ran", "")
	w.want(w.run("", args...), 0, "", "wrote 4 files")
	w.want(w.run("", w.continuing(first)...), 1, "", "has since written to the same output")
	w.wantText("ran", "a\nb\nc d\ne\n")
}

func TestRetryRunsOnlyDeadLetteredRecords(t *testing.T) {
	w := newWorld(t, map[string]string{"a.txt": numbers(2), "broken": "n0000\n", "picky.sh": picky})
	first := w.run("", runArgs("--max-bad", "1", "--batch", "1/1", "--retries", "0", "--command", w.script("picky.sh"), "a.txt", "-o", "out.txt")...)
	second := w.run("", w.continuing(first)...)
	w.write("broken", "n0001\n") // this record has succeeded, so it doesn't run again
	w.want(w.run("", w.continuing(second)...), 0, "")
	w.wantText("out.txt", numbers(2))
}

func TestRunsThatCannotGoOn(t *testing.T) {
	w := newWorld(t, fourFiles)
	w.want(w.run("", w.words("run --keep 0 --command false ::: a")...), 1, "")
	if _, err := os.Stat(filepath.Join(w.dir, "state")); err == nil {
		t.Error("--keep 0 has made a state folder")
	}
	w.want(w.run("a\nb\n", w.words("run -j 1 --retries 0 --batch 1 --command 'grep a' - -o out/")...), 1, "", "can't be retried")
	w.want(w.run("", "retry"), 1, "", "save the input to a file")
	w.wantNoStaging()

	w.env = []string{"XDG_STATE_HOME=" + os.DevNull}
	w.want(w.run("", w.words("run -q --command cat 1.txt")...), 0, "a\n")
	w.want(w.run("", w.words("run --key k --command cat 1.txt")...), 2, "", "add --store")
	w.want(w.run("", w.words("run --key k --command cat 1.txt --store s")...), 0, "a\n")
}

func (w *world) wantNoStaging() {
	w.Helper()
	beside, _ := fs.Glob(os.DirFS(w.dir), "_millrace*")
	if inside, _ := fs.Glob(os.DirFS(w.dir), "out/_millrace*"); len(inside)+len(beside) > 0 {
		w.Errorf("left behind: %v %v", inside, beside)
	}
}

// If the user edits the code, the remaining batches use the new code. This holds for `millrace retry`, and for
// repeating the run with the same --key.
func TestRetryAfterAChange(t *testing.T) {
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
				w := newWorld(t, map[string]string{
					"1.txt": "a\n", "2.txt": "b\n", "f.sh": "grep a\n", "f.py": "import helper\ndef f(x): return helper.g(x)\n",
					"job": "grep a\n", "m.py": "assert input() == 'a'\n",
					"helper.py": "def g(x):\n    assert x == 'a'\n    return 'old'\n",
				})
				args := append(runArgs("--store=s", "--key="+key, "-j", "1", "--retries", "0", "?.txt"), test.args...)
				if first := w.run("", args...); key == "" {
					args = w.continuing(first)
				}
				w.write(test.file, test.text)
				w.want(w.run("", args...), 0, test.want, test.file+" has changed")
			})
		}
	}
}

func TestRetryRepeatsOnlyFailedInvocations(t *testing.T) {
	w := newWorld(t, nil)
	first := w.run("", runArgs("-j", "1", "--shell", "--command", "echo {} >>ran; echo $T >&2; test {} != 2 -o $T = new", "--env=T=old-token", ":::", "1", "2", "3")...)
	w.want(w.run("", w.continuing(first, "-j", "2", "--env=T=new")...), 0, "", ": 3 invocations")
	if w.holds("state/millrace", "old-token") {
		t.Error("the journal has the variable that the program has printed")
	}
	w.wantText("ran", "1\n2\n3\n2\n")
}

func TestRetryRefusesShiftedRecords(t *testing.T) {
	w := newWorld(t, map[string]string{"a.txt": "a\nb\nc\n"})
	first := w.run("", runArgs("--each-line", "--shell", "--command", "echo {} | grep -v b", "a.txt", "-o", "o.txt")...)
	w.provoke(w.continuing(first), note.RetryRun)
	w.write("a.txt", "a\nc\n")
	keep := w.continuing(first, w.provoke(w.continuing(first), note.EditedInput).GetRemedies()[0].GetFlags()...)
	w.want(w.run("", keep...), 1, "", "the retry failed", "from 3 to 2")
	w.wantText("o.txt", "a\nc\n")
	w.write("a.txt", "a\nfixed\nc\n")
	w.want(w.run("", keep...), 0, "")
	w.wantText("o.txt", "a\nfixed\nc\n")
}

func TestRetryReplacesOnlyItsOwnFile(t *testing.T) {
	w := newWorld(t, nil)
	first := w.run("", runArgs("--command", "expr {}", "-o", "o.txt", ":::", "1", "0")...)
	w.write("o.txt", "precious")
	w.want(w.run("", w.continuing(first)...), 1, "", "move it away")
	if err := os.Rename(filepath.Join(w.dir, "o.txt"), filepath.Join(w.dir, "moved")); err != nil {
		t.Fatal(err)
	}
	w.run("", w.continuing(first)...)
	w.wantText("moved", "precious")
	w.wantText("o.txt", "1\n")
}

func TestARefusedRunKeepsTheSavedOne(t *testing.T) {
	w := newWorld(t, nil)
	args := runArgs("--command", "test {} = 1 -o -e fixed", "-o", "out/", ":::", "1", "2")
	first := w.run("", args...)
	w.run("", args...) // this run is refused, because the output folder is not empty
	w.write("fixed", "")
	w.want(w.run("", w.continuing(first)...), 0, "")
}

func TestARemovedRunLeavesNoFiles(t *testing.T) {
	w := newWorld(t, nil)
	first := w.run("", runArgs("--shell", "--command", "test {} = 1 || { test -e running || exit 1; "+hangs+"; }", "-o", "out/", ":::", "1", "2")...)
	cmd, _, _ := w.started(w.continuing(first)...)
	cmd.Process.Signal(syscall.SIGINT)
	cmd.Wait() // the error only reports the signal
	w.output(w.run("", "rm", w.continuing(first)[1]))
	w.wantNoStaging()
}

// A signal from the terminal reaches the whole pipeline, so the reader of standard output exits too. The run must
// still be saved for a retry.
func TestASignalSavesARunInAPipeline(t *testing.T) {
	for _, by := range []os.Signal{syscall.SIGINT, syscall.SIGHUP} {
		if by == syscall.SIGHUP && signal.Ignored(by) {
			continue
		}
		t.Run(by.String(), func(t *testing.T) {
			w := newWorld(t, twoFiles)
			const program = `grep a && exec seq 50000; trap 'echo >running' TERM; echo running >running; while :; do sleep 1 & wait || exit; done`
			cmd, stdout, stderr := w.started(runArgs("-j", "1", "--shell", "--command", program, "?.txt")...)
			fifo, err := os.OpenFile(filepath.Join(w.dir, "running"), os.O_RDWR, 0)
			if err != nil {
				t.Fatal(err)
			}
			stdout.Read(make([]byte, 1)) // wait for the first output; the rest overfills the pipe, and so blocks the writer
			cmd.Process.Signal(by)
			fifo.Read(make([]byte, 1)) // wait until the job's program has received the signal
			fifo.Close()
			stdout.(*os.File).Close()
			w.continuing(w.outcomeOf(cmd, cmd.Wait(), &bytes.Buffer{}, stderr))
		})
	}
}

func TestAFailedInvocationIsNoRetry(t *testing.T) {
	w := newWorld(t, twoFiles)
	w.want(w.run("", "run", "-j", "1", "--retries", "0", "--command", "grep -q a {}", "?.txt"), 1, "", ", 0 retries")
}

func TestRetryNoticesAnEditedDefinition(t *testing.T) {
	needSQL(t)
	const job = "source: {files: [a.csv]}\nretries: 0\nstages: [{command: cat ok}]\n"
	w := newWorld(t, texts{"a.csv": "v\nx\n", "q.sql": "SELECT v::INT FROM input", "job.yaml": job})
	w.want(w.run("", "run", "q.sql", "a.csv"), 1, "")
	w.write("q.sql", "SELECT v FROM input")
	w.want(w.run("", "retry"), 2, "", "q.sql has changed")
	w.write("second.sql", "SELECT v::INT FROM input")
	w.want(w.line("run --sql q.sql --sql second.sql a.csv"), 1, "")
	w.write("second.sql", "SELECT v FROM input")
	w.want(w.run("", "retry"), 2, "", "second.sql has changed")
	w.want(w.run("", "run", "job.yaml"), 1, "")
	w.write("job.yaml", strings.Replace(job, "ok", "other", 1))
	w.write("ok", "yes\n")
	w.want(w.run("", "retry"), 0, "yes\n", "job.yaml has changed")
}

func TestARepeatedCommandSaysWhatBecameOfItsFile(t *testing.T) {
	w := newWorld(t, texts{"a": "a\n"})
	const job = "--command 'cat {}' -o o.txt ::: a b"
	w.want(w.run("", w.words("run --key k "+job)...), 1, "")
	w.write("b", "b\n")
	refused := w.run("", w.words("run "+job)...)
	w.want(refused, 1, "", "already exists")
	w.want(w.run("", w.continuing(refused)...), 0, "")
	if err := os.Remove(filepath.Join(w.dir, "o.txt")); err != nil {
		t.Fatal(err)
	}
	w.want(w.run("", w.words("run --key k "+job)...), 0, "", "o.txt is gone")
}
