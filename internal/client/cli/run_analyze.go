package cli

import (
	"os"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/engine/planner/script"
)

// applyExplain sets the report options for a query that begins with EXPLAIN or EXPLAIN ANALYZE. With EXPLAIN
// ANALYZE, the query's result is discarded if it would otherwise go to standard output.
func (j *newJob) applyExplain() error {
	switch {
	case j.Queries.Explain() == script.NoExplain:
	case j.Queries.Explain() == script.ExplainPlan || j.report.explain:
		j.report.explain = true
	case j.Spec.GetFollow() != nil:
		return usage("EXPLAIN ANALYZE measures a query that ends: remove --follow, or watch the stream with --web")
	default:
		j.report.analyze = true
		if j.report.file == "" && !runner.WorkersWriteResult(j.Spec) {
			j.report.file = os.DevNull
		}
	}
	return nil
}

// analyzer returns the callback for runner.Options.Analyzed, which saves the job's details for printAnalysis. It
// returns nil unless the query has EXPLAIN ANALYZE.
func (r *reporter) analyzer() func(*pb.JobDetail) {
	if !r.options.analyze {
		return nil
	}
	return func(detail *pb.JobDetail) {
		r.analysis = &pb.JobDetail{Job: detail.GetJob(), Stages: detail.GetStages(), StageCount: detail.GetStageCount()}
	}
}

// printAnalysis prints the answer to EXPLAIN ANALYZE.
func (r *reporter) printAnalysis() error {
	r.printProblems()
	if r.app.json {
		return r.app.printJSON(r.analysis)
	}
	if err := r.app.printTable(view.StageTable(r.analysis)); err != nil || r.options.quiet {
		return err
	}
	_, err := r.app.stderr.WriteString(view.Summary(r.summary))
	return err
}
