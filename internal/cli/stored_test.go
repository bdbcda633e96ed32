//go:build unix

package cli

import (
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

// startedAndStored is like started, but also waits for the job's claim, because a batch can start
// before the job is stored.
func (w *world) startedAndStored(args []string) *exec.Cmd {
	cmd, _, _ := w.started(args...)
	for {
		if claims, _ := filepath.Glob(filepath.Join(w.dir, "store", "runs", "*.claim")); len(claims) > 0 {
			return cmd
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
			w.want(w.run("", storedJob("-o", "out/")...), 0, "", "starting anew", "wrote 3 files")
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
