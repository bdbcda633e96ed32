package lakehouse

import (
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
)

func TestSource_WarnsOfDuplicatesOnlyForPairedAppend(t *testing.T) {
	for _, sequel := range []int64{0, 3} {
		var notes []*pb.Note
		var r connector.ListRequest
		r.FileOptions.OnNote = func(n *pb.Note) { notes = append(notes, n) }
		in := &tableSource{tableRef: &tableRef{Name: "t"}}
		in.warnSkippedCommits(r, []lake.RowChangingCommit{{Version: 1}, {Version: 2, PairedAppendID: sequel}})
		if warns := slices.ContainsFunc(notes, func(n *pb.Note) bool { return note.AppendMayRepeat.Is(n) }); warns != (sequel != 0) {
			t.Errorf("with the sequel %d: %v", sequel, notes)
		}
	}
}
