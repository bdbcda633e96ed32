package cli

import (
	"os"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
)

// applyExplainPrefix sets the report options for a query that begins with EXPLAIN or EXPLAIN ANALYZE. With EXPLAIN
// ANALYZE, the query's result is discarded if it would otherwise go to standard output.
func (j *commandLineJob) applyExplainPrefix() error {
	kind := j.Queries.ExplainKind()
	if kind == sqlscript.NoExplain {
		return nil
	}
	if kind == sqlscript.ExplainPlan || j.report.explain { // --explain never runs the job, even with ANALYZE
		j.report.explain = true
		return nil
	}

	if j.Spec.GetFollow() != nil {
		return usageErrorf("EXPLAIN ANALYZE measures a query that ends: remove --follow, or watch the stream with --web")
	}
	j.report.isExplainAnalyze = true
	if j.report.outputFile == "" && runner.ReturnsFiniteResult(j.Spec) {
		j.report.outputFile = os.DevNull
	}
	return nil
}

// explainAnalyzeCallback returns the callback for runner.Options.OnJobDetail, which saves the job's details for
// printExplainAnalyze. It returns nil unless the query has EXPLAIN ANALYZE.
func (r *jobReporter) explainAnalyzeCallback() func(*pb.JobDetail) {
	if !r.options.isExplainAnalyze {
		return nil
	}
	return func(detail *pb.JobDetail) {
		r.explainAnalyzeResult = &pb.JobDetail{Job: detail.GetJob(), Stages: detail.GetStages(), StageCount: detail.GetStageCount()}
	}
}

// printExplainAnalyze prints the statistics of each stage in place of the query's result, and then the job's summary.
func (r *jobReporter) printExplainAnalyze() error {
	r.printFailureAndBadRecords()
	if r.app.wantsJSON {
		return r.app.printJSON(r.explainAnalyzeResult)
	}
	if err := r.app.printTable(view.StageTable(r.explainAnalyzeResult)); err != nil || r.options.quiet {
		return err
	}
	_, err := r.app.stderr.WriteString(view.FormatSummary(r.summary))
	return err
}
