package files

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
)

func TestIncremental_FilesOverLimitStayUnrecorded(t *testing.T) {
	var notes []*pb.Note
	s := &incrementalSelector{result: &connector.Listing{}, candidates: []*candidateFile{{action: actionRefreshVersion}, {action: actionRead}, {action: actionRead}}}
	s.FileOptions.OnNote = func(n *pb.Note) { notes = append(notes, n) }
	s.deferFilesOverLimit(1)
	if s.candidates[1].nextBookmarkEntry() == nil || s.candidates[2].nextBookmarkEntry() != nil || note.MoreFiles.FindIn(notes) == nil {
		t.Error(s.candidates[1], s.candidates[2], notes)
	}
}
