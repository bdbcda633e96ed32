package python

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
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
	// ImportPath is sys.path. The interpreter may run code from these folders whenever it starts.
	ImportPath []string
}

const (
	inspectWithin = 30 * time.Second
	inspection    = `import sys; print("%d.%d.%d" % sys.version_info[:3], sys.prefix, sys.base_prefix, getattr(sys, "_base_executable", sys.executable), *sys.path, sep="\n")`
)

// Inspect runs a Python interpreter and describes its environment. The path names either the interpreter or the
// folder of a virtual environment.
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
	if err == nil && len(lines) < 4 {
		err = errors.New("the program doesn't answer like Python 3")
	}
	if err != nil {
		return Environment{}, fmt.Errorf("%w; give the folder of a virtual environment, or an interpreter", err)
	}
	paths := append(slices.Clone(lines[1:4]), path)
	for _, folder := range lines[4:] {
		isInside := strings.HasPrefix(folder, lines[1]+"/") || strings.HasPrefix(folder, lines[2]+"/")
		if holdsOnlyPackages(folder) && !isInside {
			paths = append(paths, folder)
		}
	}
	return Environment{Interpreter: path, Version: lines[0], Paths: paths, ImportPath: lines[4:]}, nil
}

// holdsOnlyPackages reports whether a folder on the import path is one that pip installs into. Any other folder,
// such as the project of an editable install, may hold secrets, so a sandbox shows it only with --allow-read.
func holdsOnlyPackages(folder string) bool {
	return filepath.Base(folder) == "site-packages" || filepath.Base(folder) == "dist-packages"
}
