package python

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// Environment is an installation of Python with its packages.
type Environment struct {
	// Interpreter is an absolute path.
	Interpreter string
	// Version is Python's version, such as 3.12.1.
	Version string
	// Paths are the folders and files that the interpreter needs in a sandbox.
	Paths []string
}

const (
	inspectWithin = 30 * time.Second
	inspection    = `import sys; print("%d.%d.%d" % sys.version_info[:3], sys.prefix, sys.base_prefix, getattr(sys, "_base_executable", sys.executable), sep="\n")`
)

// Inspect runs an interpreter, or the one in an environment's folder, and describes its environment.
func Inspect(path string) (Environment, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return Environment{}, err
	}
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		path = filepath.Join(path, "bin", "python3")
	}
	ctx, cancel := context.WithTimeout(context.Background(), inspectWithin)
	defer cancel()
	out, err := exec.CommandContext(ctx, path, "-I", "-c", inspection).Output()
	lines := strings.Split(strings.TrimSpace(string(out)), "\n")
	if err == nil && len(lines) != 4 {
		err = errors.New("the program doesn't answer like Python 3")
	}
	if err != nil {
		return Environment{}, fmt.Errorf("%w; give the folder of a virtual environment, or an interpreter", err)
	}
	return Environment{Interpreter: path, Version: lines[0], Paths: append(lines[1:], path)}, nil
}
