package files

import (
	"os"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/tests/must"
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

func TestIncremental_InputBehindBrokenLinkIsMissing(t *testing.T) {
	folder := t.TempDir()
	must.OK(t, os.Symlink("unmounted/in", folder+"/in"))
	confined := must.Get(dataroots.Open([]string{folder}))
	defer confined.Close()

	for _, roots := range []*dataroots.Roots{nil, confined} {
		for _, entry := range []string{"/in", "/in/*.csv"} {
			s := &incrementalSelector{}
			s.FileOptions.Roots = roots
			inputs := source.NewInputFolderSet(&pb.Source{Files: []string{folder + entry}}, nil, s.FileOptions)
			if err := s.checkInputsExist(&incrementalListing{InputFolderSet: inputs}, nil); err == nil || !strings.Contains(err.Error(), "doesn't exist") {
				t.Errorf("%s, confined %v: got %v", entry, roots != nil, err)
			}
		}
	}
}
