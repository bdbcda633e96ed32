package files

import (
	"context"
	"maps"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
)

// An incremental job's input may be the output of another job. That job may replace its part files, by writing new
// totals or by an overwrite. The new files have new names, so they would look like additional records.
//
// To reveal such a replacement, the bookmark marker that the other job leaves in the folder contains an edition: an ID
// that changes whenever the folder's content is replaced. If a folder has no marker, the only sign is that all of its
// known part files are gone.

// handleRewrittenFolders finds the input folders whose files another job has replaced since the last run, and handles
// them. It returns the folders' current editions, for the next run to compare with.
func (s *incrementalSelector) handleRewrittenFolders(
	ctx context.Context, compared *fileid.Comparison,
) (next []*bookmarkpb.InputEdition, _ error) {
	editions := map[string][]string{}
	for _, e := range s.knownFiles.GetEditions() {
		folder := compared.CurrentPath(e.GetFolder())
		editions[folder] = append(editions[folder], e.GetEdition())
	}

	parts := s.newPartFilesByFolder()
	lost := s.findVanishedPartFiles(compared.MissingFiles, editions)
	folders := slices.Sorted(maps.Keys(parts))
	present, err := s.readFolderEditions(ctx, folders)
	if err != nil {
		return nil, err
	}

	for i, folder := range folders {
		// A folder was rewritten if it has lost a known edition. For a folder without a marker, check that a missing
		// part file was really deleted, and not merely left out of this job's input.
		isRebuilt := slices.ContainsFunc(editions[folder], func(e string) bool { return !slices.Contains(present[i], e) })
		if part := lost[folder]; part != "" {
			isOnlyUnlisted, err := s.FileOptions.IsNonEmptyFile(ctx, part)
			if err != nil {
				return nil, err
			}
			isRebuilt = !isOnlyUnlisted
		}
		if isRebuilt {
			if err := s.reclassifyRewrittenFiles(folder, parts[folder]); err != nil {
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

// newPartFilesByFolder returns the part files whose names are new, grouped by output folder. A file is listed under
// each folder that source.PossibleOutputFolders returns for it.
func (s *incrementalSelector) newPartFilesByFolder() map[string][]*candidateFile {
	parts := map[string][]*candidateFile{}
	isNewPartFile := func(c *candidateFile) bool { return c.KnownFile.GetPath() != c.Path && source.IsPartFile(c.Path) }
	for _, c := range s.candidatesWhere(isNewPartFile) {
		for _, folder := range source.PossibleOutputFolders(c.Path) {
			parts[folder] = append(parts[folder], c)
		}
	}
	return parts
}

// readFolderEditions reads the markers in each folder, and returns their editions. It returns no editions for uploaded
// files, because their folders are on another machine.
func (s *incrementalSelector) readFolderEditions(ctx context.Context, folders []string) ([][]string, error) {
	editions := make([][]string, len(folders))
	if len(s.FileOptions.Uploads.Inputs()) > 0 {
		return editions, nil
	}
	return editions, s.fileIDListing.ForEachParallel(len(folders), func(i int) error {
		markers, err := s.FileOptions.ListBookmarkMarkers(ctx, folders[i])
		for _, m := range markers {
			editions[i] = append(editions[i], bookmark.ParseMarker(m).GetEdition())
		}
		return err
	})
}

// reclassifyRewrittenFiles decides what to do with the new files of a folder whose content another job has replaced.
// Only a job that upserts can read them safely. Any other job needs --if-changed.
func (s *incrementalSelector) reclassifyRewrittenFiles(folder string, files []*candidateFile) error {
	kind := fileid.Changed
	switch {
	case s.Increment.Allows(pb.IfChanged_IF_CHANGED_ADD):
		kind = fileid.New
	case !s.settings.Upserts && !s.Increment.Allows(pb.IfChanged_IF_CHANGED_SKIP):
		return processor.FatalWithNote(note.InputRebuilt.New("folder", folder))
	}
	for _, c := range files {
		c.Match = fileid.Match{Kind: kind}
	}
	return nil
}

// findVanishedPartFiles finds the folders without a known marker in which all known part files have disappeared since
// the last run. It returns one missing part file for each such folder.
func (s *incrementalSelector) findVanishedPartFiles(missing []*bookmarkpb.KnownFile, editions map[string][]string) map[string]string {
	lost := map[string]string{}
	isMarked := func(folder string) bool { return len(editions[folder]) > 0 }
	for _, k := range missing {
		path := k.GetPath()
		if source.IsPartFile(path) && !k.GetGone() && !slices.ContainsFunc(source.PossibleOutputFolders(path), isMarked) {
			lost[location.Dir(path)] = path
		}
	}

	// A folder that still has one of its known part files was not rewritten.
	for _, c := range s.candidates {
		if len(lost) > 0 && c.KnownFile.GetPath() == c.Path && source.IsPartFile(c.Path) {
			delete(lost, location.Dir(c.Path))
		}
	}
	return lost
}
