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

// user runs Millrace and Python in a temporary folder of its own.
type user struct {
	*testing.T
	dir string
	env []string // environment variables to add to the test's environment
}

// newUser begins a long test, which runs in parallel with others.
func newUser(t *testing.T) *user {
	longtest.Skip(t)
	t.Parallel()
	return &user{t, t.TempDir(), append(harness.NewFolders(t).Variables(), "TZ=UTC")}
}

// in returns a copy of the user for a subtest.
func (u *user) in(t *testing.T) *user { return &user{t, u.dir, slices.Clone(u.env)} }

// path returns the absolute path of a name in the user's folder.
func (u *user) path(name string) string { return filepath.Join(u.dir, name) }

// write creates a file in the user's folder.
func (u *user) write(name, text string) {
	u.Helper()
	harness.WriteFile(u, u.path(name), text)
}

// command returns a command that runs Millrace. It doesn't start the command.
func (u *user) command(args ...string) *exec.Cmd {
	return u.program(harness.Self(), args...)
}

// program is like command, for any other program.
func (u *user) program(name string, args ...string) *exec.Cmd {
	cmd := exec.CommandContext(u.Context(), name, args...)
	cmd.Dir, cmd.Env = u.dir, append(os.Environ(), u.env...)
	return cmd
}

// start starts a coordinator or a worker, which ends with the test.
func (u *user) start(args ...string) *harness.Process {
	u.Helper()
	return harness.Serve(u, u.command(args...))
}

// ending holds a command's output and its exit status.
type ending struct {
	out, log string
	status   int
}

// finish runs a command to its end. A non-zero exit status doesn't fail the test.
func (u *user) finish(cmd *exec.Cmd) ending {
	u.Helper()
	out, log, status := harness.Run(u, cmd)
	return ending{out, log, status}
}

// succeed runs a command that must succeed.
func (u *user) succeed(cmd *exec.Cmd) ending {
	u.Helper()
	e := u.finish(cmd)
	if e.status != 0 {
		u.Fatalf("%.500q ended with %d:\n%s", cmd.Args[1:], e.status, e.log)
	}
	return e
}

// millrace runs the binary, which must succeed, and returns its standard output.
func (u *user) millrace(args ...string) string {
	u.Helper()
	return u.succeed(u.command(args...)).out
}

// refused runs Millrace, and checks that it fails with a message that contains the given text.
func (u *user) refused(text string, args ...string) {
	u.Helper()
	if e := u.finish(u.command(args...)); e.status == 0 || !strings.Contains(e.log, text) {
		u.Errorf("%q ended with %d, but should fail with %q:\n%s", args, e.status, text, e.log)
	}
}

// warned runs a command that must succeed with a warning.
func (u *user) warned(text string, args ...string) {
	u.Helper()
	if e := u.finish(u.command(args...)); e.status != 0 || !strings.Contains(e.log, text) {
		u.Errorf("%q ended with %d, but should succeed with %q:\n%s", args, e.status, text, e.log)
	}
}

// python runs a script with arguments, and returns its standard output.
func (u *user) python(script string, args ...string) string {
	u.Helper()
	return u.succeed(u.program("python3", append([]string{"-c", script}, args...)...)).out
}
