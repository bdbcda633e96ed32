package command

import (
	"errors"
	"fmt"
	"io/fs"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"

	"github.com/millrace/millrace/internal/engine/processor"
)

// crlfShebangHint explains why a script with Windows line ends does not start.
const crlfShebangHint = "its #! line ends in a carriage return: convert the script to Unix line ends (dos2unix)"

// These hints explain why an executable file does not start. A job without uploads runs in the worker's own working
// directory, which is a temporary folder only on a host of `run --ssh`.
const (
	noexecUploadsHint = "the worker's temporary folder is mounted noexec: start the worker with a --temp-dir that allows programs"
	noexecFolderHint  = "its folder is mounted noexec: move the program; with --ssh, set TMPDIR on the host to a folder that allows programs"
)

// noexecHint returns a hint if no program can be run from the job's working directory, and "" otherwise.
func noexecHint(a *processor.Attempt) string {
	var uploads string
	if a.ProgramWorkDir != nil {
		uploads, _ = a.ProgramWorkDir() // after an error, the process wouldn't have started
	}
	switch {
	case uploads != "" && isMountedNoexec(uploads):
		return noexecUploadsHint
	case uploads == "" && isMountedNoexec("."):
		return noexecFolderHint
	}
	return ""
}

// findExecutable finds a program's executable. If it is missing, the failure has the class INELIGIBLE, because another
// worker may have the program.
func findExecutable(argv []string) (string, error) {
	if len(argv) == 0 {
		return "", processor.Fatal("the command is empty")
	}
	name := argv[0]
	path, err := exec.LookPath(name)
	switch {
	case err == nil:
		return path, nil
	case strings.Contains(name, "="):
		return "", processor.Ineligible("%q is not a program: set variables with --env, or add --shell", name)
	case errors.Is(err, exec.ErrNotFound):
		return "", processor.Ineligible("the program %q is not on the PATH of the worker: install it there, or give its path, such as ./%[1]s", name)
	case errors.Is(err, fs.ErrNotExist) && filepath.IsAbs(name):
		return "", processor.Ineligible("the program %q does not exist: check the path, or install it on the worker's machine", name)
	case errors.Is(err, fs.ErrNotExist):
		return "", processor.Ineligible("the program %q does not exist: check the path; on a cluster, give an absolute path or use submit --upload", name)
	case errors.Is(err, fs.ErrPermission) && isMountedNoexec(name):
		return "", processor.Ineligible("the program %q can't be run, because %s", name, noexecFolderHint)
	case errors.Is(err, fs.ErrPermission):
		return "", processor.Ineligible("the program %q can't be run: permission denied; make it executable with chmod +x", name)
	}
	return "", processor.Ineligible("the program %q can't be run: %v", name, err)
}

// explainStartError explains why a program did not start. It doesn't read the program's file to find out more, because
// the job chooses that path and could point it at any file.
func explainStartError(name string, err error) error {
	if errors.Is(err, syscall.ENOEXEC) {
		return processor.Ineligible("%s can't be run: unknown executable format; a script needs a #! line, such as #!/bin/sh", name)
	}
	if errors.Is(err, syscall.EAGAIN) {
		return fmt.Errorf("start %s: %w; the limit on processes (ulimit -u, or the cgroup's pids.max) is reached: raise it, or lower -j", name, err)
	}
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("start %s: %w; if it is a script, its interpreter is missing, or %s", name, err, crlfShebangHint)
	}
	return fmt.Errorf("start %s: %w", name, err)
}

// crlfShebangErrorPattern matches the error that /usr/bin/env prints if the interpreter's name in a #! line ends in a
// carriage return.
var crlfShebangErrorPattern = regexp.MustCompile(`\benv: .*(\r|\\r)`)
