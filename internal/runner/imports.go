package runner

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/jobspec"
)

// importStatement matches "import a, b" and "from a import". Its groups capture the module names.
var importStatement = regexp.MustCompile(`(?m)^[ \t]*(?:import[ \t]+([\w. \t,]+)|from[ \t]+([\w.]+)[ \t]+import)`)

// localImports returns the files that a Python file imports from its own folder or package, directly or indirectly.
// For an imported package, it returns all files of the package. Installed modules are omitted. It also
// searches the folders in more.
func localImports(path string, more ...string) []string {
	if filepath.Ext(path) != ".py" {
		return nil
	}
	folder, found := filepath.Dir(path), []string{}
	for queue := []string{path}; len(queue) > 0; queue = queue[1:] {
		text, err := os.ReadFile(queue[0])
		if err != nil {
			continue // the error appears later, when the file is uploaded
		}
		root, own := jobspec.PythonPackage(path, string(text))
		for _, name := range importsOf(string(text)) {
			files := moduleFiles(filepath.Join(folder, name))
			if name == own && len(files) == 0 { // only modules: the folder may also have the job's data and results
				files = slices.DeleteFunc(moduleFiles(filepath.Join(root, name)), func(file string) bool { return filepath.Ext(file) != ".py" })
			}
			for i := 0; i < len(more) && len(files) == 0; i++ {
				files = moduleFiles(filepath.Join(more[i], name))
			}
			for _, file := range files {
				if file == path || slices.Contains(found, file) {
					continue
				}
				if found = append(found, file); filepath.Ext(file) == ".py" {
					queue = append(queue, file)
				}
			}
		}
	}
	return found
}

// importsOf returns the top-level modules that Python source code imports. For "import a.b", it returns
// "a".
func importsOf(text string) (names []string) {
	for _, match := range importStatement.FindAllStringSubmatch(text, -1) {
		for name := range strings.SplitSeq(match[1]+match[2], ",") {
			name, _, _ = strings.Cut(strings.TrimSpace(name), " ") // drop "as alias"
			if first, _, _ := strings.Cut(name, "."); first != "" {
				names = append(names, first)
			}
		}
	}
	return names
}

// moduleFiles returns the files of a Python module or package. If path+".py" exists, that file is the
// module. Otherwise moduleFiles returns all files in the folder at path.
func moduleFiles(path string) (files []string) {
	if info, err := os.Stat(path + ".py"); err == nil && info.Mode().IsRegular() {
		return []string{path + ".py"}
	}
	_ = filepath.WalkDir(path, func(file string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return nil // skip the entry: if the program needs it, Python reports the failed import
		case entry.IsDir() && entry.Name() == "__pycache__":
			return filepath.SkipDir
		case entry.Type().IsRegular():
			files = append(files, file)
		}
		return nil
	})
	return files
}
