// Package harness runs the millrace binary as real processes for tests. It gives each test private folders and
// ports, starts commands, coordinators and workers, waits for them, and cleans up after them. What a test runs and
// expects is left to its own package.
//
// Linking Millrace takes seconds, so most tests don't build it. Their own binary acts as Millrace instead:
//
//	func TestMain(m *testing.M) {
//		if harness.IsRunningAsMillrace() {
//			cli.Main()
//		}
//		m.Run()
//	}
//
// This package must not import Millrace, because every test binary that used it would then link DuckDB.
package harness

import (
	"bytes"
	"context"
	"errors"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/must"
)

// HangTimeout is how long a test waits before it concludes that a process hangs. A passing test never reaches it.
const HangTimeout = 5 * time.Minute

// RunAsMillraceEnvVar is the environment variable that makes a test binary act as Millrace. Its name doesn't begin
// with MILLRACE_, because Millrace would warn about an unknown setting.
const RunAsMillraceEnvVar = "TEST_AS_MILLRACE"

// IsRunningAsMillrace reports whether a test has started this process as Millrace.
func IsRunningAsMillrace() bool { return os.Getenv(RunAsMillraceEnvVar) != "" }

// TestBinaryPath returns the path of the test binary.
func TestBinaryPath() string { return must.Get(os.Executable()) }

// Command is like exec.Command, but the process is killed when the timeout expires or the test ends.
func Command(t testing.TB, timeout time.Duration, program string, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	t.Cleanup(cancel)
	return exec.CommandContext(ctx, program, args...)
}

// Run runs a command to its end, and returns its output and its exit status, which is -1 after a signal. It doesn't
// capture a stream that the caller has already connected. The test fails only if the command cannot be run at all.
func Run(t testing.TB, cmd *exec.Cmd) (stdout, stderr string, status int) {
	t.Helper()
	var out, log bytes.Buffer
	if cmd.Stdout == nil {
		cmd.Stdout = &out
	}
	if cmd.Stderr == nil {
		cmd.Stderr = &log
	}
	if err := cmd.Run(); err != nil && !errors.As(err, new(*exec.ExitError)) {
		t.Fatalf("%q: %v", cmd.Args[1:], err)
	}
	return out.String(), log.String(), cmd.ProcessState.ExitCode()
}

// Eventually polls a condition until it holds, and returns false if the timeout expires first. Use it only for a
// change that no process logs, and Process.AwaitLog otherwise.
func Eventually(timeout time.Duration, condition func() bool) bool {
	deadline := time.After(timeout)
	for tick := time.Tick(50 * time.Millisecond); !condition(); {
		select {
		case <-tick:
		case <-deadline:
			return false
		}
	}
	return true
}
