package state

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestApply_EndedJobDropsFileSplitOffsetsFromPlan(t *testing.T) {
	const cuts = 100_000
	file := &workpb.Fragment{Path: "/a", Extent: cuts + 1}
	for at := range int64(cuts) {
		file.Cuts = append(file.Cuts, at+1)
	}
	s := New()
	for _, f := range []Fact{
		&facts.JobAdded{Settings: &facts.JobSettings{}},
		&facts.RangeDone{Range: &pb.Range{Job: 1, To: 1}, Plan: &workpb.Plan{Fragments: []*workpb.Fragment{file}, Stages: []*workpb.StagePlan{{}}}},
		&facts.RangeDone{Range: &pb.Range{Job: 1, Stage: 1, To: file.Extent}},
	} {
		if err := s.Apply(f); err != nil {
			t.Fatal(err)
		}
	}
	if job := s.Job(1); job.PlanMemoryBytes() > 1000 || job.Plan.Fragments[0].Path != file.Path {
		t.Errorf("the plan takes %d bytes and names %q, want at most 1000 and %q", job.PlanMemoryBytes(), job.Plan.Fragments[0].Path, file.Path)
	}
	if len(file.Cuts) != cuts {
		t.Error("the fact's plan has changed")
	}
}
