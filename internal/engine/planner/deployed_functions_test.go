package planner

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestVerify_DeployedFunctionMustBeNamedByJob(t *testing.T) {
	for _, test := range []struct {
		inJob, inPlan string
		isAccepted    bool
	}{
		{"embed", "embed", true},
		{"embed", "other", false},
		{"job.py:f", "job.py:f", false}, // a function's name must not turn into code that the plan brings
	} {
		stage := &pb.Stage{Processor: &pb.Stage_Function{Function: test.inJob}}
		step := &workpb.Step{JobStage: 1, Processor: &workpb.Step_Python{Python: &workpb.PythonStep{Function: test.inPlan}}}
		err := verifyPlanMessage(t.Context(), step, &pb.JobSpec{Stages: []*pb.Stage{stage}}, Deps{})
		if (err == nil) != test.isAccepted {
			t.Errorf("%+v: got %v", test, err)
		}
	}
}
