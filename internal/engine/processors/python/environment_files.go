package python

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// inspector finds and checks the files of an environment, without running any of them.
type inspector struct {
	check     func(path string) error
	libraries map[string]bool // the library folders that were already checked
	sites     map[string]bool // the site folders that were already read
	listed    []string        // the paths that Python may import from
}

// maxLinks is the length of the longest chain of symbolic links that Linux follows.
const maxLinks = 40

// checkInterpreter checks an interpreter, and each place where it may look for its standard library. The places
// differ between versions of Python, so this checks all of them: the surroundings of the program, of each link
// that leads to the program, and of the `home` in pyvenv.cfg.
func (in *inspector) checkInterpreter(path string) error {
	programs := withTargets(path)
	for _, program := range programs {
		bin := filepath.Dir(program)
		for _, config := range []string{filepath.Join(bin, "pyvenv.cfg"), filepath.Join(bin, "../pyvenv.cfg")} {
			if err := in.checkAll(program, config); err != nil {
				return err
			}
			for _, home := range homes(config) {
				programs = append(programs, withTargets(filepath.Join(home, filepath.Base(program)))...)
			}
		}
	}
	for _, program := range programs {
		if err := in.checkAll(program, program+"._pth"); err != nil {
			return err
		}
		if exists(program + "._pth") {
			return fmt.Errorf("%s._pth could make Python run its .pth files outside the sandbox: remove it, or use another interpreter", program)
		}
		if err := in.checkLibrariesAbove(program); err != nil {
			return err
		}
	}
	return nil
}

// withTargets returns a path, each path in its chain of symbolic links, and its fully resolved form.
func withTargets(path string) []string {
	paths := []string{path}
	if real, err := filepath.EvalSymlinks(path); err == nil {
		paths = append(paths, real)
	}
	for range maxLinks {
		target, err := os.Readlink(path)
		if err != nil {
			break
		}
		path = resolve(filepath.Dir(path), target)
		paths = append(paths, path)
	}
	return paths
}

// homes returns the value of each `home` in a pyvenv.cfg, as an absolute path.
func homes(config string) (folders []string) {
	for _, line := range linesOf(config) {
		key, value, _ := strings.Cut(line, "=")
		home, err := filepath.Abs(strings.TrimSpace(value))
		if err == nil && strings.ToLower(strings.TrimSpace(key)) == "home" {
			folders = append(folders, home)
		}
	}
	return folders
}

// checkLibrariesAbove checks the library folders in each folder above a program. Python searches all of these for
// its standard library.
func (in *inspector) checkLibrariesAbove(program string) error {
	for folder := program; folder != "/"; {
		folder = filepath.Dir(folder)
		for _, name := range []string{"lib", "lib64"} {
			if err := in.checkLibrary(filepath.Join(folder, name)); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkLibrary checks a folder such as /usr/lib, and Python's folders and links in it. It skips the content of
// site folders, which -S leaves unused.
func (in *inspector) checkLibrary(lib string) error {
	if in.libraries[lib] {
		return nil
	}
	in.libraries[lib] = true
	if err := in.check(lib); err != nil {
		return err
	}
	visit := func(name string, entry fs.DirEntry, _ error) error {
		switch {
		case entry != nil && entry.Type().IsRegular(): // a plain file is as safe as its folder
			return nil
		case entry != nil && entry.IsDir() && holdsOnlyPackages(name):
			return fs.SkipDir
		}
		return in.check(filepath.Join(lib, name))
	}
	names, _ := fs.Glob(os.DirFS(lib), "*python3*") // ignore the error: the pattern is valid
	for _, name := range names {
		// Check the entry itself, because WalkDir follows a link at its start.
		if err := in.check(filepath.Join(lib, name)); err != nil {
			return err
		}
		if err := fs.WalkDir(os.DirFS(lib), name, visit); err != nil {
			return err
		}
	}
	return nil
}

func (in *inspector) checkAll(paths ...string) error {
	for _, path := range paths {
		if err := in.check(path); err != nil {
			return err
		}
	}
	return nil
}

// add checks and records paths that Python may import from.
func (in *inspector) add(paths ...string) error {
	in.listed = append(in.listed, paths...)
	return in.checkAll(paths...)
}

// addSite adds a folder such as site-packages, and the paths that its files list.
func (in *inspector) addSite(folder string) error {
	if in.sites[folder] {
		return nil
	}
	in.sites[folder] = true
	if err := in.add(folder); err != nil {
		return err
	}
	entries, _ := os.ReadDir(folder) // ignore the error: Python also skips a folder that it can't read
	for _, entry := range entries {
		file := filepath.Join(folder, entry.Name())
		if err := in.check(file); err != nil {
			return err
		}
		if err := in.addListed(file); err != nil {
			return fmt.Errorf("%s: %w", file, err)
		}
	}
	return nil
}

// addListed adds the paths in a .pth file, or in the module that finds the files of an editable install. It
// ignores other files.
func (in *inspector) addListed(file string) (err error) {
	isFinder := filepath.Ext(file) == ".py" && strings.Contains(filepath.Base(file), "editable")
	if !isFinder && filepath.Ext(file) != ".pth" {
		return nil
	}
	for _, line := range linesOf(file) {
		switch {
		case strings.HasPrefix(line, "#"):
		case isFinder, strings.HasPrefix(line, "import "), strings.HasPrefix(line, "import\t"):
			err = in.addQuoted(line)
		default:
			err = in.add(resolve(filepath.Dir(file), strings.TrimRight(line, " \t")))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

var quotedPath = regexp.MustCompile(`'/[^']*'|"/[^"]*"`)

// addQuoted adds the absolute paths in the string literals of a line of code. A path that the code computes stays
// unknown, but such code only ever runs in a sandbox.
func (in *inspector) addQuoted(code string) (err error) {
	for _, quoted := range quotedPath.FindAllString(code, -1) {
		path := filepath.Clean(quoted[1 : len(quoted)-1])
		if strings.Contains(code, "addsitedir") {
			err = in.addSite(path)
		} else {
			err = in.add(path)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// linesOf returns the non-empty lines of a text file. Like Python, it treats an unreadable file as empty.
func linesOf(file string) []string {
	text, _ := os.ReadFile(file)
	return strings.FieldsFunc(strings.TrimPrefix(string(text), "\ufeff"), func(c rune) bool { return c == '\n' || c == '\r' })
}

// resolve returns a clean path. A relative path starts at the given folder.
func resolve(folder, path string) string {
	if filepath.IsAbs(path) {
		return filepath.Clean(path)
	}
	return filepath.Join(folder, path)
}
