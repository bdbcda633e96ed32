//go:build unix

package cli

import (
	"bytes"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"
)

// saving returns a command line for a run that is saved however short it is.
func saving(args ...string) []string { return append([]string{"run", "--save-after", "1ns"}, args...) }

// continuing returns the arguments of the command that a run has printed, and more flags.
func (w *world) continuing(got outcome, more ...string) []string {
	w.Helper()
	command := regexp.MustCompile(`run --continue \w+`).FindString(got.stderr)
	if command == "" {
		w.Fatalf("no command continues the run:\n%s", got.stderr)
	}
	return append(strings.Fields(command), more...)
}

func (w *world) savedRuns() []string { return w.list("state/millrace/runs") }

func (w *world) wantText(name, want string) {
	w.Helper()
	if got, err := os.ReadFile(filepath.Join(w.dir, name)); string(got) != want {
		w.Errorf("%s has %q (%v), want %q", name, got, err, want)
	}
}

func TestContinueAFailedRun(t *testing.T) {
	w := newWorld(t, fourFiles)
	first := w.run("", saving(append(logging(w.dir), "--env", "KEY=secret")...)...)
	if strings.Contains(first.stderr, "secret") || !strings.Contains(first.stderr, "2 of 4 files") {
		t.Errorf("the first run printed:\n%s", first.stderr)
	}
	if info, err := os.Stat(filepath.Join(w.dir, "state/millrace/runs")); err != nil || info.Mode().Perm() != 0o700 {
		t.Errorf("the state folder: %v, %v", info, err)
	}
	w.write("fixed", "")
	w.want(w.run("", w.continuing(first, "--command", "cat")...), 2, "", "the job differs")
	elsewhere := w.command(w.continuing(first, "--retries", "1")...)
	elsewhere.Dir = t.TempDir()
	w.want(w.finish(elsewhere), 0, "a\nb\nc d\ne\n", "printed again from its start", ": 4 files")
	wantRuns(t, w.dir)
	w.want(w.run("", w.continuing(first)...), 2, "", "there is no saved run")
}

func TestContinueAnInterruptedRunIntoAFolder(t *testing.T) {
	w := newWorld(t, twoFiles)
	const program = `read x; echo $x >>ran; if [ $x = b -a ! -e again ]; then ` + hangs + `; fi; echo $x`
	cmd, _, stderr := w.started(saving("-j", "1", "--shell", "--command", program, "?.txt", "-o", "out/")...)
	cmd.Process.Signal(syscall.SIGINT)
	first := w.outcomeOf(cmd, cmd.Wait(), &bytes.Buffer{}, stderr)
	w.write("again", "")
	w.want(w.run("", w.continuing(first)...), 0, "", "wrote 2 files")
	w.wantText("ran", "a\nb\nb\n")
}

func TestThePlainCommandStartsAgain(t *testing.T) {
	w := newWorld(t, fourFiles)
	if err := os.Mkdir(filepath.Join(w.dir, "out"), 0o755); err != nil {
		t.Fatal(err)
	}
	args := saving(append(logging(w.dir), "-o", "out/")...)
	w.continuing(w.run("", args...))
	w.write("fixed", "")
	w.write("ran", "")
	w.want(w.run("", args...), 0, "", "wrote 4 files")
	w.wantText("ran", "a\nb\nc d\ne\n")
}

func TestContinueRunsOnlySetAsideRecords(t *testing.T) {
	w := newWorld(t, map[string]string{"a.txt": numbers(2), "broken": "n0000\n", "picky.sh": picky})
	first := w.run("", saving("--max-bad", "1", "--retries", "0", "--command", w.script("picky.sh"), "a.txt", "-o", "out.txt")...)
	second := w.run("", w.continuing(first)...)
	w.write("broken", "n0001\n") // this record has succeeded, so it doesn't run again
	w.want(w.run("", w.continuing(second)...), 0, "")
	w.wantText("out.txt", numbers(2))
}

func TestRunsThatAreNotSaved(t *testing.T) {
	w := newWorld(t, fourFiles)
	first := w.run("", saving(logging(w.dir)...)...)
	old := time.Now().Add(-8 * 24 * time.Hour)
	if err := os.Chtimes(filepath.Join(w.dir, "state/millrace/runs", w.continuing(first)[2]), old, old); err != nil {
		t.Fatal(err)
	}
	w.run("", append([]string{"run"}, logging(w.dir)...)...) // it is short
	piped := w.run("a\nb\n", saving("-j", "1", "--retries", "0", "--batch-records", "1", "--command", "grep a", "-", "-o", "o.txt")...)
	w.want(piped, 1, "", "can't be continued", "save the input to a file")
	if left := w.savedRuns(); len(left) > 0 {
		t.Errorf("saved runs: %v", left)
	}
}

// One rule holds for every kind of change, with and without --store.
func TestContinueAfterAChange(t *testing.T) {
	python := []string{"--python", "f.py:f", "--batch-records", "1", "--output-format", "lines"}
	script := []string{"--command", "sh f.sh"}
	for name, test := range map[string]struct {
		args                     []string
		file, text, action, want string
	}{
		"function": {python, "f.py", "def f(x): return 'new'\n", "keep", "old\nnew\n"},
		"module":   {python, "helper.py", "def g(x): return 'new'\n", "keep", "old\nnew\n"},
		"script":   {script, "f.sh", "echo new\n", "restart", "new\nnew\n"},
		"bare":     {[]string{"--command", "sh -e job"}, "job", "echo new\n", "keep", "a\nnew\n"},
		"-m":       {[]string{"--command", "python3 -B -m m"}, "m.py", "print('new')\n", "keep", "new\n"},
		"input":    {script, "2.txt", "a longer line\n", "keep", "a\na longer line\n"},
	} {
		for _, store := range []string{"", "store"} {
			t.Run(name+"/"+store, func(t *testing.T) {
				if _, err := exec.LookPath("python3"); err != nil {
					t.Skip(err)
				}
				w := newWorld(t, map[string]string{
					"1.txt": "a\n", "2.txt": "b\n", "f.sh": "grep a\n", "f.py": "import helper\ndef f(x): return helper.g(x)\n",
					"job": "grep a\n", "m.py": "assert input() == 'a'\n",
					"helper.py": "def g(x):\n    assert x == 'a'\n    return 'old'\n",
				})
				args := append(saving("--store="+store, "-j", "1", "--retries", "0", "?.txt"), test.args...)
				if first := w.run("", args...); store == "" {
					args = w.continuing(first)
				}
				w.write(test.file, test.text)
				w.want(w.run("", args...), 2, "", "has changed since the earlier run")
				w.want(w.run("", append(args, "--if-changed", test.action)...), 0, test.want, "has changed")
			})
		}
	}
}

func TestContinueRepeatsOnlyFailedRuns(t *testing.T) {
	w := newWorld(t, nil)
	first := w.run("", saving("-j", "1", "--shell", "--command", "echo {} >>ran; test {} != 2 -o -e fixed", ":::", "1", "2", "3")...)
	w.write("fixed", "")
	w.want(w.run("", w.continuing(first, "-j", "2")...), 0, "", ": 3 runs")
	w.wantText("ran", "1\n2\n3\n2\n")
}

func TestContinueRefusesShiftedRecords(t *testing.T) {
	w := newWorld(t, map[string]string{"a.txt": "a\nb\nc\n"})
	first := w.run("", saving("--each-line", "--shell", "--command", "echo {} | grep -v b", "a.txt", "-o", "o.txt")...)
	keep := w.continuing(first, "--if-changed", "keep")
	w.write("a.txt", "a\nc\n")
	w.want(w.run("", keep...), 1, "", "from 3 to 2")
	w.write("a.txt", "a\nfixed\nc\n")
	w.want(w.run("", keep...), 0, "")
	w.wantText("o.txt", "a\nfixed\nc\n")
}

func TestContinueReplacesOnlyItsOwnFile(t *testing.T) {
	w := newWorld(t, map[string]string{"other.txt": "precious"})
	first := w.run("", saving("--command", "expr {}", "-o", "o.txt", ":::", "1", "0")...)
	for _, name := range []string{"other.txt", "o.txt"} {
		w.write(name, "precious")
		w.run("", w.continuing(first, "-o", name)...)
		w.wantText(name, "precious")
	}
}

func TestARefusedRunKeepsTheSavedOne(t *testing.T) {
	w := newWorld(t, nil)
	args := saving("--command", "test {} = 1 -o -e fixed", "-o", "out/", ":::", "1", "2")
	first := w.run("", args...)
	w.run("", args...) // the folder is not empty
	w.write("fixed", "")
	w.want(w.run("", w.continuing(first)...), 0, "")
}

func TestAnInterruptedRetryLeavesNoFiles(t *testing.T) {
	w := newWorld(t, nil)
	first := w.run("", saving("--shell", "--command", "test {} = 1 || { test -e running || exit 1; "+hangs+"; }", "-o", "out/", ":::", "1", "2")...)
	cmd, _, _ := w.started(w.continuing(first)...)
	cmd.Process.Signal(syscall.SIGINT)
	cmd.Wait() // the error only reports the signal
	if left, _ := filepath.Glob(filepath.Join(w.dir, "_millrace*")); len(left) > 0 {
		t.Errorf("left behind: %v", left)
	}
}

// A signal from the terminal also ends the reader of standard output.
func TestASignalSavesARunInAPipeline(t *testing.T) {
	for _, by := range []os.Signal{syscall.SIGINT, syscall.SIGHUP} {
		if by == syscall.SIGHUP && signal.Ignored(by) {
			continue
		}
		t.Run(by.String(), func(t *testing.T) {
			w := newWorld(t, twoFiles)
			const program = `grep a && exec seq 50000; trap 'echo >running' TERM; echo running >running; while :; do sleep 1 & wait || exit; done`
			cmd, stdout, stderr := w.started(saving("-j", "1", "--shell", "--command", program, "?.txt")...)
			fifo, err := os.OpenFile(filepath.Join(w.dir, "running"), os.O_RDWR, 0)
			if err != nil {
				t.Fatal(err)
			}
			stdout.Read(make([]byte, 1)) // the rest doesn't fit in the pipe
			cmd.Process.Signal(by)
			fifo.Read(make([]byte, 1)) // the signal has arrived
			fifo.Close()
			stdout.(*os.File).Close()
			w.continuing(w.outcomeOf(cmd, cmd.Wait(), &bytes.Buffer{}, stderr))
		})
	}
}

func TestAFailedRunIsNoRetry(t *testing.T) {
	w := newWorld(t, twoFiles)
	w.want(w.run("", "run", "-j", "1", "--retries", "0", "--command", "grep -q a {}", "?.txt"), 1, "", ", 0 retries")
}
