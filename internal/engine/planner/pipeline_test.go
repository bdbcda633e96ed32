package planner

import (
	"slices"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestPipeline_HasOneStageThatDeclaresMemory(t *testing.T) {
	for secondMemory, wantsPipeline := range map[string]bool{"0": true, "1GiB": false} {
		job := `{source: {records: [a, b, c]}, stages: [{python: "f.py:f", memory_bytes: 1GiB}, {python: "f.py:f", memory_bytes: ` + secondMemory + `}]}`
		spec, err := jobspec.ParseJob([]byte(job), "job.yaml")
		if err != nil {
			t.Fatal(err)
		}
		for _, stage := range spec.Stages {
			stage.PythonOptions = &pb.PythonOptions{Module: "def f(x): return x"}
		}
		plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec, JobId: "job"}, Deps{Threads: 2})
		if err != nil || slices.ContainsFunc(plan.GetStages(), (*workpb.StagePlan).GetFeeds) != wantsPipeline {
			t.Errorf("%s: %v, %v", secondMemory, plan, err)
		}
	}
}
