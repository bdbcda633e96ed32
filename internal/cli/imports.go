package cli

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// imports finds what a Python module imports: a list of names, or the one that others
// come from.
var imports = regexp.MustCompile(`(?m)^[ \t]*(?:import[ \t]+([\w. \t,]+)|from[ \t]+([\w.]+)[ \t]+import)`)

// imported returns the modules beside a Python file that it imports, directly or indirectly:
// single files, and all files of packages. It omits installed modules.
func imported(path string) []string {
	if filepath.Ext(path) != ".py" {
		return nil
	}
	folder, found := filepath.Dir(path), []string{}
	for look := []string{path}; len(look) > 0; look = look[1:] {
		text, err := readModule(look[0])
		if err != nil {
			continue // whoever needs it will say so
		}
		for _, name := range importsOf(text) {
			for _, file := range moduleFiles(filepath.Join(folder, name)) {
				if file == path || slices.Contains(found, file) {
					continue
				}
				if found = append(found, file); filepath.Ext(file) == ".py" {
					look = append(look, file)
				}
			}
		}
	}
	return found
}

// importsOf are the first parts of the names that a module's text imports.
func importsOf(text string) (names []string) {
	for _, match := range imports.FindAllStringSubmatch(text, -1) {
		for name := range strings.SplitSeq(match[1]+match[2], ",") {
			name, _, _ = strings.Cut(strings.TrimSpace(name), " ") // as another
			if first, _, _ := strings.Cut(name, "."); first != "" {
				names = append(names, first)
			}
		}
	}
	return names
}

// moduleFiles are the files of a module or package by its path without an ending; none
// where there is none.
func moduleFiles(path string) (files []string) {
	if info, err := os.Stat(path + ".py"); err == nil && info.Mode().IsRegular() {
		return []string{path + ".py"}
	}
	_ = filepath.WalkDir(path, func(file string, entry fs.DirEntry, err error) error { // what can't be read is missed by who needs it
		switch {
		case err != nil:
			return nil
		case entry.IsDir() && entry.Name() == "__pycache__":
			return filepath.SkipDir
		case entry.Type().IsRegular():
			files = append(files, file)
		}
		return nil
	})
	return files
}
