package planner

import (
	"maps"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/sink"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

// nameOutputs records the output file of each input file, if outputs are named after inputs. A changed file may
// replace its own output, but not the output of another file.
func (s *selector) nameOutputs(next *bookmarkpb.KnownFiles, moved func(path string) string) error {
	if !s.hasFilePerInput() {
		return nil
	}
	if strings.Contains(s.outputName(), "{dir}") {
		if err := s.findDirFolder(next, moved); err != nil {
			return err
		}
	}
	writers := map[string]*bookmarkpb.KnownFile{}
	for _, k := range next.GetFiles() {
		writers[k.GetOutput()] = k
	}
	for i, c := range s.where((*candidate).isRead) {
		name := sink.NameOf(s.outputName(), c.fragment, i, s.increment.selection.GetDirFolder()).Name
		if other := writers[name]; other == c.entry {
			s.bookmark.ReplaceableFiles = append(s.bookmark.ReplaceableFiles, name)
		} else if other != nil {
			return refusal(note.OutputNameTaken.New("file", c.name(), "name", name, "old", location.Redacted(other.GetPath())))
		}
		c.entry.Output = name
	}
	return nil
}

// findDirFolder finds the folder that the placeholder {dir} is relative to. That folder stays the same as in the
// first run, even if a later run names only subfolders.
func (s *selector) findDirFolder(next *bookmarkpb.KnownFiles, moved func(path string) string) error {
	common := sink.CommonFolder(slices.Values(slices.Sorted(maps.Keys(s.increment.listing.Real))))
	folder := common
	for old := s.known.GetDirFolder(); old != "" && s.source.RealPath(folder) != moved(old); folder = location.Dir(folder) {
		if folder == location.Dir(folder) {
			return refusal(note.DirMoved.New("old", moved(old), "folder", common))
		}
	}
	s.increment.selection.DirFolder = folder
	next.DirFolder = s.source.RealPath(folder)
	return nil
}
