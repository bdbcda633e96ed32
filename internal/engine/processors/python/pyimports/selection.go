package pyimports

// Any worker can read a job's files, so the command line and the Python package share these rules for the files that
// they send without being asked:
//
//   - Hidden files, bytecode caches and virtual environments are skipped silently.
//   - All other .py files of a package are sent.
//   - A data file is sent only from a package that has an __init__.py and doesn't enclose the user's script, because
//     such a folder may hold the job's input and results. The file must not link out of the package, and must fit
//     within the job's limits. Otherwise it is reported in FileSelector.Omitted.

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"unicode/utf8"
)

// These limits apply to the data files of all packages of a job together.
const (
	maxDataBytes = 32 << 20
	maxDataFiles = 1000
)

// FileSelector chooses the files of the Python modules that one job sends. The zero value is ready to use.
type FileSelector struct {
	// PythonPath lists folders that are searched for the user's own modules; see TakeRelocatedModules.
	PythonPath []string

	// Compiled lists the packages on PythonPath that were left out because they contain compiled code.
	Compiled []string
	// Omitted has one entry for each reason for which files were left out.
	Omitted []OmittedFiles
	// UsesDunderFile is set once RecordDunderFileUses has found __file__, which points at a copy on a worker.
	UsesDunderFile bool

	isSentByPath    map[string]bool // the decision about each data file so far, by absolute path
	alwaysSentPaths []string        // the absolute paths that were passed to MarkAlwaysSent
	relocated       []RelocatedModule
	dataBytes       int64
	dataFileCount   int
}

// OmittedFiles describes the files that were left out for one reason.
type OmittedFiles struct {
	Reason string
	Paths  []string
}

// MarkAlwaysSent records that the caller sends some files anyway, so that they are neither limited nor reported.
func (s *FileSelector) MarkAlwaysSent(paths ...string) {
	for _, path := range paths {
		s.recordSendDecision(path, false)
		s.alwaysSentPaths = append(s.alwaysSentPaths, absolutePath(path))
	}
}

// SelectModuleFiles returns the files to send for the module or package that Python would import from path, which has
// no extension.
func (s *FileSelector) SelectModuleFiles(path string) []string {
	if !isRegularPackage(path) && isFile(path+".py") {
		return []string{path + ".py"}
	}
	return s.SelectPackageFiles(path, "")
}

// SelectPackageFiles returns the files to send from a package's folder. The script's folder may be empty.
func (s *FileSelector) SelectPackageFiles(folder, scriptFolder string) []string {
	walk := packageWalk{FileSelector: s, root: realPath(folder)}
	walk.containsUserScript = scriptFolder != "" && strings.HasPrefix(realPath(scriptFolder)+"/", walk.root+"/")
	return walk.selectFiles(folder)
}

// parentDirPattern matches the common ways to move from a path to its folder. It captures the index of pathlib's
// parents.
var parentDirPattern = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`\.parents\[(\d)\]|\.parent\b|dirname\(|with_name\(|\.\.[/'"]`)
})

// RecordDunderFileUses sets UsesDunderFile if any of the files of a module or package uses __file__. If a line such as
// Path(__file__).parent.parent leads out of what is sent, it also records an omission, because listing that folder
// would silently find nothing.
func (s *FileSelector) RecordDunderFileUses(moduleOrPackage string, files []string) {
	for _, file := range KeepPythonFiles(slices.Clone(files)) {
		text, _ := os.ReadFile(file) // sending the file reports the error
		for line := range strings.Lines(string(text)) {
			if !strings.Contains(line, "__file__") || strings.Contains(line, "sys.path") {
				continue
			}
			s.UsesDunderFile = true

			// Follow each step to a parent, to estimate which folder the line refers to.
			reached := file
			for _, step := range parentDirPattern().FindAllStringSubmatch(line, -1) {
				index, _ := strconv.Atoi(step[1])
				reached = filepath.Join(reached, strings.Repeat("../", index+1))
			}
			if !strings.HasPrefix(reached, moduleOrPackage) {
				s.recordOmittedFolder(reached, "it is not part of an imported package, although "+filepath.Base(file)+" refers to it through __file__")
			}
		}
	}
}

// packageWalk is the state of a walk in one folder. Each subfolder receives a copy.
type packageWalk struct {
	*FileSelector
	root               string   // the real path of the package, which links must not leave
	ancestors          []string // the real paths of the enclosing folders, to detect cycles
	hasInitFile        bool     // this folder or an enclosing one has an __init__.py
	containsUserScript bool
}

// selectFiles returns the files to send from a folder and its subfolders, and records those that it omits.
func (w packageWalk) selectFiles(folder string) (files []string) {
	resolved := realPath(folder)
	if !isFolder(folder) || isVirtualEnv(folder) || slices.Contains(w.ancestors, resolved) {
		return nil
	}

	// Follow a link out of the package only if it leads to another package.
	if w.resolvesOutsidePackage(folder) {
		// A folder above the package may be the whole project, even if it has an __init__.py.
		if !isRegularPackage(folder) || strings.HasPrefix(w.root, resolved+"/") {
			w.recordOmittedFolder(folder, omitReasonSymlink)
			return nil
		}
		w.root = resolved
	}
	w.ancestors = append(slices.Clip(w.ancestors), resolved)
	w.hasInitFile = w.hasInitFile || isRegularPackage(folder)

	entries, err := os.ReadDir(folder)
	if err != nil {
		w.recordOmission(folder, omitReasonUnreadable)
	}
	for _, entry := range entries {
		switch path := filepath.Join(folder, entry.Name()); {
		case isHidden(entry.Name()):
		case !utf8.ValidString(entry.Name()):
			w.recordOmission(path, "its name is not UTF-8 text")
		case isFolder(path):
			files = append(files, w.selectFiles(path)...)
		case filepath.Ext(path) == ".py" && filepath.Ext(realPath(path)) == ".py" && isFile(path):
			files = append(files, path)
		default:
			w.includeOrOmitDataFile(path)
			if w.isSentByPath[absolutePath(path)] {
				files = append(files, path)
			}
		}
	}
	return files
}

const (
	omitReasonSymlink    = "it links to a hidden file or out of its package"
	omitReasonUnreadable = "it can't be read"
)

// includeOrOmitDataFile records whether a file is sent, unless an earlier import has already led to the file.
func (w packageWalk) includeOrOmitDataFile(path string) {
	if _, decided := w.isSentByPath[absolutePath(path)]; decided {
		return
	}

	switch info, err := os.Stat(path); {
	case w.containsUserScript:
		w.recordOmission(path, "its package contains your script, and may also contain input and results")
	case !w.hasInitFile:
		w.recordOmission(path, "its package has no __init__.py")
	case err != nil || !info.Mode().IsRegular() || !isReadable(path):
		w.recordOmission(path, omitReasonUnreadable)
	case w.dataBytes+info.Size() > maxDataBytes || w.dataFileCount == maxDataFiles:
		w.recordOmission(path, fmt.Sprintf("a job's package data is limited to %d MiB and %d files", maxDataBytes>>20, maxDataFiles))
	case w.resolvesOutsidePackage(path):
		w.recordOmission(path, omitReasonSymlink)
	default:
		w.dataBytes += info.Size()
		w.dataFileCount++
		w.recordSendDecision(path, true)
	}
}

// resolvesOutsidePackage reports whether a path resolves to a location outside the package, or to one that the walk
// skips.
func (w packageWalk) resolvesOutsidePackage(path string) bool {
	for at := realPath(path); at != w.root; at = filepath.Dir(at) {
		if at == filepath.Dir(at) || isHidden(filepath.Base(at)) || isVirtualEnv(at) {
			return true
		}
	}
	return false
}

// recordOmittedFolder reports a folder that is not sent, unless the user has named files in it.
func (s *FileSelector) recordOmittedFolder(folder, reason string) {
	prefix := absolutePath(folder) + "/"
	for _, path := range s.alwaysSentPaths {
		if strings.HasPrefix(path, prefix) {
			return
		}
	}
	s.recordOmission(folder, reason)
}

func (s *FileSelector) recordOmission(path, reason string) {
	if _, decided := s.isSentByPath[absolutePath(path)]; decided {
		return
	}
	s.recordSendDecision(path, false)
	i := slices.IndexFunc(s.Omitted, func(o OmittedFiles) bool { return o.Reason == reason })
	if i < 0 {
		i = len(s.Omitted)
		s.Omitted = append(s.Omitted, OmittedFiles{Reason: reason})
	}
	s.Omitted[i].Paths = append(s.Omitted[i].Paths, path)
}

func (s *FileSelector) recordSendDecision(path string, isSent bool) {
	if s.isSentByPath == nil {
		s.isSentByPath = map[string]bool{}
	}
	s.isSentByPath[absolutePath(path)] = isSent
}

func isHidden(name string) bool { return strings.HasPrefix(name, ".") || name == "__pycache__" }

func isVirtualEnv(folder string) bool {
	return isFile(filepath.Join(folder, "pyvenv.cfg")) || isFolder(filepath.Join(folder, "conda-meta"))
}

func isRegularPackage(folder string) bool { return isFile(filepath.Join(folder, "__init__.py")) }

func isFolder(path string) bool {
	info, err := os.Stat(path)
	return err == nil && info.IsDir()
}

func isReadable(path string) bool {
	file, err := os.Open(path)
	if err != nil {
		return false
	}
	file.Close()
	return true
}

func absolutePath(path string) string {
	absolute, _ := filepath.Abs(path) // without a working directory, no relative path can be read either
	return absolute
}

// realPath returns an absolute path without links, or "" if the file is missing.
func realPath(path string) string {
	resolved, _ := filepath.EvalSymlinks(absolutePath(path))
	return resolved
}
