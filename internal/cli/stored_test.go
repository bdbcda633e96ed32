//go:build unix

package cli

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"
)

// storedJob returns a command line for `run --store`. Its program hangs on the line b, until the
// file "again" exists.
func storedJob(more ...string) []string {
	const program = `read x; if [ $x = b -a ! -e again ]; then ` + hangs + `; fi; echo $x`
	return append([]string{"run", "--store", "store", "--slots", "1", "--shell", "--command", program, "?.txt"}, more...)
}

// startedAndStored is like started, but also waits until the claim has the job's ID, because a
// batch can start before that.
func (w *world) startedAndStored(args []string) *exec.Cmd {
	cmd, _, _ := w.started(args...)
	for {
		claims, _ := filepath.Glob(filepath.Join(w.dir, "store", "runs", "*.claim"))
		for _, name := range claims {
			if text, err := os.ReadFile(name); err == nil && !bytes.Contains(text, []byte(`"Job":""`)) {
				return cmd
			}
		}
	}
}

var twoFiles = map[string]string{"1.txt": "a\n", "2.txt": "b\n"}

// A job that a signal has stopped blocks neither its key nor its output folder.
func TestRunReplacesAnInterruptedJob(t *testing.T) {
	for _, signal := range []syscall.Signal{syscall.SIGINT, syscall.SIGKILL} {
		stop := func(w *world, args []string) {
			cmd := w.startedAndStored(args)
			cmd.Process.Signal(signal)
			cmd.Wait() // the error only reports the signal
			w.write("again", "")
		}
		wantEmptyStore := func(w *world) {
			if left, _ := filepath.Glob(filepath.Join(w.dir, "store", "runs", "*")); len(left) > 0 {
				w.Errorf("left in the store: %v", left)
			}
		}
		t.Run("key/"+signal.String(), func(t *testing.T) {
			w := newWorld(t, twoFiles)
			stop(w, storedJob("--key", "K"))
			w.want(w.run("", "run", "--store", "store", "--key", "K", "--command", "wc -c", "?.txt"), 0, "2\n2\n", "starting anew")
			wantEmptyStore(w)
		})
		t.Run("folder/"+signal.String(), func(t *testing.T) {
			w := newWorld(t, twoFiles)
			if err := os.Mkdir(filepath.Join(w.dir, "out"), 0o755); err != nil {
				t.Fatal(err)
			}
			stop(w, storedJob("-o", "out/"))
			w.write("3.txt", "c\n")
			w.want(w.run("", storedJob("-o", "out/", "--if-changed", "restart")...), 0, "", "starting anew", "wrote 3 files")
			if left := w.list("out"); slices.ContainsFunc(left, func(name string) bool { return name[0] == '_' && name != "_SUCCESS" }) {
				t.Errorf("left in the output folder: %v", left)
			}
			wantEmptyStore(w)
		})
	}
}

func TestRunLeavesARunningJobAlone(t *testing.T) {
	w := newWorld(t, twoFiles)
	first := w.startedAndStored(storedJob("--key", "K"))
	w.want(w.run("", "run", "--store", "store", "--key", "K", "--command", "cat", "?.txt"), 2, "", `--key "K" belongs to a different job`)
	first.Process.Signal(syscall.SIGINT)
	first.Wait() // the error only reports the signal
	w.write("again", "")
	w.want(w.run("", storedJob("--key", "K")...), 0, "a\nb\n")
}

// The program signals millrace, so the signal can arrive before the submission has returned.
func TestRunReplacesAJobThatWasStoppedAtItsStart(t *testing.T) {
	w := newWorld(t, twoFiles)
	for _, signal := range []string{"INT", "KILL", "INT", "KILL"} {
		w.run("", "run", "--store", "store", "--key", "K", "--shell", "--command", "kill -"+signal+" $PPID; sleep 1000", "1.txt")
		w.want(w.run("", "run", "--store", "store", "--key", "K", "--command", "cat", "1.txt"), 0, "a\n", "starting anew")
	}
}

func TestRunLeavesAStreamAlone(t *testing.T) {
	w := newWorld(t, twoFiles)
	stream, _, stderr := w.started("run", "--store", "store", "--key", "K", "--follow", "--shell", "--command", hangs, "1.txt")
	refused := func() {
		w.want(w.run("", "run", "--store", "store", "--key", "K", "--command", "cat", "1.txt"), 2, "", `--key "K" belongs to a stream`)
	}
	refused()
	stream.Process.Signal(syscall.SIGINT)
	w.want(w.outcomeOf(stream, stream.Wait(), &bytes.Buffer{}, stderr), 130, "", "run the same command again")
	refused()
}

func TestAStoredRetryThatCannotStartSaysWhy(t *testing.T) {
	w := newWorld(t, map[string]string{"l.txt": "a\nb\nc\n"})
	args := []string{"run", "--store", "st", "--each-line", "--shell", "--command", "test {} != b", "l.txt"}
	w.want(w.run("", args...), 1, "", "status 1")
	w.write("l.txt", "a\nb\nc\nd\n")
	w.want(w.run("", append(args, "--if-changed", "keep")...), 1, "", "the retry failed", "l.txt")
}

// The last command removes the job from the store. If it failed, its repetition would append the records again.
func TestAllowBadFinishesAStoredJobWhoseRetryFailed(t *testing.T) {
	w := newWorld(t, map[string]string{"l.txt": "a\nb\nc\n"})
	args := []string{"run", "--store", "st", "--if-changed", "keep", "--each-line", "--shell", "--command", "test {} != b && echo {}", "l.txt", "-o", "out/", "--append"}
	w.want(w.run("", args...), 1, "", "status 1")
	w.write("l.txt", "a\nb\nc\nd\n")
	w.want(w.run("", args...), 1, "", "the retry failed")
	w.want(w.run("", append(args, "--allow-bad")...), 0, "", "not added again")
}
