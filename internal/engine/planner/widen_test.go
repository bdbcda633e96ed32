//go:build cgo

package planner

import (
	"os"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/testenv"
)

// The worker that requests wider types may be hostile. So a request applies only to a guessed column, and only if
// the type really is wider.
func TestWidening_AppliesOnlyWiderTypesToGuessedColumns(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	if err := os.WriteFile("a.csv", []byte("a,b,c,d\n1,1.5,1,1\n"), 0o644); err != nil {
		t.Fatal(err)
	}
	spec, err := jobspec.ParseJob([]byte("source: {files: [a.csv], types: d BIGINT}\nstages: [{sql: FROM input}]\n"), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	plan, err := Plan(t.Context(), &workpb.JobContext{Spec: spec, Widenings: []*pb.Widening{
		{Column: "a", Wider: "DOUBLE"}, {Column: "b", Wider: "BIGINT"}, {Column: "c", Wider: "DOUBLE) FROM secret --"},
		{Column: "d", Wider: "DOUBLE"}, {Column: "unknown", Wider: "DOUBLE"},
	}}, Deps{})
	if got := formatColumns(plan.GetColumns()); err != nil || got != "a DOUBLE, b DOUBLE, c BIGINT, d BIGINT" {
		t.Errorf("the columns are %s: %v", got, err)
	}
}
