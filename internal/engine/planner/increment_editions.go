package planner

import (
	"context"
	"maps"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/bookmark"
	bookmarkpb "github.com/millrace/millrace/internal/bookmarkv1"
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/note"
)

// The input may be the output of another job. When that job replaces its part files, by new totals or by an overwrite,
// the new ones have new names, and would pass for more records. The edition in the folder's marker shows that. Without
// a marker, the only sign is that all known parts of a folder are gone.

// compareEditions handles the input folders whose files were replaced, and returns the editions for the next run.
func (s *selector) compareEditions(ctx context.Context, compared *fileid.Comparison) (next []*bookmarkpb.InputEdition, _ error) {
	editions := map[string][]string{}
	for _, e := range s.known.GetEditions() {
		folder := compared.Moved(e.GetFolder())
		editions[folder] = append(editions[folder], e.GetEdition())
	}
	parts, lost := s.newParts(), s.lostParts(compared.Missing, editions)
	folders := slices.Sorted(maps.Keys(parts))
	present, err := s.readEditions(ctx, folders)
	if err != nil {
		return nil, err
	}
	for i, folder := range folders {
		isRebuilt := slices.ContainsFunc(editions[folder], func(e string) bool { return !slices.Contains(present[i], e) })
		if part := lost[folder]; part != "" {
			isOnlyUnlisted, err := s.source.HasContent(ctx, part)
			if err != nil {
				return nil, err
			}
			isRebuilt = !isOnlyUnlisted
		}
		if isRebuilt {
			if err := s.takeRebuilt(folder, parts[folder]); err != nil {
				return nil, err
			}
		}
		editions[folder] = present[i]
	}
	for _, folder := range slices.Sorted(maps.Keys(editions)) {
		for _, e := range editions[folder] {
			next = append(next, &bookmarkpb.InputEdition{Folder: folder, Edition: e})
		}
	}
	return next, nil
}

func isPart(path string) bool { return strings.HasPrefix(location.Base(path), "part-") }

// outputsOf returns the folders that may be the output to which a file belongs: its own, and those above a partition.
func outputsOf(path string) []string {
	folders := []string{location.Dir(path)}
	for strings.Contains(location.Base(lastOf(folders)), "=") {
		folders = append(folders, location.Dir(lastOf(folders)))
	}
	return folders
}

// newParts returns the part files with new names, by outputsOf.
func (s *selector) newParts() map[string][]*candidate {
	parts := map[string][]*candidate{}
	for _, c := range s.where(func(c *candidate) bool { return c.Known.GetPath() != c.Path && isPart(c.Path) }) {
		for _, folder := range outputsOf(c.Path) {
			parts[folder] = append(parts[folder], c)
		}
	}
	return parts
}

// readEditions returns the editions in each folder. The folders of uploaded files are on another machine.
func (s *selector) readEditions(ctx context.Context, folders []string) ([][]string, error) {
	editions := make([][]string, len(folders))
	if len(s.deps.Uploads.Inputs()) > 0 {
		return editions, nil
	}
	return editions, s.listing.Each(len(folders), func(i int) error {
		markers, err := s.source.Markers(ctx, folders[i])
		for _, m := range markers {
			editions[i] = append(editions[i], bookmark.ParseMarker(m).GetEdition())
		}
		return err
	})
}

// takeRebuilt decides on the new files of a folder that was built again. Only an upsert can take them without the
// user's choice.
func (s *selector) takeRebuilt(folder string, files []*candidate) error {
	kind, upserts := fileid.Changed, len(s.tableKey()) > 0 && !s.hasState()
	switch {
	case s.ifChanged(pb.IfChanged_IF_CHANGED_ADD):
		kind = fileid.New
	case !upserts && !s.ifChanged(pb.IfChanged_IF_CHANGED_SKIP):
		return refusal(note.InputRebuilt.New("folder", folder))
	}
	for _, c := range files {
		c.Match = fileid.Match{Kind: kind}
	}
	return nil
}

// lostParts finds the folders without a known marker whose known parts are all missing since the last run. It returns
// one such part for each.
func (s *selector) lostParts(missing []*bookmarkpb.KnownFile, editions map[string][]string) map[string]string {
	lost, isMarked := map[string]string{}, func(folder string) bool { return len(editions[folder]) > 0 }
	for _, k := range missing {
		if path := k.GetPath(); isPart(path) && !k.GetGone() && !slices.ContainsFunc(outputsOf(path), isMarked) {
			lost[location.Dir(path)] = path
		}
	}
	for _, c := range s.files {
		if len(lost) > 0 && c.Known.GetPath() == c.Path && isPart(c.Path) {
			delete(lost, location.Dir(c.Path))
		}
	}
	return lost
}
