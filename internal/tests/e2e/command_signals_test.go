//go:build unix

package e2e

import (
	"bufio"
	"bytes"
	"io"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
)

// startAndAwaitProgram starts a job, and waits until the job's program has opened the pipe "life". The pipe stays open
// as long as the program or one of its children is alive.
func (w *testEnv) startAndAwaitProgram(args ...string) (cmd *exec.Cmd, life *os.File, stderr *bytes.Buffer) {
	w.Helper()
	w.makeFIFO("life")
	cmd, stderr = w.command(args...), &bytes.Buffer{}
	cmd.Stderr = stderr
	if err := cmd.Start(); err != nil {
		w.Fatal(err)
	}
	life, err := os.Open(w.path("life"))
	if err != nil {
		w.Fatal(err)
	}
	w.Cleanup(func() { life.Close() })
	if _, err := io.ReadFull(life, make([]byte, len("ready\n"))); err != nil {
		w.Fatal(err)
	}
	return cmd, life, stderr
}

// endlessScript is a program that starts a child and never exits.
const endlessScript = "exec 7>life; echo ready >&7; sleep 1003 & sleep 1004"

func (w *testEnv) signal(cmd *exec.Cmd, signal os.Signal) {
	w.Helper()
	if err := cmd.Process.Signal(signal); err != nil {
		w.Fatal(err)
	}
}

// When millrace is killed, its programs die too. The next run removes its temporary files.
func TestCommand_DiesWhenRunIsKilled(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n"})
	cmd, life, _ := w.startAndAwaitProgram("run", "--shell", "--command", endlessScript, "--output", "out", "a.txt")
	w.signal(cmd, syscall.SIGKILL)
	// ReadAll returns when all processes that have the pipe open have exited.
	if _, err := io.ReadAll(life); err != nil {
		t.Error(err)
	}
	// Ignore the error, which only reports the kill.
	cmd.Wait()
	if left, err := os.ReadDir(w.folders.Temp); err != nil || len(left) != 1 {
		t.Errorf("left by the dead: %v %v", left, err)
	}
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "--output", "out2", "a.txt"), "")
}

func TestCommand_StopsWhenRunIsInterrupted(t *testing.T) {
	t.Parallel()
	for signal, status := range map[syscall.Signal]int{syscall.SIGINT: 130, syscall.SIGTERM: 143} {
		t.Run(signal.String(), func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{"a.txt": "a\n"})
			cmd, life, stderr := w.startAndAwaitProgram("run", "--shell", "--command", endlessScript, "--output", "out", "a.txt")
			w.signal(cmd, signal)
			w.wantExit(waitForExit(cmd, stderr), status, "")
			if text, err := io.ReadAll(life); err != nil || len(text) > 0 {
				t.Errorf("%q, %v", text, err)
			}
			if !strings.Contains(stderr.String(), "interrupted") {
				t.Errorf("said: %s", stderr)
			}
			if left := w.listFolder("out"); len(left) > 0 {
				t.Errorf("left in the output: %v", left)
			}
		})
	}
}

// A second signal ends the process, even if a function ignores its context.
func TestFunction_SecondSignalEndsStuckRun(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n", "b.txt": "b\n"})
	w.binary = functionsBinary
	cmd := w.command("run", "--log", "debug", "--function", "deaf", "a.txt")
	out, err := cmd.StderrPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	w.readAndTriggerAt(out, "job running", func() {
		w.signal(cmd, syscall.SIGINT)
		w.signal(cmd, syscall.SIGTERM)
	})
	if status := waitForExit(cmd, &bytes.Buffer{}).status; status != 130 && status != 143 {
		t.Errorf("status %d", status)
	}
	// Another run removes the temporary files that were left behind.
	w.wantSuccess(w.run("run", "-q", "--function", "silent", "a.txt"), "")
}

// When the reader closes the pipe, as head does, the job stops and the exit status is 0.
func TestSink_ClosedPipeEndsRunSuccessfully(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": strings.Repeat("line\n", 1<<20), "b.txt": "b\n"})
	w.write("c.txt", w.read("a.txt"))
	for _, args := range [][]string{
		{"--command", "cat", "a.txt", "c.txt", "b.txt"},
		{"--shell", "--command", "yes | head -c 200000000", "a.txt", "b.txt"},
		{"--sql", "SELECT line FROM input", "a.txt"},
	} {
		if args[0] == "--sql" && !hasSQL {
			continue
		}
		cmd := w.command(append([]string{"run"}, args...)...)
		var stderr bytes.Buffer
		cmd.Stderr = &stderr
		out, err := cmd.StdoutPipe()
		if err != nil {
			t.Fatal(err)
		}
		if err := cmd.Start(); err != nil {
			t.Fatal(err)
		}
		if line, err := bufio.NewReaderSize(out, 16).ReadString('\n'); err != nil || strings.TrimSpace(line) == "" {
			t.Errorf("%q, %v", line, err)
		}
		out.Close()
		w.wantSuccess(waitForExit(cmd, &stderr), "")
		if stderr.Len() > 0 {
			t.Errorf("%v: said %s", args, &stderr)
		}
	}
}
