//go:build unix

package cli

import (
	"bufio"
	"bytes"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// startAndAwaitProgram starts a job, and waits until its program is running. It returns the process, and the unread
// parts of the process's standard output and standard error.
func (w *workspace) startAndAwaitProgram(args ...string) (*exec.Cmd, io.Reader, *bytes.Buffer) {
	w.Helper()
	cmd := w.newCommand(args...)
	stderr := &bytes.Buffer{}
	cmd.Stderr = stderr
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		w.Fatal(err)
	}
	fifo := filepath.Join(w.dir, "running")
	if err := syscall.Mkfifo(fifo, 0o600); err != nil {
		w.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		w.Fatal(err)
	}
	// Opening the fifo blocks until the job's program opens it for writing.
	signal, err := os.Open(fifo)
	if err != nil {
		w.Fatal(err)
	}
	defer signal.Close()
	if line, err := bufio.NewReader(signal).ReadString('\n'); err != nil || line != "running\n" {
		w.Fatalf("%q, %v", line, err)
	}
	return cmd, stdout, stderr
}

const announceAndHangScript = "echo running >running; sleep 1000"

func TestSignal_CancelsRun(t *testing.T) {
	for _, signal := range []syscall.Signal{syscall.SIGINT, syscall.SIGTERM} {
		t.Run(signal.String(), func(t *testing.T) {
			w := newWorkspace(t, bookFiles)
			cmd, _, stderr := w.startAndAwaitProgram("run", "--shell", "--command", announceAndHangScript, "books/a.txt")
			if err := cmd.Process.Signal(signal); err != nil {
				t.Fatal(err)
			}
			got := w.resultAfterWait(cmd, cmd.Wait(), &bytes.Buffer{}, stderr)
			w.want(got, 128+int(signal), "", "interrupted")
			w.wantNoProcess("sleep")
		})
	}
}

// A second signal ends the process, even if a function never returns.
func TestSignal_SecondOneExitsImmediately(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, bookFiles)
	cmd, _, _ := w.startAndAwaitProgram("run", "--function", "forever", "books/a.txt")
	for _, signal := range []syscall.Signal{syscall.SIGINT, syscall.SIGTERM} {
		if err := cmd.Process.Signal(signal); err != nil {
			t.Fatal(err)
		}
	}
	cmd.Wait() // the exit status is checked below
	if status := cmd.ProcessState.ExitCode(); status != 130 && status != 143 {
		t.Errorf("status %d", status)
	}
	w.run("", "run", "-q", "--command", "cat", "books/a.txt") // removes the first process's temporary files
}

// wantNoProcess checks that no process from this test is still running the given command.
func (w *workspace) wantNoProcess(command string) {
	w.Helper()
	processes, err := filepath.Glob("/proc/[0-9]*/cwd")
	if err != nil {
		w.Fatal(err)
	}
	for _, cwd := range processes {
		if at, err := os.Readlink(cwd); err == nil && at == w.dir {
			line, _ := os.ReadFile(filepath.Join(filepath.Dir(cwd), "cmdline"))
			if !bytes.Contains(line, []byte(command)) {
				continue
			}
			w.Errorf("%s runs still", strings.ReplaceAll(string(line), "\x00", " "))
		}
	}
}

// If the reader closes the pipe, the job stops without an error.
func TestClosedPipe_OnStdoutEndsQuietly(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	cmd := w.newCommand("run", "--shell", "--command", "yes | head -c 100000000", "books", "--events", "events.jsonl")
	stderr := &bytes.Buffer{}
	cmd.Stderr = stderr
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	if line, err := bufio.NewReaderSize(stdout, 16).ReadString('\n'); err != nil || line != "y\n" {
		t.Fatalf("%q, %v", line, err)
	}
	stdout.Close()
	got := w.resultAfterWait(cmd, cmd.Wait(), &bytes.Buffer{}, stderr)
	w.want(got, 0, "")
	if got.stderr != "" {
		t.Errorf("standard error: %s", got.stderr)
	}
	if end := w.readEvents("events.jsonl").finalSummary(); end.GetError() != "" || end.GetErrorCode() != "" {
		t.Errorf("the command has succeeded, but the end is %v", end)
	}
	w.wantNoProcess("yes")
}

// A closed pipe is harmless only on standard output. If a bucket's server closes its connection, that is an error.
func TestClosedPipe_ElsewhereIsError(t *testing.T) {
	r := &jobReporter{app: &app{stdout: os.Stdout}, options: &reportOptions{}}
	if err := r.finishReport(&os.SyscallError{Syscall: "write", Err: syscall.EPIPE}, nil); err == nil {
		t.Error("the command has succeeded")
	}
}

func TestStdout_FullDiskFailsRun(t *testing.T) {
	full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
	if err != nil {
		t.Skipf("no /dev/full: %v", err)
	}
	defer full.Close()
	w := newWorkspace(t, bookFiles)
	cmd := w.newCommand("run", "--command", "cat", "books")
	cmd.Stdout = full
	w.want(w.runToExit(cmd), 1, "", "write the result", "no space left")
}

// A failed write to standard output is an error, unless the reader has closed the pipe.
func TestStdout_WriteErrorsAreReported(t *testing.T) {
	full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
	if err != nil {
		t.Skipf("no /dev/full: %v", err)
	}
	defer full.Close()
	readEnd, closed, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer closed.Close()
	readEnd.Close()
	w := newWorkspace(t, bookFiles)
	for _, args := range [][]string{{"version"}, {"version", "--json"}, {"check", "--schema"}, {"help"}, {"run", "--explain", "--command", "cat", "books"}} {
		cmd := w.newCommand(args...)
		cmd.Stdout = full
		w.want(w.runToExit(cmd), 1, "", "millrace: ", "no space left")
		cmd = w.newCommand(args...)
		cmd.Stdout = closed
		if got := w.runToExit(cmd); got.exitStatus != 0 || got.stderr != "" {
			t.Errorf("%v, into a closed pipe: %+v", args, got)
		}
	}
}

// The next run removes the temporary folder of a process that was killed.
func TestRun_RemovesTempFilesOfKilledRun(t *testing.T) {
	w := newWorkspace(t, bookFiles)
	cmd, _, _ := w.startAndAwaitProgram("run", "--shell", "--command", announceAndHangScript, "books/a.txt")
	if err := cmd.Process.Kill(); err != nil {
		t.Fatal(err)
	}
	cmd.Wait() // the error only reports the kill
	if left, err := os.ReadDir(w.tempDir); err != nil || len(left) != 1 {
		t.Fatalf("left by the dead: %v %v", left, err)
	}
	w.want(w.run("", "run", "-q", "--command", "wc -w", "books/a.txt"), 0, "3\n")
}
