package command

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"strings"
	"syscall"

	"github.com/millrace/millrace/worker/processor"
)

// carriageReturn explains why a script with Windows line ends does not start.
const carriageReturn = "its #! line ends in a carriage return: convert the script to Unix line ends (dos2unix)"

// lookUpFailure explains why a program was not found. Another worker may have it.
func lookUpFailure(name string, err error) error {
	switch {
	case strings.Contains(name, "="):
		return processor.Unable("%q is not a program: set variables with --env, or add --shell", name)
	case errors.Is(err, exec.ErrNotFound):
		return processor.Unable("the program %q is not on the PATH of the worker: install it there, or give its path, such as ./%[1]s", name)
	case errors.Is(err, fs.ErrNotExist):
		return processor.Unable("the program %q does not exist: check the path, or install it on every worker", name)
	case errors.Is(err, fs.ErrPermission):
		return processor.Unable("the program %q can't be run: permission denied; make it executable with chmod +x", name)
	}
	return processor.Unable("the program %q can't be run: %v", name, err)
}

// startFailure explains why the executable at path did not start.
func startFailure(name, path string, err error) error {
	if errors.Is(err, syscall.ENOEXEC) {
		return processor.Unable("%s can't be run: unknown executable format; a script needs a #! line, such as #!/bin/sh", name)
	}
	if errors.Is(err, fs.ErrNotExist) {
		if line := shebang(path); strings.HasSuffix(line, "\r") {
			return processor.Unable("%s can't be run: %s", name, carriageReturn)
		} else if line != "" {
			return processor.Unable("%s can't be run: the interpreter in its #! line does not exist: install it, or correct the line", name)
		}
	}
	return fmt.Errorf("start %s: %w", name, err)
}

// shebang returns the #! line of a script without its newline. It is empty for other files.
func shebang(path string) string {
	f, err := os.OpenFile(path, os.O_RDONLY|syscall.O_NONBLOCK, 0)
	if err != nil {
		return ""
	}
	defer f.Close()
	head := make([]byte, 256) // Linux reads no more
	n, _ := f.Read(head)
	if line, _, _ := strings.Cut(string(head[:n]), "\n"); strings.HasPrefix(line, "#!") {
		return line
	}
	return ""
}
