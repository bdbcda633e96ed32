package planner

import (
	"maps"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/millrace/millrace/internal/contract/note"
)

// maxListedDataFiles limits the names in the note package_data.
const maxListedDataFiles = 20

// reportUploadedDataFiles lists the data files of the uploaded Python packages, which the user may not know to have
// sent.
func (b *stageBuilder) reportUploadedDataFiles() {
	isUploaded := map[string]bool{}
	for _, u := range b.job.GetUploads() {
		if u.GetProgram() {
			isUploaded[u.GetPath()] = true
		}
	}

	var names []string
	for _, path := range slices.Sorted(maps.Keys(isUploaded)) {
		name := "" // the path from the outermost package
		for folder := filepath.Dir(path); folder != filepath.Dir(folder); folder = filepath.Dir(folder) {
			if isUploaded[folder+"/__init__.py"] {
				name = filepath.Base(folder) + strings.TrimPrefix(path, folder)
			}
		}
		if name != "" && filepath.Ext(name) != ".py" {
			names = append(names, name)
		}
	}

	count := len(names)
	if count > maxListedDataFiles {
		names = append(names[:maxListedDataFiles], "…")
	}
	if count > 0 {
		b.addNote(note.PackageData.New("count", strconv.Itoa(count), "files", strings.Join(names, ", ")))
	}
}
