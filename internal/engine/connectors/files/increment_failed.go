package files

import (
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/note"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

// A job records its files in the bookmark before they are processed, so the bookmark also lists the files for which the
// program later fails. To let the next job try those again, each job saves the previous entry of every file that it
// reads. The next job learns the indexes of the failed files, and reverts their entries. It then sees these files as
// the failed job saw them: as new, grown or changed.

// attemptedFileEntries returns the previous entries of this job's files, which the next job needs to revert them.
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

// isInRanges reports whether an index lies in one of several half-open ranges, whose starts and ends alternate in
// bounds in ascending order. For example, the bounds 2, 4, 7, 8 contain the indexes 2, 3 and 7. An index is inside a
// range if an odd number of bounds are at or below it.
func isInRanges(bounds []int64, index int) bool {
	passed, _ := slices.BinarySearch(bounds, int64(index)+1)
	return passed%2 == 1
}

// revertFailedEntries restores the previous entries of the last job's failed files, and sets s.failedPaths.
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

	// The failed files no longer count among the files of the last run, which has the highest number.
	if runs := slices.Collect(maps.Keys(s.knownFiles.GetRunSizes())); len(runs) > 0 {
		s.knownFiles.RunSizes[slices.Max(runs)] -= int64(len(s.failedPaths))
	}
}

// moveFailedFilesLast moves the files that have failed before to the end, so that new files run first. It warns if some
// of them no longer exist. The function currentPath maps a path in the bookmark to the file's path now.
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
