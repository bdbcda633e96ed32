package python

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// environmentInspector finds and checks the files of an environment, without running any of them.
type environmentInspector struct {
	checkPath       func(path string) error
	checkedLibDirs  map[string]bool // the library folders that were already checked
	visitedSiteDirs map[string]bool // the site folders that were already read
	importPaths     []string        // the paths that Python may import from
}

// maxSymlinkDepth is the length of the longest chain of symbolic links that Linux follows.
const maxSymlinkDepth = 40

// checkInterpreter checks an interpreter, and each place where it may look for its standard library. The places
// differ between versions of Python, so this checks all of them: the surroundings of the program, of each link
// that leads to the program, and of the `home` in pyvenv.cfg.
func (in *environmentInspector) checkInterpreter(path string) error {
	programs := symlinkChain(path)
	for _, program := range programs {
		bin := filepath.Dir(program)
		for _, config := range []string{filepath.Join(bin, "pyvenv.cfg"), filepath.Join(bin, "../pyvenv.cfg")} {
			if err := in.checkPaths(program, config); err != nil {
				return err
			}
			for _, home := range readVenvHomeDirs(config) {
				programs = append(programs, symlinkChain(filepath.Join(home, filepath.Base(program)))...)
			}
		}
	}
	for _, program := range programs {
		if err := in.checkPaths(program, program+"._pth"); err != nil {
			return err
		}
		if pathExists(program + "._pth") {
			return fmt.Errorf("%s._pth could make Python run its .pth files outside the sandbox: remove it, or use another interpreter", program)
		}
		if err := in.checkAncestorLibDirs(program); err != nil {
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
func (in *environmentInspector) checkAncestorLibDirs(program string) error {
	for folder := program; folder != "/"; {
		folder = filepath.Dir(folder)
		for _, name := range []string{"lib", "lib64"} {
			if err := in.checkLibDir(filepath.Join(folder, name)); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkLibDir checks a folder such as /usr/lib, and Python's folders and links in it. It skips the content of
// site folders, which -S leaves unused.
func (in *environmentInspector) checkLibDir(lib string) error {
	if in.checkedLibDirs[lib] {
		return nil
	}
	in.checkedLibDirs[lib] = true
	if err := in.checkPath(lib); err != nil {
		return err
	}
	visit := func(name string, entry fs.DirEntry, _ error) error {
		switch {
		case entry != nil && entry.Type().IsRegular(): // a plain file is as safe as its folder
			return nil
		case entry != nil && entry.IsDir() && isSitePackagesDir(name):
			return fs.SkipDir
		}
		return in.checkPath(filepath.Join(lib, name))
	}
	names, _ := fs.Glob(os.DirFS(lib), "*python3*") // ignore the error: the pattern is valid
	for _, name := range names {
		// Check the entry itself, because WalkDir follows a link at its start.
		if err := in.checkPath(filepath.Join(lib, name)); err != nil {
			return err
		}
		if err := fs.WalkDir(os.DirFS(lib), name, visit); err != nil {
			return err
		}
	}
	return nil
}

func (in *environmentInspector) checkPaths(paths ...string) error {
	for _, path := range paths {
		if err := in.checkPath(path); err != nil {
			return err
		}
	}
	return nil
}

// addImportPaths checks and records paths that Python may import from.
func (in *environmentInspector) addImportPaths(paths ...string) error {
	in.importPaths = append(in.importPaths, paths...)
	return in.checkPaths(paths...)
}

// addSiteDir adds a folder such as site-packages, and the paths that its files list.
func (in *environmentInspector) addSiteDir(folder string) error {
	if in.visitedSiteDirs[folder] {
		return nil
	}
	in.visitedSiteDirs[folder] = true
	if err := in.addImportPaths(folder); err != nil {
		return err
	}
	entries, _ := os.ReadDir(folder) // ignore the error: Python also skips a folder that it can't read
	for _, entry := range entries {
		file := filepath.Join(folder, entry.Name())
		if err := in.checkPath(file); err != nil {
			return err
		}
		if err := in.addPathsListedInFile(file); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	return nil
}

// addPathsListedInFile adds the paths in a .pth file, or in the module that finds the files of an editable install. It
// ignores other files.
func (in *environmentInspector) addPathsListedInFile(file string) (err error) {
	isFinder := filepath.Ext(file) == ".py" && strings.Contains(filepath.Base(file), "editable")
	if !isFinder && filepath.Ext(file) != ".pth" {
		return nil
	}
	for _, line := range readNonEmptyLines(file) {
		switch {
		case strings.HasPrefix(line, "#"):
		case isFinder, strings.HasPrefix(line, "import "), strings.HasPrefix(line, "import\t"):
			err = in.addQuotedPaths(line)
		default:
			err = in.addImportPaths(resolvePath(filepath.Dir(file), strings.TrimRight(line, " \t")))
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
func (in *environmentInspector) addQuotedPaths(code string) (err error) {
	for _, quoted := range quotedPathPattern.FindAllString(code, -1) {
		path := filepath.Clean(quoted[1 : len(quoted)-1])
		if strings.Contains(code, "addsitedir") {
			err = in.addSiteDir(path)
		} else {
			err = in.addImportPaths(path)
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
	return strings.FieldsFunc(strings.TrimPrefix(string(text), "\ufeff"), func(c rune) bool { return c == '\n' || c == '\r' })
}

// resolvePath returns a clean path. A relative path starts at the given folder.
func resolvePath(folder, path string) string {
	if filepath.IsAbs(path) {
		return filepath.Clean(path)
	}
	return filepath.Join(folder, path)
}
