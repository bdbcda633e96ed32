package advice

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestForLostFunctionState_FitsTheKindOfFunction(t *testing.T) {
	for name, c := range map[string]struct {
		stage      *pb.Stage
		wantSuffix string // empty if there must be no note
	}{
		"Go":           {&pb.Stage{Processor: &pb.Stage_Function{Function: "f"}}, ""},
		"Go with -j 1": {&pb.Stage{Processor: &pb.Stage_Function{Function: "f"}, Limits: &pb.StepLimits{Concurrency: 1}}, "GROUP BY"},
		"Python":       {&pb.Stage{Processor: &pb.Stage_Python{Python: "m:f"}}, "--state-by"},
	} {
		notes := ForLostFunctionState(&pb.JobSpec{Stages: []*pb.Stage{c.stage}})
		if (notes == nil) != (c.wantSuffix == "") || notes != nil && !strings.HasSuffix(notes[0].GetText(), c.wantSuffix) {
			t.Errorf("%s: got %v", name, notes)
		}
	}
}
