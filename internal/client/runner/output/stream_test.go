package output

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestStreamFormat_PythonUsesJSONWithoutColumns(t *testing.T) {
	for columns, want := range map[string]pb.Format{"": pb.Format_FORMAT_JSON, "id BIGINT": pb.Format_FORMAT_CSV} {
		spec := &pb.JobSpec{Follow: &pb.Follow{}, Stages: []*pb.Stage{{Processor: &pb.Stage_Python{Python: "f.py:f"}, Columns: columns}}}
		if err := new(Writer).NegotiateFormat(spec, nil); err != nil || spec.GetSink().GetFormat() != want {
			t.Errorf("columns %q: got %v, %v; want %v", columns, spec.GetSink().GetFormat(), err, want)
		}
	}
}
