package python

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/base/bom"
)

// This file finds every path from which a Python interpreter could load code, so that InspectEnvironment can check that
// no job is able to write there. It imitates Python's own search by reading files as text. Paths are checked even if
// they don't exist, because a job could otherwise create them later.

// environmentInspector finds and checks the files of an environment, without running any of them.
type environmentInspector struct {
	checkPath       func(path string) error
	checkedLibDirs  map[string]bool // the library folders that were already checked
	visitedSiteDirs map[string]bool // the site folders that were already read
	importPaths     []string        // the paths that Python may import from
}

// maxSymlinkDepth is the length of the longest chain of symbolic links that Linux follows.
const maxSymlinkDepth = 40

// checkInterpreter checks an interpreter, and each location where it may look for its standard library. The locations
// differ between versions of Python, so this checks all of them: the surroundings of the program, of each link
// that leads to the program, and of the `home` in pyvenv.cfg.
func (e *environmentInspector) checkInterpreter(path string) error {
	programs := symlinkChain(path)
	for _, program := range programs {
		bin := filepath.Dir(program)
		for _, config := range []string{filepath.Join(bin, "pyvenv.cfg"), filepath.Join(bin, "../pyvenv.cfg")} {
			if err := e.checkPaths(program, config); err != nil {
				return err
			}
			for _, home := range readVenvHomeDirs(config) {
				programs = append(programs, symlinkChain(filepath.Join(home, filepath.Base(program)))...)
			}
		}
	}

	// A ._pth file beside a program overrides the import path and the option -S, so refuse it.
	for _, program := range programs {
		if err := e.checkPaths(program, program+"._pth"); err != nil {
			return err
		}
		if pathExists(program + "._pth") {
			return fmt.Errorf("%s._pth could make Python run its .pth files outside the sandbox: remove it, or use another interpreter", program)
		}
		if err := e.checkAncestorLibDirs(program); err != nil {
			return err
		}
	}
	return nil
}

// symlinkChain returns a path, each path in its chain of symbolic links, and its fully resolved form.
func symlinkChain(path string) []string {
	paths := []string{path}
	if real, err := filepath.EvalSymlinks(path); err == nil {
		paths = append(paths, real)
	}
	for range maxSymlinkDepth {
		target, err := os.Readlink(path)
		if err != nil {
			break
		}
		path = resolvePath(filepath.Dir(path), target)
		paths = append(paths, path)
	}
	return paths
}

// readVenvHomeDirs returns the value of each `home` in a pyvenv.cfg, as an absolute path.
func readVenvHomeDirs(config string) (folders []string) {
	for _, line := range readNonEmptyLines(config) {
		key, value, _ := strings.Cut(line, "=")
		home, err := filepath.Abs(strings.TrimSpace(value))
		if err == nil && strings.ToLower(strings.TrimSpace(key)) == "home" {
			folders = append(folders, home)
		}
	}
	return folders
}

// checkAncestorLibDirs checks the library folders in each folder above a program. Python searches all of these for
// its standard library.
func (e *environmentInspector) checkAncestorLibDirs(program string) error {
	for folder := program; folder != "/"; {
		folder = filepath.Dir(folder)
		for _, name := range []string{"lib", "lib64"} {
			if err := e.checkLibDir(filepath.Join(folder, name)); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkLibDir checks a folder such as /usr/lib, and Python's folders and links in it. It skips the content of
// site folders, which -S leaves unused.
func (e *environmentInspector) checkLibDir(lib string) error {
	if e.checkedLibDirs[lib] {
		return nil
	}
	e.checkedLibDirs[lib] = true
	if err := e.checkPath(lib); err != nil {
		return err
	}

	visit := func(name string, entry fs.DirEntry, _ error) error {
		switch {
		case entry != nil && entry.Type().IsRegular(): // a plain file is as safe as its folder
			return nil
		case entry != nil && entry.IsDir() && isSitePackagesDir(name):
			return fs.SkipDir
		}
		return e.checkPath(filepath.Join(lib, name))
	}
	names, _ := fs.Glob(os.DirFS(lib), "*python3*") // ignore the error: the pattern is valid
	for _, name := range names {
		// Check the entry itself, because WalkDir follows a link at its start.
		if err := e.checkPath(filepath.Join(lib, name)); err != nil {
			return err
		}
		if err := fs.WalkDir(os.DirFS(lib), name, visit); err != nil {
			return err
		}
	}
	return nil
}

func (e *environmentInspector) checkPaths(paths ...string) error {
	for _, path := range paths {
		if err := e.checkPath(path); err != nil {
			return err
		}
	}
	return nil
}

// addImportPaths checks and records paths that Python may import from.
func (e *environmentInspector) addImportPaths(paths ...string) error {
	e.importPaths = append(e.importPaths, paths...)
	return e.checkPaths(paths...)
}

// addSiteDir adds a folder such as site-packages, and the paths that its files list.
func (e *environmentInspector) addSiteDir(folder string) error {
	if e.visitedSiteDirs[folder] {
		return nil
	}
	e.visitedSiteDirs[folder] = true
	if err := e.addImportPaths(folder); err != nil {
		return err
	}
	entries, _ := os.ReadDir(folder) // ignore the error: Python also skips a folder that it can't read
	for _, entry := range entries {
		file := filepath.Join(folder, entry.Name())
		if err := e.checkPath(file); err != nil {
			return err
		}
		if err := e.addPathsListedInFile(file); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	return nil
}

// addPathsListedInFile adds the paths in a .pth file, or in the module that finds the files of an editable install. It
// ignores other files.
func (e *environmentInspector) addPathsListedInFile(file string) (err error) {
	isFinder := filepath.Ext(file) == ".py" && strings.Contains(filepath.Base(file), "editable")
	if !isFinder && filepath.Ext(file) != ".pth" {
		return nil
	}
	for _, line := range readNonEmptyLines(file) {
		switch {
		case strings.HasPrefix(line, "#"):
		case isFinder, strings.HasPrefix(line, "import "), strings.HasPrefix(line, "import\t"):
			err = e.addQuotedPaths(line)
		default:
			err = e.addImportPaths(resolvePath(filepath.Dir(file), strings.TrimRight(line, " \t")))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

var quotedPathPattern = regexp.MustCompile(`'/[^']*'|"/[^"]*"`)

// addQuotedPaths adds the absolute paths in the string literals of a line of code. A path that the code computes stays
// unknown, but such code only ever runs in a sandbox.
func (e *environmentInspector) addQuotedPaths(code string) (err error) {
	for _, quoted := range quotedPathPattern.FindAllString(code, -1) {
		path := filepath.Clean(quoted[1 : len(quoted)-1])
		if strings.Contains(code, "addsitedir") {
			err = e.addSiteDir(path)
		} else {
			err = e.addImportPaths(path)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// readNonEmptyLines returns the non-empty lines of a text file. Like Python, it treats an unreadable file as empty.
func readNonEmptyLines(file string) []string {
	text, _ := os.ReadFile(file)
	return strings.FieldsFunc(bom.Trim(string(text)), func(c rune) bool { return c == '\n' || c == '\r' })
}

// resolvePath returns a clean path. A relative path starts at the given folder.
func resolvePath(folder, path string) string {
	if filepath.IsAbs(path) {
		return filepath.Clean(path)
	}
	return filepath.Join(folder, path)
}
