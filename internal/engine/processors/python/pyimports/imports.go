package pyimports

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// LocalImports calls FileSelector.LocalImports for a caller that doesn't report omissions.
func LocalImports(path string, searchDirs ...string) []string {
	return new(FileSelector).LocalImports(path, searchDirs...)
}

// LocalImports returns the files that a Python file imports from its own folder or package, directly or
// indirectly. For an imported package, it returns all of its selected files. Installed modules are omitted. The
// optional arguments are further folders to search.
func (s *FileSelector) LocalImports(path string, searchDirs ...string) []string {
	if filepath.Ext(path) != ".py" {
		return nil
	}

	found := s.followImports([]string{filepath.Clean(path)}, path, searchDirs)

	// If the script's own package is sent, the data that is missing from it has already been reported.
	if !slices.Contains(found, filepath.Join(filepath.Dir(path), "__init__.py")) {
		s.RecordDunderFileUses(found[0], found[:1])
	}
	return found[1:]
}

// followImports adds the files that the found files import, directly or indirectly. The script is the first of them, or
// "" if Python runs a module instead.
func (s *FileSelector) followImports(found []string, script string, searchDirs []string) []string {
	// Parse all newly found files in one round, so that Python starts only once per round.
	for next := 0; next < len(found); {
		var texts []string
		for _, file := range KeepPythonFiles(slices.Clone(found[next:])) {
			// Skip an unreadable file. The error is reported later, when the file is uploaded.
			if text, err := os.ReadFile(file); err == nil {
				texts = append(texts, string(text))
			}
		}
		isEntryFile := next == 0 && script != ""
		next = len(found)
		for _, module := range ParseModules(texts) {
			for _, file := range s.selectImportedFiles(module, script, searchDirs, isEntryFile) {
				if !slices.Contains(found, file) {
					found = append(found, file)
				}
			}
		}
	}
	return found
}

// KeepPythonFiles removes the files that are not Python modules from a list.
func KeepPythonFiles(files []string) []string {
	return slices.DeleteFunc(files, func(file string) bool { return filepath.Ext(file) != ".py" })
}

// selectImportedFiles returns the files that a module imports directly. The script, or entry file, is the one that was
// passed to LocalImports. Each import is looked up in the script's folder, then among the packages that enclose it, and
// finally in s.PythonPath and searchDirs.
func (s *FileSelector) selectImportedFiles(module Module, script string, searchDirs []string, isEntryFile bool) (all []string) {
	folder := filepath.Dir(script)
	if !module.IsParsed && isEntryFile { // the imports are unknown, so any file in the folder may be needed
		all, _ = filepath.Glob(filepath.Join(folder, "[^.]*.py"))
	}

	for _, name := range module.Imports {
		var files []string
		if name[0] != '.' {
			files = s.resolveImport(module, folder, name)
		} else if !isEntryFile { // skip a relative import, because the module's whole package is already listed
			continue
		}
		if top := enclosingPackageDir(folder, name); top != "" && len(files) == 0 {
			files = s.SelectPackageFiles(top, top)
			if name[0] != '.' && isRegularPackage(top) {
				s.relocate(script, top, files)
			}
		}
		if len(files) == 0 && name[0] != '.' {
			files = s.searchPythonPath(module, name, script)
		}
		for i := 0; i < len(searchDirs) && len(files) == 0; i++ {
			files = s.resolveImport(module, searchDirs[i], name)
		}
		all = append(all, files...)
	}
	return all
}

// enclosingPackageDir resolves an import that refers to a package enclosing the importing module, either by name or by
// leading dots. The parameter folder is the importing module's folder. The result is the package's folder, or ""
// if there is no such package.
func enclosingPackageDir(folder, name string) string {
	if name[0] == '.' {
		folder = filepath.Join(folder, strings.Repeat("../", len(name)-1))
		for folder != filepath.Dir(folder) && isFile(filepath.Join(folder, "../__init__.py")) {
			folder = filepath.Dir(folder)
		}
		return folder
	}

	for ; folder != filepath.Dir(folder); folder = filepath.Dir(folder) {
		if filepath.Base(folder) == name {
			return folder
		}
	}
	return ""
}

// resolveImport returns the files that a module's import of a top-level name finds in a folder.
func (s *FileSelector) resolveImport(module Module, folder, name string) []string {
	if !isImportable(module, folder, name) {
		return nil
	}

	path := filepath.Join(folder, name)
	files := s.SelectModuleFiles(path)
	s.RecordDunderFileUses(path, files)
	return files
}

// isImportable reports whether a module's import of a top-level name finds anything in a folder. A subfolder without
// an __init__.py counts only if the module imports Python code that the subfolder contains. Otherwise it merely shares
// the name of an installed module, as secrets/ does.
func isImportable(module Module, folder, name string) bool {
	path := filepath.Join(folder, name)
	return isRegularPackage(path) || isFile(path+".py") || slices.ContainsFunc(module.ImportedMembers, func(dotted string) bool {
		member, ok := strings.CutPrefix(dotted, name+".")
		return ok && len(new(FileSelector).SelectModuleFiles(filepath.Join(path, member))) > 0
	})
}

func isFile(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.Mode().IsRegular()
}
