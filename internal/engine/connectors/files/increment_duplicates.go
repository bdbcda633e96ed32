package files

import (
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A new file may have exactly the content of a file that was read earlier and is now missing, without any evidence of a
// rename. Reading the new file could duplicate records, and skipping it could drop some. The file is therefore deferred
// until the user decides with --if-changed.

// mayBeDuplicate reports whether the user must decide if the file is new. A part file with a new name is exempt:
// another job has written it, and handleRewrittenFolders finds out whether it replaces older parts.
func (c *candidateFile) mayBeDuplicate() bool {
	old := c.DuplicateOf.GetPath()
	isNewPart := source.IsPartFile(c.Path) && source.IsPartFile(old) && location.Base(c.Path) != location.Base(old)
	return c.DuplicateOf != nil && !isNewPart
}

// actionForDuplicate returns what the job does with a file that may be a duplicate.
func (s *incrementalSelector) actionForDuplicate() fileAction {
	switch {
	case s.Increment.Allows(pb.IfChanged_IF_CHANGED_SKIP):
		return actionMarkAsRead
	case s.Increment.Allows(pb.IfChanged_IF_CHANGED_ADD):
		return actionRead
	}
	return actionDefer
}

// warnPossibleDuplicates reports the possible duplicates that the job skips or defers.
func (s *incrementalSelector) warnPossibleDuplicates() {
	some := s.candidatesWhere(func(c *candidateFile) bool {
		return c.mayBeDuplicate() && !c.willBeRead() && !c.hasIncompleteLastRecord()
	})
	switch {
	case len(some) == 0:
	case some[0].action == actionMarkAsRead:
		s.AddNote(note.SkippedChanged.New("files", note.FormatCountSuchAs(len(some), "repeated file", "repeated files"),
			"file", some[0].name()))
	default:
		old := location.Base(some[0].DuplicateOf.GetPath())
		s.AddNote(note.MayRepeat.New("files", note.FormatCountSuchAs(len(some), "file", "files"),
			"file", some[0].name(), "old", old))
	}
}

// markArchivedDuplicates sets DuplicateOf for each new archive that may contain one of the missing files.
func (s *incrementalSelector) markArchivedDuplicates(ctx context.Context, missing []*bookmarkpb.KnownFile) {
	bySize := map[int64][]*bookmarkpb.KnownFile{}
	for _, k := range missing {
		if size := k.GetRead().GetBytes(); size > 0 && !source.IsArchive(k.GetPath()) {
			bySize[size] = append(bySize[size], k)
		}
	}
	if len(bySize) == 0 || s.fileIDListing.TreatsRenamesAsNew {
		return
	}

	for _, c := range s.candidates {
		if c.Kind == fileid.New && c.DuplicateOf == nil && source.IsArchive(c.Path) {
			c.DuplicateOf = s.findKnownFileInArchive(ctx, c.fragment, bySize)
		}
	}
}

// findKnownFileInArchive returns one of the known files whose content an archive's member may have, or nil.
func (s *incrementalSelector) findKnownFileInArchive(
	ctx context.Context, archive *workpb.Fragment, bySize map[int64][]*bookmarkpb.KnownFile,
) *bookmarkpb.KnownFile {
	o := s.FileOptions
	o.OnNote = nil
	o.FlagForbiddingArchives = ""
	// Ignore the error: a job that reads the members reports it, and a program may get the archive as it is.
	members, _ := source.ListArchiveMembers(ctx, s.Source, []*workpb.Fragment{archive}, "", o)
	members = slices.DeleteFunc(members, func(f *workpb.Fragment) bool { return bySize[f.GetSizeBytes()] == nil })

	// Only members whose size matches have remained, so few contents need to be compared.
	listing := s.sourceListing.FileIDListing(ctx, members)
	for i, member := range listing.Files {
		for _, k := range bySize[member.Size] {
			if mayStartWithKnownContent(listing, i, k) {
				return k
			}
		}
	}
	return nil
}

// mayStartWithKnownContent reports whether listed file i begins with a known file's content, or can't be read.
func mayStartWithKnownContent(l fileid.Listing, i int, k *bookmarkpb.KnownFile) bool {
	file, err := l.Open(i)
	if err != nil {
		return true
	}
	defer file.Close()
	begins, err := fileid.MatchesFingerprint(file, k.GetRead())
	return begins || err != nil
}
