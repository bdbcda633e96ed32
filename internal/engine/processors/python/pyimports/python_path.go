package pyimports

import (
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// A worker doesn't have the client's PYTHONPATH, and its working directory has another name. A module that is found
// through either of them would lose against an installed version, so its copy must go into a folder that the worker's
// Python searches first. This file finds such modules, and the caller chooses that folder.

// RelocatedModule is a module or package whose copy must be placed where a script's imports find it.
type RelocatedModule struct {
	Script string   // the path that was passed to LocalImports; empty for MainModuleFiles
	Root   string   // the absolute path of the folder that contains the module or package
	Files  []string // absolute paths below Root
}

// TakeRelocatedModules returns the modules that were found since the previous call.
func (s *FileSelector) TakeRelocatedModules() []RelocatedModule {
	modules := s.relocated
	s.relocated = nil
	return modules
}

// MainModuleFiles returns the files that `python -m name` needs, if the module is on s.PythonPath and not in the working
// directory.
func (s *FileSelector) MainModuleFiles(name string) []string {
	top, _, _ := strings.Cut(name, ".")
	if isRegularPackage(top) || isFile(top+".py") {
		return nil
	}
	return s.followImports(s.searchPythonPath(Module{ImportedMembers: []string{name}}, top, ""), "", nil)
}

// searchPythonPath returns the files of an imported module on s.PythonPath, unless the workers must use their own
// installation. That is the case for an installed or compiled package, and for the package millrace.
func (s *FileSelector) searchPythonPath(module Module, name, script string) []string {
	if name == "millrace" {
		return nil
	}

	for _, folder := range s.PythonPath {
		folder = absolutePath(folder)
		path := filepath.Join(folder, name)
		if !isImportable(module, folder, name) || isInstalled(folder, name) {
			continue
		}
		if containsCompiledCode(path) {
			if !slices.Contains(s.Compiled, path) {
				s.Compiled = append(s.Compiled, path)
			}
			return nil
		}

		files := s.resolveImport(module, folder, name)
		s.relocate(script, path, files)
		return files
	}
	return nil
}

// relocate records a RelocatedModule. The package's files that the user has named must move along with it.
func (s *FileSelector) relocate(script, path string, files []string) {
	path = absolutePath(path)
	module := RelocatedModule{Script: script, Root: filepath.Dir(path)}
	for _, file := range files {
		module.Files = append(module.Files, absolutePath(file))
	}
	for _, file := range s.alwaysSentPaths {
		if strings.HasPrefix(file, path+"/") {
			module.Files = append(module.Files, file)
		}
	}
	s.relocated = append(s.relocated, module)
}

// isInstalled reports whether a module in a folder belongs to Python itself, or was put there by an installer. A folder
// of `pip install --target` may also contain the user's own code, so the installer's lists of files decide.
func isInstalled(folder, name string) bool {
	if base := filepath.Base(folder); base == "site-packages" || base == "dist-packages" || isFile(filepath.Join(folder, "os.py")) {
		return true
	}

	records, _ := fs.Glob(os.DirFS(folder), "*.dist-info/RECORD")
	return slices.ContainsFunc(records, func(record string) bool {
		text, _ := os.ReadFile(filepath.Join(folder, record)) // an unreadable list names no files
		lines := "\n" + string(text)
		return strings.Contains(lines, "\n"+name+"/") || strings.Contains(lines, "\n"+name+".py,")
	})
}

// containsCompiledCode reports whether a package has an extension module, which may not suit the workers.
func containsCompiledCode(folder string) (found bool) {
	_ = fs.WalkDir(os.DirFS(folder), ".", func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.IsDir() && path != "." && (isHidden(entry.Name()) || isVirtualEnv(filepath.Join(folder, path))) {
			return fs.SkipDir
		}
		found = found || filepath.Ext(path) == ".so"
		return nil // selecting the files reports a folder that can't be read
	})
	return found
}
