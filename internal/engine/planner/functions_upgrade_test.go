package planner

import (
	"context"
	"os"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processors/function"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bookmark"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/must"
)

// An output that an earlier version has begun contains nested values as text, and must not get a second form.
func TestGoFunction_KeepsJSONAsTextForEarlierOutput(t *testing.T) {
	type row struct{ Tags []string }
	functions := must.Get(function.NewRegistry(function.Map("f", func(context.Context, string, func(row)) error { return nil })))

	for isEarlier, want := range map[bool]string{true: "VARCHAR", false: "JSON"} {
		folder := t.TempDir()
		deps := Deps{GoFunctions: functions, BookmarkStore: store.NewMemory()}
		planWithNewFile := func(name, options string, previous *workpb.Plan) *workpb.Plan {
			must.OK(t, os.WriteFile(filepath.Join(folder, name+".txt"), []byte("a\n"), 0o644))
			spec := must.Get(jobspec.ParseJob([]byte(`{source: {files: ["`+folder+`"]}, stages: [{function: f}], `+options+`}`), "job.yaml"))
			plan, err := Plan(t.Context(), &workpb.JobContext{JobId: name, Spec: spec, Plan: previous}, deps)
			must.OK(t, err)
			return plan
		}
		check := func(what string, plan *workpb.Plan) {
			got, writesText := plan.GetResultColumns()[0].GetType(), protocol.WritesJSONAsText(plan.GetStages()[0], "f")
			if got != want || writesText != isEarlier {
				t.Errorf("%s has the type %s, and text is %t; want %s", what, got, writesText, want)
			}
		}

		const incremental = "incremental: true, bookmark: b"
		draft := planWithNewFile("first", incremental, nil).GetBookmark()
		if isEarlier {
			delete(draft.Definition, nestedValuesDefinitionKey)
		}
		for _, run := range []string{"second", "third"} {
			must.OK(t, bookmark.CommitInOneStep(t.Context(), deps.BookmarkStore, draft, bookmark.JobResult{}))
			plan := planWithNewFile(run, incremental, nil)
			check("the "+run+" run", plan)
			draft = plan.GetBookmark()
		}

		previous := planWithNewFile("plain", "", nil)
		if isEarlier {
			previous.Stages[0].Requires = []string{"function:f"}
		}
		check("a retry", planWithNewFile("retry", "", previous))
	}
}
