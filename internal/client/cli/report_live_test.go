//go:build unix

package cli

import (
	"bufio"
	"fmt"
	"io"
	"os/exec"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/drivers"
)

// wantOutputWhileRunning starts a run, and waits until it prints the given texts. The run's job ends only when the file
// "seen" exists.
func (w *workspace) wantOutputWhileRunning(args []string, texts ...string) {
	cmd := w.newCommand(args...)
	pipe, _ := cmd.StdoutPipe()
	cmd.Stderr = cmd.Stdout
	if err := cmd.Start(); err != nil {
		w.Fatal(err)
	}
	lines, all := bufio.NewScanner(pipe), ""
	for _, text := range texts {
		for !strings.Contains(all, text) {
			if !lines.Scan() {
				w.Fatalf("%q is not in:\n%s", text, all)
			}
			all += lines.Text() + "\n"
		}
	}
	w.writeFile("seen", "")
	rest, _ := io.ReadAll(pipe)
	if err := cmd.Wait(); err != nil {
		w.Errorf("%v: %s", err, rest)
	}
}

func TestLiveOutput_ShowsErrorsImmediately(t *testing.T) {
	const program = `test -e tried || { touch tried; echo oh"" no >&2; exit 3; }; until test -e seen; do sleep 0.01; done`
	newWorkspace(t, twoTextFiles).wantOutputWhileRunning([]string{"run", "--retries", "1", "--shell", "--command", program, "1.txt"}, "oh no\n", "retrying after an error", "status 3")
}

func TestLiveOutput_ShowsPrintsAndRowsImmediately(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil || !drivers.DuckDB.IsLinked() {
		t.Skip("needs Python and SQL")
	}
	w := newWorkspace(t, map[string]string{"n.txt": "a\nb\n", "f.py": `import os, time
def f(x):
    print("hello", x)
    while x == "b" and not os.path.exists("seen"): time.sleep(0.01)
    return "row " + x
`})
	w.wantOutputWhileRunning([]string{"run", "--batch", "1", "--columns", "line VARCHAR", "--python", "f.py:f", "n.txt"}, "hello b\n", "row a\n")
}

func TestLiveOutput_ShowsProgramErrorOnce(t *testing.T) {
	w := newWorkspace(t, fileContents{"1.txt": "a\n", "2.txt": "b\n", "long.sh": "seq -f line%g 9 >&2; exit 3", "short.sh": "grep b || { echo line9 >&2; exit 3; }"})
	for _, job := range []string{"'sh long.sh' 1.txt", "'sh short.sh' 1.txt", "'sh short.sh' 1.txt 2.txt", "'sh long.sh' 1.txt --batch 1/1"} {
		for _, quiet := range []string{"", " -q"} {
			got := w.runLine("run --retries 0 --command " + job + quiet)
			if got.exitStatus != 1 || strings.Count(got.stderr, "line9") != 1 || strings.Count(got.stderr, "line1") > 1 {
				t.Errorf("%s%s: %+v", job, quiet, got)
			}
		}
	}
}

func TestLiveOutput_ShowsRepeatedTracebackOnce(t *testing.T) {
	if _, err := exec.LookPath("python3"); err != nil || !drivers.DuckDB.IsLinked() {
		t.Skip("needs Python and SQL")
	}
	w := newWorkspace(t, fileContents{"n.txt": "a\nb\nc\n", "f.py": "def f(x):\n    raise OSError('quota at ' + repr(x))\nif __name__ == '__main__': f(1)\n"})
	for job, want := range map[string]string{"--command 'python3 f.py' ::: 1 2 3": "came 3 times", "--python f.py:f --batch 1 --retries 1 n.txt": "n.txt at line"} {
		got := w.runLine("run " + job)
		w.want(got, 1, "", want)
		if strings.Count(got.stderr, "most recent call") != 1 || strings.Count(got.stderr, "raise OSError") != 1 {
			t.Errorf("%s: %s", job, got.stderr)
		}
	}
}

// Each program waits until all six have started, so the job finishes only if they run concurrently.
func TestRun_AddsSlotsForRequestedConcurrency(t *testing.T) {
	w := newWorkspace(t, nil)
	for i := range 6 {
		w.writeFile(fmt.Sprint(i, ".txt"), "a\n")
	}
	cmd := w.newCommand("run", "-j", "6", "--shell", "--command", `echo >>ran; until [ $(wc -l <ran) = 6 ]; do sleep 0.01; done`, "?.txt")
	cmd.Env = append(cmd.Env, "GOMAXPROCS=2")
	w.want(w.runToExit(cmd), 0, "", "6 files")
	w.want(w.run("", "run", "-j", "6", "--slots", "2", "--command", "true", "?.txt"), 0, "", "--slots allows only 2")
}

func TestSubmit_UploadFileSendsExtraFolder(t *testing.T) {
	c := newWorkspace(t, map[string]string{"1.txt": "a\n", "model/weights": "42\n", "s.sh": "cat model/weights\n"}).startCluster()
	c.startWorker("w1")
	args := []string{"submit", "--wait", "--retries", "0", "--shell", "--command", "sh ./s.sh", "1.txt"}
	c.want(c.runClient(append(args, "--upload")...), 1, "", "--upload-file PATH")
	c.want(c.runClient(append(args, "--upload-file", "model")...), 0, "42\n")
}
