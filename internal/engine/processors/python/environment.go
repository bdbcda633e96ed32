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
	// Executable is the program that finally runs. It differs from Interpreter if that is a wrapper, such as a pyenv shim.
	Executable string
	// Version is Python's version, such as 3.12.1.
	Version string
	// SandboxPaths are the folders and files that the interpreter needs in a sandbox.
	SandboxPaths []string
}

// InspectEnvironment describes a Python environment. The path names either the interpreter or the folder of a virtual
// environment. The function check must refuse each path that a job could change or create.
//
// The interpreter runs outside the sandbox, and its output decides what later sandboxes can read. So it must not
// run a job's code. The inspection has three steps:
//
//  1. It checks the files that the interpreter may load at its start.
//  2. It runs the interpreter with -I -S, which loads only the standard library.
//  3. It reads the .pth files as text, and checks each listed path, whether or not the path exists.
//
// A job can't change a path that has passed the check, so the path is safe to use afterwards.
func InspectEnvironment(path string, check func(path string) error) (Environment, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return Environment{}, err
	}
	if info, err := os.Stat(path); err == nil && info.IsDir() {
		path = filepath.Join(path, "bin", "python3")
	}

	inspector := &environmentInspector{checkPath: check, checkedLibDirs: map[string]bool{}, visitedSiteDirs: map[string]bool{}}
	if err := inspector.checkInterpreter(path); err != nil {
		return Environment{}, err
	}

	layout, err := queryInterpreterLayout(path)
	if err != nil {
		return Environment{}, fmt.Errorf("%w; give the folder of a virtual environment, or an interpreter", err)
	}
	paths := []string{layout.prefix, layout.basePrefix, layout.baseExecutable, path}
	if err := inspector.addImportPaths(slices.Concat(paths, layout.stdlibPaths)...); err != nil {
		return Environment{}, err
	}
	for _, folder := range layout.siteDirs {
		if err := inspector.addSiteDir(folder); err != nil {
			return Environment{}, err
		}
	}

	// The sandbox also needs the package folders that lie outside the installation.
	for _, folder := range inspector.importPaths {
		isInside := strings.HasPrefix(folder, layout.prefix+"/") || strings.HasPrefix(folder, layout.basePrefix+"/")
		if isSitePackagesDir(folder) && !isInside && pathExists(folder) {
			paths = append(paths, folder)
		}
	}
	return Environment{Interpreter: path, Executable: layout.executable, Version: layout.version, SandboxPaths: paths}, nil
}

// isSitePackagesDir reports whether a folder on the import path is one that pip installs into. Any other folder,
// such as the project of an editable install, may hold secrets, so a sandbox shows it only with --allow-read.
func isSitePackagesDir(folder string) bool {
	return filepath.Base(folder) == "site-packages" || filepath.Base(folder) == "dist-packages"
}

func pathExists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}

// interpreterLayout describes where an interpreter's files are.
type interpreterLayout struct {
	version, prefix, basePrefix, baseExecutable, executable string

	stdlibPaths []string // the folders and zip files of the standard library
	siteDirs    []string // the folders whose .pth files a normal start reads; some may be missing
}

const inspectTimeout = 30 * time.Second

// printLayoutScript prints a layout as three lines, whose fields are separated by NUL. Before Python 3.14, -S also
// skips the part of pyvenv.cfg that sets the prefix, so the program repeats that part. With -S, importing site runs no
// .pth file. The folders come from that module because distributions such as Debian change them.
const printLayoutScript = `
import os, site, sys
prefixes = [sys.base_prefix, sys.base_exec_prefix]
here = os.path.dirname(os.path.abspath(sys.executable))
for folder in here, os.path.dirname(here):
    if os.path.isfile(folder + "/pyvenv.cfg"):
        with open(folder + "/pyvenv.cfg", encoding="utf-8") as file:
            pairs = [line.lower().split("=", 1) for line in file if "=" in line]
        settings = {key.strip(): value.strip() for key, value in pairs}
        if settings.get("include-system-site-packages", "true") != "true":
            prefixes = []
        sys.prefix = sys.exec_prefix = os.path.dirname(here)
        break
names = ["%d.%d.%d" % sys.version_info[:3], sys.prefix, sys.base_prefix, getattr(sys, "_base_executable", sys.executable), sys.executable]
for fields in names, sys.path, site.getsitepackages([sys.prefix] + prefixes):
    print(*fields, sep="\0")
`

// queryInterpreterLayout runs printLayoutScript in an interpreter, without loading its packages, and parses the output.
func queryInterpreterLayout(interpreter string) (interpreterLayout, error) {
	ctx, cancel := context.WithTimeout(context.Background(), inspectTimeout)
	defer cancel()
	out, err := exec.CommandContext(ctx, interpreter, "-I", "-S", "-c", printLayoutScript).Output()
	if err != nil {
		return interpreterLayout{}, err
	}

	var lines [][]string
	for line := range strings.SplitSeq(strings.TrimSpace(string(out)), "\n") {
		lines = append(lines, strings.Split(line, "\x00"))
	}
	if len(lines) != 3 || len(lines[0]) != 5 {
		return interpreterLayout{}, errors.New("the program is not a Python 3 interpreter: its output is unexpected")
	}
	names := lines[0]
	return interpreterLayout{
		version:        names[0],
		prefix:         names[1],
		basePrefix:     names[2],
		baseExecutable: names[3],
		executable:     names[4],
		stdlibPaths:    lines[1],
		siteDirs:       lines[2],
	}, nil
}
