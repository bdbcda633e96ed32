package cli

import (
	"context"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// convertToDryRun changes a job so that it prints the commands of its first program instead of running them. The job
// doesn't touch the outputs or the saved progress of real runs.
func convertToDryRun(job *commandLineJob, o *runOptions) error {
	spec := job.Spec
	hasCommands := func(s *pb.Stage) bool { return jobspec.StageInvocationMode(spec, s) != jobspec.InvokePerBatch }
	first := slices.IndexFunc(spec.GetStages(), func(s *pb.Stage) bool { return s.GetSql() == "" })
	switch {
	case !slices.ContainsFunc(jobspec.FlattenedStages(spec), hasCommands) && (spec.GetFollow() != nil || connectorspec.TraitsForSink(spec.GetSink()).SendsAlerts):
		redirectResultsToStdout(job, o)
		return nil
	case first < 0 || !hasCommands(spec.Stages[first]):
		return usageErrorf("--dry-run needs a stream, a webhook, or a --command with {}, ::: or --each-line that only queries precede: " +
			"for other jobs, --explain shows the plan")
	}
	if spec.GetFollow() != nil {
		redirectResultsToStdout(job, o)
	}
	o.DryRunSpec = proto.CloneOf(spec)
	if spec.GetIncremental() {
		if to := spec.GetSink(); !jobspec.ResultGoesToClient(to) && !connectorspec.TraitsForSink(to).CannotStoreBookmarkID {
			// Removing the sink below makes the job print its result, and such an incremental job is valid only if
			// it names a bookmark. So set a dummy name. The planner ignores it, and opens the bookmark of the real
			// job.
			spec.Bookmark = "dry-run"
		}
	} else {
		o.StoreURL = ""
	}
	stage := spec.Stages[first]
	spec.Stages = append(spec.Stages[:first], &pb.Stage{
		Reads: stage.GetReads(), Processor: stage.GetProcessor(),
		CommandOptions: &pb.CommandOptions{EachLine: stage.GetCommandOptions().GetEachLine(), Shell: stage.GetCommandOptions().GetShell()},
	})
	spec.Sink = nil
	spec.Limits = nil
	spec.Delay = nil
	if spec.Batch != nil {
		spec.Batch.Partitions = 0 // partitions apply only to the sink, which was removed above
	}
	job.report = reportOptions{quiet: true, explain: job.report.explain, servesWebPage: job.report.servesWebPage}
	o.IdempotencyKey = ""
	o.IfChanged = ""
	o.JournalRetention = 0
	return nil
}

// dryRunLocally implements `submit --dry-run`. It needs no cluster, and reads the files of this machine.
func (a *app) dryRunLocally(ctx context.Context, job *commandLineJob) error {
	if job.Spec.GetIncremental() {
		return usageErrorf("--dry-run runs on this machine, and can't read a cluster's bookmark: use --explain to see the new input")
	}
	o := &runOptions{dryRun: true}
	if err := convertToDryRun(job, o); err != nil {
		return err
	}
	return a.runLocalJob(ctx, job, o)
}

// redirectResultsToStdout makes a stream, or a job that sends alerts, print its results instead of writing or sending them.
func redirectResultsToStdout(job *commandLineJob, o *runOptions) {
	spec := job.Spec
	if !connectorspec.TraitsForSink(spec.GetSink()).SendsAlerts {
		spec.Sink = nil
		job.report.outputFile = ""
		job.report.overwrite = false
	}
	if !spec.GetIncremental() {
		spec.Bookmark = ""
		spec.IfChanged = nil
		spec.StartOver = false
		o.StoreURL = ""
	}
	spec.Delay = nil
	o.IdempotencyKey = ""
	o.IsPreview = true
	job.report.deadLettersPath = "" // don't overwrite the real job's --dead-letters file
}

// shellQuote quotes a string so that a shell reads it as one word.
func shellQuote(text string) string { return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'" }
