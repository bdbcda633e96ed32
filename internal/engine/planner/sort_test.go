//go:build cgo

package planner

import (
	"os"
	"testing"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/testenv"
)

// Workers with TLS verify each stage, so they must accept the queries that the planner adds.
func TestVerify_AcceptsSortStages(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	if err := os.WriteFile("a.txt", []byte("a\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	spec, err := jobspec.ParseJob([]byte(`
source: {files: [a.txt]}
stages:
  - command: cat
  - {command: cat, exchange: sort}
  - sql: SELECT line, uuid() AS id FROM input
sink: {files: {folder: out, partition_by: [line]}}`), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	deps := Deps{OpenSQL: sql.OpenPlanner}
	plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec, JobId: "job"}, deps)
	if err != nil || len(plan.GetStages()) != 5 {
		t.Fatalf("want two exchanges and a commit: %v, %v", plan, err)
	}
	if err := VerifyStage(t.Context(), &workpb.JobContext{Spec: spec, Plan: plan}, deps); err != nil {
		t.Error(err)
	}
}
