package files

import (
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/note"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

// A job enters its files in the bookmark before they run. The next job takes back the entries of the files whose invocations
// have failed, and so sees them as the failed job did.

// attemptedFileEntries returns what the next job needs to take back the entries of this job's files.
func (s *incrementalSelector) attemptedFileEntries() (all []*bookmarkpb.AttemptedFile) {
	for _, c := range s.candidatesWhere((*candidateFile).willBeRead) {
		before := proto.CloneOf(c.KnownFile)
		if before != nil {
			before.Path = c.Path
			before.Version = ""
			before.Gone = false
		}
		all = append(all, &bookmarkpb.AttemptedFile{Path: c.Path, Before: before})
	}
	return all
}

// isInRanges reports whether an index lies in one of some ranges. The bounds have the start and the end of each range, and
// ascend.
func isInRanges(bounds []int64, index int) bool {
	passed, _ := slices.BinarySearch(bounds, int64(index)+1)
	return passed%2 == 1
}

// revertFailedEntries restores the entries that the last job's failed files had before, and sets s.failed.
func (s *incrementalSelector) revertFailedEntries() {
	s.failedPaths = map[string]bool{}
	var restored []*bookmarkpb.KnownFile
	for i, f := range s.knownFiles.GetAttempted() {
		if !isInRanges(s.settings.FailedRangeBounds, i) {
			continue
		}
		s.failedPaths[f.GetPath()] = true
		if f.GetBefore() != nil {
			restored = append(restored, f.GetBefore())
		}
	}
	s.knownFiles.Files = slices.DeleteFunc(s.knownFiles.Files, func(k *bookmarkpb.KnownFile) bool { return s.failedPaths[k.GetPath()] })
	s.knownFiles.Files = append(s.knownFiles.Files, restored...)
	if runs := slices.Collect(maps.Keys(s.knownFiles.GetRunSizes())); len(runs) > 0 {
		s.knownFiles.RunSizes[slices.Max(runs)] -= int64(len(s.failedPaths))
	}
}

// moveFailedFilesLast moves the files that have failed before to the end, so that new files run first. It warns of such
// files that are gone. The function moved returns the present path of a known file.
func (s *incrementalSelector) moveFailedFilesLast(currentPath func(path string) string) {
	if len(s.failedPaths) == 0 {
		return
	}
	failed := map[string]bool{}
	for path := range s.failedPaths {
		failed[currentPath(path)] = true
	}
	for _, c := range s.candidates {
		c.hasFailedBefore = failed[c.Path]
		delete(failed, c.Path)
	}
	if len(failed) > 0 {
		s.AddNote(note.FailedGone.New("items", note.FormatCount(int64(len(failed)), "file")))
	}
	s.candidates = slices.Concat(
		s.candidatesWhere(func(c *candidateFile) bool { return !c.hasFailedBefore }),
		s.candidatesWhere(func(c *candidateFile) bool { return c.hasFailedBefore }),
	)
}
