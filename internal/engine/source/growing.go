package source

import (
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/location"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// unlessAwaited drops the error of an entry without files, if they may still come.
func (o Options) unlessAwaited(err error) error {
	if problem, ok := errors.AsType[*Problem](err); ok && problem.Kind == NoMatch && o.Growing {
		return nil
	}
	return err
}

// VersionOf returns a text that changes with a listed file's content. An object's time is no part of it,
// because servers spell one time in several ways.
func VersionOf(f *workpb.Fragment) string {
	if f.GetVersion() != "" {
		return f.GetVersion()
	}
	return fmt.Sprint(f.GetSizeBytes(), f.GetModifiedUnixNanos())
}

// Bases returns, for each entry of a source, the deepest folder that holds all files that the entry can ever
// name, and whether any entry is a folder or a pattern. The source's folder must be absolute. Files is its
// listing, which tells files from folders, and odd names from patterns.
func Bases(src *pb.Source, files []*workpb.Fragment) (bases []string, grows bool) {
	isFile := make(map[string]bool, len(files)) // false for a folder
	for _, f := range files {
		for path := f.GetPath(); ; path = location.Dir(path) {
			if _, known := isFile[path]; known {
				break
			}
			isFile[path] = path == f.GetPath()
		}
	}
	for _, entry := range src.GetFiles() {
		path, pattern := location.Clean(entry), ""
		if at := strings.IndexAny(path, metaCharacters); at >= 0 {
			pattern = path[at:]
		}
		if !location.IsAbs(path) {
			path = location.Join(src.GetFolder(), path)
		}
		file, exists := isFile[path]
		if file {
			path = location.Dir(path)
		} else if !exists && pattern != "" {
			path = location.Dir(strings.TrimSuffix(path, pattern) + "*")
		}
		bases, grows = append(bases, path), grows || !file
	}
	return bases, grows
}
