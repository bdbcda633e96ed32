package output

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestStreamFormat_PythonUsesJSONWithoutColumns(t *testing.T) {
	for columns, want := range map[string]pb.Format{"": pb.Format_FORMAT_JSON, "id BIGINT": pb.Format_FORMAT_CSV} {
		spec := &pb.JobSpec{Follow: &pb.Follow{}, Stages: []*pb.Stage{{Processor: &pb.Stage_Python{Python: "f.py:f"}, Columns: columns}}}
		if err := new(Writer).NegotiateFormat(spec, nil); err != nil || spec.GetSink().GetFormat() != want {
			t.Errorf("columns %q: got %v, %v; want %v", columns, spec.GetSink().GetFormat(), err, want)
		}
	}
}

func TestWriteCommit_RepeatsCSVHeaderOnlyIfItChanges(t *testing.T) {
	const header = "\"a\nb\",c\n"
	var got strings.Builder
	w := New(&got, nil)
	for _, file := range []string{header + "1,2\n", header + header, "d\n3\n", "d\n4\n"} {
		must.OK(t, w.WriteCommit(t.Context(), nil, api.Commit{Header: &pb.ResultHeader{Format: pb.Format_FORMAT_CSV}, Data: []byte(file)}))
	}
	if want := header + "1,2\n" + header + "d\n3\n4\n"; got.String() != want {
		t.Errorf("got %q, want %q", got.String(), want)
	}
}
