package planner

import (
	"context"
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/bookmark"
	bookmarkpb "github.com/millrace/millrace/internal/bookmarkv1"
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/note"
)

// The input may be the output of another bookmark. When that replaces its files, by new totals or by an overwrite,
// the new ones have new names, and would pass for more records. Only the edition in the folder's marker shows it.

// compareEditions makes the new files of such a folder changed ones, and returns the editions for the next run. Unless
// the job has a way to treat changed files, it is refused: the rest of its input is usually no more than these.
func (s *selector) compareEditions(ctx context.Context, moved func(path string) string) (next []*bookmarkpb.InputEdition, _ error) {
	editions := map[string][]string{}
	for _, e := range s.known.GetEditions() {
		editions[moved(e.GetFolder())] = append(editions[moved(e.GetFolder())], e.GetEdition())
	}
	for folder, files := range s.newFilesOfOutputs(editions) {
		markers, err := s.source.Markers(ctx, folder)
		if err != nil {
			return nil, err
		}
		var now []string
		for _, m := range markers {
			now = append(now, bookmark.ParseMarker(m).GetEdition())
		}
		isRebuilt := slices.ContainsFunc(editions[folder], func(e string) bool { return !slices.Contains(now, e) })
		if editions[folder] = now; !isRebuilt {
			continue
		}
		if s.changePolicy() == leaves {
			return nil, refusal(note.InputRebuilt.New("folder", folder))
		}
		for _, c := range files {
			c.Kind, c.Renamed = fileid.Changed, false
		}
	}
	for _, folder := range slices.Sorted(maps.Keys(editions)) {
		for _, e := range editions[folder] {
			next = append(next, &bookmarkpb.InputEdition{Folder: folder, Edition: e})
		}
	}
	return next, nil
}

// newFilesOfOutputs returns the files with new names, by the folders that have had markers or may have them now.
// The folders of uploaded files are on another machine.
func (s *selector) newFilesOfOutputs(marked map[string][]string) map[string][]*candidate {
	if len(s.deps.Uploads.Inputs()) > 0 {
		return nil
	}
	files := map[string][]*candidate{}
	for _, c := range s.where(func(c *candidate) bool { return c.Known.GetPath() != c.Path }) {
		folder := location.Dir(c.Path)
		for marked[folder] == nil && strings.Contains(location.Base(folder), "=") { // a partition
			folder = location.Dir(folder)
		}
		if marked[folder] != nil || strings.HasPrefix(location.Base(c.Path), "part-") {
			files[folder] = append(files[folder], c)
		}
	}
	return files
}
