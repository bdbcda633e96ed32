package planner

import (
	"errors"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestPlan_IsIneligibleForNewerJobSpec(t *testing.T) {
	_, err := Plan(t.Context(), &workpb.JobContext{Spec: &pb.JobSpec{Stages: []*pb.Stage{{Exchange: 99}}}}, Deps{})
	if f, ok := errors.AsType[*processor.Failure](err); !ok || f.Class != pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE {
		t.Errorf("got %v", err)
	}
}
