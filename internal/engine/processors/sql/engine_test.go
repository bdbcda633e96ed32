//go:build cgo

package sql

import (
	"testing"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func newEngine(t *testing.T) *Engine {
	t.Helper()
	e := NewEngine(Options{TempDir: t.TempDir()})
	t.Cleanup(func() {
		if err := e.Close(); err != nil {
			t.Error(err)
		}
	})
	return e
}

// runStep runs a step over a batch of a job.
func runStep(t *testing.T, step processor.Step, job string, in processor.Input, want string) {
	t.Helper()
	a := newAttempt(t)
	a.JobID = job
	var out rowCollector
	err := step.Run(t.Context(), &a.Attempt, in, &out)
	wantRows(t, out.rows, err, want)
}

func TestInstance_TakenOverFromPlannerForSingleUser(t *testing.T) {
	e := newEngine(t)
	e.opts.SingleUser = true
	e.PrewarmInstance()
	for range 2 {
		p, err := e.AcquirePlanner()
		if err != nil {
			t.Fatal(err)
		}
		if _, err := p.Rows(t.Context(), "SELECT 1"); err != nil {
			t.Fatal(err)
		}
		if err := p.Close(); err != nil || len(e.idlePlanners) != 1 {
			t.Fatalf("the planner's instance is gone: %v", err)
		}
	}
	step := e.NewStep(&workpb.SqlStep{Query: "SELECT sum(n)::BIGINT FROM batch"}, nil)
	runStep(t, step, "a", csvInput(columns("n BIGINT"), textPart("a", 0, "1\n2\n")), "3")
	if len(e.idlePlanners) != 0 || len(e.idleInstances) != 1 {
		t.Errorf("%d instances are idle", len(e.idleInstances))
	}
	if err := step.Close(); err != nil || len(e.idleInstances) != 1 {
		t.Errorf("%d instances are idle for the next job: %v", len(e.idleInstances), err)
	}
	if e.onIdleTimeout(); len(e.idleInstances) != 0 {
		t.Errorf("%d instances are idle when there is none", len(e.idleInstances))
	}
}

// If a job has run its own statements, no other job reuses its instance.
func TestInstance_NotSharedAfterJobRunsStatements(t *testing.T) {
	e := newEngine(t)
	marks := e.NewStep(&workpb.SqlStep{Before: []string{"CREATE OR REPLACE TEMP MACRO secret() AS 42"}, Query: "SELECT secret() FROM batch"}, nil)
	defer marks.Close()
	runStep(t, marks, "a", csvInput(columns("n BIGINT"), textPart("a", 0, "1\n")), "42")
	reads := e.NewStep(&workpb.SqlStep{Query: "SELECT count(*) FROM duckdb_functions() WHERE function_name = 'secret'"}, nil)
	defer reads.Close()
	runStep(t, reads, "b", csvInput(columns("n BIGINT"), textPart("a", 0, "1\n")), "0")
}

// Instances are reused across stages, kinds of input, and jobs.
func TestInstance_ReusedAcrossStagesAndJobs(t *testing.T) {
	e := newEngine(t)
	text := e.NewStep(&workpb.SqlStep{Query: "SELECT sum(n)::BIGINT FROM batch"}, nil)
	defer text.Close()
	empty := e.NewStep(&workpb.SqlStep{Query: "SELECT count(*) FROM batch", Columns: columns("n BIGINT")}, nil)
	defer empty.Close()
	for _, job := range []string{"a", "b"} {
		for range 2 {
			runStep(t, text, job, csvInput(columns("n BIGINT"), textPart("a", 0, "1\n2\n")), "3")
			runStep(t, empty, job, csvInput(columns("n BIGINT")), "0")
		}
		if len(e.idleInstances) != 1 || e.idleInstances[0].lastJobID != job {
			t.Fatalf("%d instances are idle", len(e.idleInstances))
		}
	}
}
