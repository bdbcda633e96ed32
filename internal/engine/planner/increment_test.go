package planner

import (
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestFilesBeyondTheLimitStayUnknown(t *testing.T) {
	s := &selector{planner: &planner{plan: &workpb.Plan{}}, files: []*candidate{{action: confirms}, {action: reads}, {action: reads}}}
	s.limitFiles(1)
	if s.files[1].newEntry() == nil || s.files[2].newEntry() != nil || note.MoreFiles.In(s.plan.GetNotes()) == nil {
		t.Error(s.files[1], s.files[2], s.plan)
	}
}
