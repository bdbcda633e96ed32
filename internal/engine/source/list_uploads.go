package source

import (
	"path/filepath"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/source/uploads"
)

// CheckEntriesUploaded fails if some of a source's files are uploads, and one of its local paths matches none of them.
// Such a source reads nothing from a worker's disk, so the path would be ignored.
func CheckEntriesUploaded(src *pb.Source, uploaded *uploads.JobFiles) error {
	if len(uploaded.Inputs()) == 0 {
		return nil
	}
	if missing := EntriesWithoutUploads(src, uploaded.Inputs()); len(missing) > 0 {
		return InputErrorf("%s: matches none of the uploads, and an input with uploads can't include files on the workers: "+
			"upload it too, or read it as a separate table", missing[0])
	}
	return nil
}

// EntriesWithoutUploads returns the local files, folders and patterns of a source that match none of the uploads.
func EntriesWithoutUploads(src *pb.Source, files []*pb.Upload) (missing []string) {
	absolute := func(path string) string {
		if name, isCopy := pipeNameFromCopyPath(path); isCopy { // the copy may be a link to the uploaded file
			path = name
		}
		path, _ = filepath.Abs(JoinSourceFolder(src, path)) // the listing reports the error
		return path
	}

	// An upload matches by its name too, because a worker can't resolve a relative entry if the source has no folder.
	var paths []string
	isFileOrParent := map[string]bool{}
	for _, f := range files {
		paths = append(paths, f.GetPath(), absolute(f.GetName()))
	}
	for _, path := range paths {
		for ; !isFileOrParent[path]; path = filepath.Dir(path) {
			isFileOrParent[path] = true
		}
	}

	for _, entry := range src.GetFiles() {
		if location.IsURL(entry) || isFileOrParent[entry] || isFileOrParent[absolute(entry)] {
			continue
		}
		scope, err := NewPathScope(&pb.Source{Folder: src.GetFolder(), Hidden: src.GetHidden(), Files: []string{entry}})
		if err != nil || !slices.ContainsFunc(paths, scope.Contains) {
			missing = append(missing, entry)
		}
	}
	return missing
}
