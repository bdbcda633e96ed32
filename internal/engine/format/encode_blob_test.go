package format

import (
	"io"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestJSONEncoder_WarnsThatBlobIsNotBase64(t *testing.T) {
	for sqlType, want := range map[string]bool{"BLOB": true, "STRUCT(b BLOB[])": true, "VARCHAR": false, "UUID": false} {
		hasWarned := false
		options := EncoderOptions{OnNote: func(n *pb.Note) { hasWarned = note.ChangedOnWrite.Is(n) }}
		must.Get(NewEncoder(pb.Format_FORMAT_JSON, io.Discard, ToArrowSchema([]*workpb.Column{{Name: "c", Type: sqlType}}), options))
		if hasWarned != want {
			t.Errorf("%s: warned is %t, want %t", sqlType, hasWarned, want)
		}
	}
}
