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

// attempted returns what the next job needs to take back the entries of this job's files.
func (s *selector) attempted() (all []*bookmarkpb.AttemptedFile) {
	for _, c := range s.where((*candidate).isRead) {
		before := proto.CloneOf(c.Known)
		if before != nil {
			before.Path = c.Path
			before.Version = ""
			before.Gone = false
		}
		all = append(all, &bookmarkpb.AttemptedFile{Path: c.Path, Before: before})
	}
	return all
}

// inBounds reports whether an index lies in one of some ranges. The bounds have the start and the end of each range, and
// ascend.
func inBounds(bounds []int64, index int) bool {
	passed, _ := slices.BinarySearch(bounds, int64(index)+1)
	return passed%2 == 1
}

// takeFailedBack restores the entries that the last job's failed files had before, and sets s.failed.
func (s *selector) takeFailedBack() {
	s.failed = map[string]bool{}
	var restored []*bookmarkpb.KnownFile
	for i, f := range s.known.GetAttempted() {
		if !inBounds(s.use.Failed, i) {
			continue
		}
		s.failed[f.GetPath()] = true
		if f.GetBefore() != nil {
			restored = append(restored, f.GetBefore())
		}
	}
	s.known.Files = slices.DeleteFunc(s.known.Files, func(k *bookmarkpb.KnownFile) bool { return s.failed[k.GetPath()] })
	s.known.Files = append(s.known.Files, restored...)
	if runs := slices.Collect(maps.Keys(s.known.GetRunSizes())); len(runs) > 0 {
		s.known.RunSizes[slices.Max(runs)] -= int64(len(s.failed))
	}
}

// putFailedLast moves the files that have failed before to the end, so that new files run first. It warns of such
// files that are gone. The function moved returns the present path of a known file.
func (s *selector) putFailedLast(moved func(path string) string) {
	if len(s.failed) == 0 {
		return
	}
	failed := map[string]bool{}
	for path := range s.failed {
		failed[moved(path)] = true
	}
	for _, c := range s.files {
		c.failedBefore = failed[c.Path]
		delete(failed, c.Path)
	}
	if len(failed) > 0 {
		s.Note(note.FailedGone.New("items", note.Plural(int64(len(failed)), "file")))
	}
	s.files = slices.Concat(
		s.where(func(c *candidate) bool { return !c.failedBefore }),
		s.where(func(c *candidate) bool { return c.failedBefore }),
	)
}
