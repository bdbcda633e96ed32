//go:build linux && cgo

package tables

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/client/cli"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// TestMain makes the test binary act as Millrace, unless it gets test flags. This also works for the copies
// that `run --ssh` starts on its hosts.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && !strings.HasPrefix(os.Args[1], "-test.") {
		cli.Main()
	}
	os.Exit(m.Run())
}

// testUser runs Millrace and Python in a temporary folder of its own.
type testUser struct {
	*testing.T
	dir      string
	extraEnv []string // environment variables to add to the test's environment
}

// newTestUser begins a long test, which runs in parallel with others.
func newTestUser(t *testing.T) *testUser {
	longtest.Skip(t)
	t.Parallel()
	return &testUser{t, t.TempDir(), append(harness.NewFolders(t).EnvOverrides(), "TZ=UTC")}
}

// forSubtest returns a copy of the user for a subtest.
func (u *testUser) forSubtest(t *testing.T) *testUser {
	return &testUser{t, u.dir, slices.Clone(u.extraEnv)}
}

// path returns the absolute path of a name in the user's folder.
func (u *testUser) path(name string) string { return filepath.Join(u.dir, name) }

// writeFile creates a file in the user's folder.
func (u *testUser) writeFile(name, text string) {
	u.Helper()
	harness.WriteFile(u, u.path(name), text)
}

// millraceCommand returns a command that runs Millrace. It doesn't start the command.
func (u *testUser) millraceCommand(args ...string) *exec.Cmd {
	return u.programCommand(harness.TestBinaryPath(), args...)
}

// programCommand is like millraceCommand, for any other program.
func (u *testUser) programCommand(name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(u.Context(), name, args...)
	cmd.Dir, cmd.Env = u.dir, append(os.Environ(), u.extraEnv...)
	return cmd
}

// startServer starts a coordinator or a worker, which ends with the test.
func (u *testUser) startServer(args ...string) *harness.Process {
	u.Helper()
	return harness.StartServer(u, u.millraceCommand(args...))
}

// commandResult holds a command's output and its exit status.
type commandResult struct {
	stdout, stderr string
	exitStatus     int
}

// runToExit runs a command to its end. A non-zero exit status doesn't fail the test.
func (u *testUser) runToExit(cmd *exec.Cmd) commandResult {
	u.Helper()
	out, log, status := harness.Run(u, cmd)
	return commandResult{out, log, status}
}

// mustRun runs a command that must succeed.
func (u *testUser) mustRun(cmd *exec.Cmd) commandResult {
	u.Helper()
	e := u.runToExit(cmd)
	if e.exitStatus != 0 {
		u.Fatalf("%.500q ended with %d:\n%s", cmd.Args[1:], e.exitStatus, e.stderr)
	}
	return e
}

// runMillrace runs the binary, which must succeed, and returns its standard output.
func (u *testUser) runMillrace(args ...string) string {
	u.Helper()
	return u.mustRun(u.millraceCommand(args...)).stdout
}

// expectFailure runs Millrace, and checks that it fails with a message that contains the given text.
func (u *testUser) expectFailure(text string, args ...string) {
	u.Helper()
	if e := u.runToExit(u.millraceCommand(args...)); e.exitStatus == 0 || !strings.Contains(e.stderr, text) {
		u.Errorf("%q ended with %d, but should fail with %q:\n%s", args, e.exitStatus, text, e.stderr)
	}
}

// expectWarning runs a command that must succeed with a warning.
func (u *testUser) expectWarning(text string, args ...string) {
	u.Helper()
	if e := u.runToExit(u.millraceCommand(args...)); e.exitStatus != 0 || !strings.Contains(e.stderr, text) {
		u.Errorf("%q ended with %d, but should succeed with %q:\n%s", args, e.exitStatus, text, e.stderr)
	}
}

// runPython runs a script with arguments, and returns its standard output.
func (u *testUser) runPython(script string, args ...string) string {
	u.Helper()
	return u.mustRun(u.programCommand("python3", append([]string{"-c", script}, args...)...)).stdout
}
