//go:build unix

package e2e

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestCommand_UnclosedQuoteIsRefused(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n"})
	w.wantExit(w.run("run", "a.txt", "--command", "echo 'x"), 2, "", "quote that is never closed")
}

func TestCommand_FailureNamesItsCause(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		args []string
		said []string
	}{
		"missing":        {[]string{"--command", "no-such-program -x"}, []string{`"no-such-program" is not on the PATH`, "install it"}},
		"missing path":   {[]string{"--command", "./no/such"}, []string{`"./no/such" does not exist`}},
		"no program":     {[]string{"--command", "./a.txt"}, []string{`"./a.txt" can't be run`, "permission denied"}},
		"a folder":       {[]string{"--command", "/tmp"}, []string{`"/tmp" can't be run`, "is a directory"}},
		"no interpreter": {[]string{"--command", "./script"}, []string{"./script", "#!"}},
		"missing in a shell": {[]string{"--shell", "--command", "no-such-program"},
			[]string{"status 127", "a program in it was not found", "no-such-program"}},
		"exit 3": {[]string{"--retries", "0", "--shell", "--command", "echo one >&2; echo two >&2; exit 3"},
			[]string{"exited with status 3", "one\ntwo\n", "a.txt"}},
		"killed":     {[]string{"--retries", "0", "--shell", "--command", "echo last >&2; kill -9 $$"}, []string{"killed by SIGKILL", "last\n"}},
		"aborted":    {[]string{"--retries", "0", "--shell", "--command", "kill -ABRT $$"}, []string{"killed by SIGABRT"}},
		"hangs":      {[]string{"--retries", "0", "--timeout", "2s", "--shell", "--command", "echo last >&2; sleep 1000"}, []string{"longer than the 2s", "last\n"}},
		"hangs deaf": {[]string{"--retries", "0", "--timeout", "200ms", "--shell", "--command", "trap '' TERM INT HUP; sleep 1000; sleep 1000"}, []string{"longer than the 200ms"}},
		"deadline":   {[]string{"--deadline", "300ms", "--command", "sleep 1000"}, []string{"did not finish within 300ms of its submission"}},
		"no Arrow": {[]string{"--retries", "0", "--command", "echo hi", "--command-output", "arrow", "--output-format", "csv"},
			[]string{"echo hi", "should write an Arrow IPC stream"}},
		"no JSON":       {[]string{"--command", "echo hi", "--command-output", "json", "--columns", "a INT", "--output-format", "csv"}, []string{"in a program's output", `"hi"`}},
		"warm and gone": {[]string{"--retries", "0", "--warm", "--command", "true"}, []string{`the command "true"`, "without writing an Arrow stream"}},
		"warm and mute": {[]string{"--retries", "0", "--warm", "--timeout", "200ms", "--command", "sleep 1000"}, []string{"longer than the 200ms"}},
		"odd bytes":     {[]string{"--retries", "0", "--shell", "--command", `printf 'a\377b\000c' >&2; exit 4`}, []string{"status 4"}},
	} {
		t.Run(name, func(t *testing.T) {
			// This case needs SQL support, because DuckDB parses --columns.
			if name == "no JSON" {
				needSQL(t)
			}
			w := newParallelEnv(t, map[string]string{"a.txt": "a\n", "script": "echo no line with the interpreter\n"})
			if err := os.Chmod(w.path("script"), 0o755); err != nil {
				t.Fatal(err)
			}
			if name == "no interpreter" {
				w.write("script", "\x01\x02\x03")
			}
			got := w.run(append([]string{"run", "--output", "out", "a.txt"}, c.args...)...)
			w.wantFailure(got, c.said...)
			if strings.Contains(got.stderr, "level=") {
				t.Errorf("it is logged besides:\n%s", got.stderr)
			}
			if left := w.listFolder("out"); len(left) > 0 {
				t.Errorf("left in the output: %v", left)
			}
		})
	}
}

// A failed command is retried as often as --retries says. The output of failed attempts is not in the
// result.
func TestCommand_RetryDiscardsFailedOutput(t *testing.T) {
	const flaky = `cat; echo x >>tries; test $(wc -l <tries) -ge 3`
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n"})
	w.wantSuccess(w.run("run", "--retries", "3", "--shell", "--command", flaky, "a.txt"), "a\n", "2 retries")
	w.write("tries", "")
	got := w.run("run", "--retries", "3", "--shell", "--command", flaky, "--json", "a.txt")
	w.wantSuccess(got, "a\n")
	if s := w.parseSummary(got.stderr).GetJob().GetStats(); s.GetRetries() != 2 || s.GetCounters().GetRecordsIn() != 1 || s.GetCounters().GetRecordsOut() != 1 {
		t.Errorf("%+v", s)
	}
	w.write("tries", "")
	got = w.run("run", "--shell", "--command", flaky, "--retries", "1", "--json", "a.txt")
	w.wantFailure(got, "exited with status 1")
	if s := w.parseSummary(got.stderr).GetJob().GetStats(); s.GetRetries() != 1 {
		t.Errorf("%+v", s)
	}
}

// Programs may leave their input unread, or close it.
func TestCommand_MayIgnoreStandardInput(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": strings.Repeat("0123456789\n", 1<<20)})
	w.wantSuccess(w.run("run", "-q", "--command", "true", "a.txt"), "")
	w.wantSuccess(w.run("run", "-q", "--command", "head -c 4", "a.txt"), "0123")
	w.wantSuccess(w.run("run", "-q", "--shell", "--command", "exec <&-; echo closed", "a.txt"), "closed\n")
	w.wantFailure(w.run("run", "-q", "--command", "false", "--retries", "0", "a.txt"), "exited with status 1")
}

// When a batch ends, all processes that it has started end too, even if they have been reparented.
func TestCommand_LeftoverChildrenAreKilled(t *testing.T) {
	t.Parallel()
	for name, shell := range map[string]string{
		"in the background": "sleep 1001 >&- 2>&- & echo done",
		"quiet":             "sleep 1001 >/dev/null 2>&1 </dev/null & echo done",
		"of a child":        "(sleep 1001 & sleep 1002 &) >&- 2>&-; echo done",
		"in a session":      "setsid sleep 1001 >/dev/null 2>&1 </dev/null & echo done",
		"deaf":              "(trap '' TERM HUP INT; sleep 1001; sleep 1002) >/dev/null 2>&1 & echo done",
	} {
		t.Run(name, func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{"a.txt": "a\n"})
			if strings.Contains(shell, "setsid") {
				if _, err := exec.LookPath("setsid"); err != nil {
					t.Skip("no program setsid")
				}
			}
			w.wantExit(w.run("run", "-q", "--shell", "--command", shell, "a.txt"), 0, "done\n", "left a child process running")
			w.wantNoProcesses()
		})
	}
}

// A large output is streamed, and not held in memory.
func TestCommand_LargeOutputUsesBoundedMemory(t *testing.T) {
	size := 400 << 20
	if !longtest.UsesLargeSizes() {
		size = 100 << 20
	}
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n", "b.txt": "b\n"})
	cmd := w.command("run", "--max-memory", "256MiB", "--json", "--shell", "--command", fmt.Sprintf("yes | head -c %d", size/2), "a.txt", "b.txt")
	out, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	n, err := io.Copy(io.Discard, out)
	if err != nil || n != int64(size) {
		t.Errorf("%d bytes, want %d: %v", n, size, err)
	}
	w.wantSuccess(waitForExit(cmd, &stderr), "")
	if peak := w.parseSummary(stderr.String()).GetLocal().GetPeakMemoryBytes(); peak > 256<<20 {
		t.Errorf("%d bytes of memory", peak)
	}
	noisy := func(bytes int, flag string, said ...string) runResult {
		got := w.run("run", "-q", flag, "--retries", "0", "--shell", "--command", fmt.Sprintf("yes error | head -c %d >&2; exit 1", bytes), "a.txt")
		w.wantFailure(got, append(said, "exited with status 1")...)
		if len(got.stderr) > 32<<10 {
			t.Errorf("%s: %d bytes of errors", flag, len(got.stderr))
		}
		return got
	}
	noisy(1<<20, "--json=false", "  | error")
	if peak := w.parseSummary(noisy(size/4, "--json", `error\nerror`).stderr).GetLocal().GetPeakMemoryBytes(); peak > 256<<20 {
		t.Errorf("%d bytes of memory", peak)
	}
}

// waitForExit waits until a process has exited and closed its standard error.
func waitForExit(cmd *exec.Cmd, stderr *bytes.Buffer) runResult {
	// Ignore the error, because ProcessState has the exit status.
	cmd.Wait()
	return runResult{"", stderr.String(), cmd.ProcessState.ExitCode()}
}

func TestFunction_FailureNamesItsCause(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n", "boom.txt": "fine\nboom\n", "stuck.txt": "stuck\n"})
	w.binary = functionsBinary
	got := w.run("run", "--function", "panics", "--retries", "0", "a.txt", "boom.txt")
	w.wantExit(got, 1, got.stdout, "panicked in", "boom.txt at line 2: struck boom", "  | goroutine", "runWithFunctions")
	w.wantFailure(w.run("run", "--function", "endless", "--retries", "0", "--timeout", "2s", "--output", "out", "a.txt", "stuck.txt"), "longer than the 2s", "stuck.txt")
	w.wantFailure(w.run("run", "--function", "deaf", "--retries", "0", "--timeout", "200ms", "--output", "out", "a.txt"), "longer than the 200ms")
	w.wantFailure(w.run("run", "--function", "nobody", "a.txt"), `"nobody"`, "ask, count, deaf, double, endless, panics, reverse, same, silent, tagged, wait")
	w.wantSuccess(w.run("run", "-q", "--function", "silent", "a.txt"), "")
	w.wantSuccess(w.run("run", "-q", "--function", "silent", "--output", "out", "a.txt"), "")
	if left := w.readCommittedOutput("out"); len(left) > 0 {
		t.Errorf("out holds %s", left)
	}
}
