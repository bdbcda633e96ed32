package cli

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// This file implements --dry-run by rewriting the job into one that is safe to run, in one of two ways:
//
//   - A job that runs a program for each item prints the commands of its first program instead of running them.
//   - A stream, or a job that sends alerts to a webhook, prints its results instead of writing or sending them.
//
// In either case, the rewritten job touches neither the outputs nor the saved progress of real runs.

// convertToDryRun rewrites the job and its options for --dry-run. It fails if the job has nothing to preview.
func convertToDryRun(job *commandLineJob, o *runOptions) error {
	spec := job.Spec
	isStream := spec.GetFollow() != nil
	invokesPerItem := func(s *pb.Stage) bool { return jobspec.StageInvocationMode(spec, s) != jobspec.InvokePerBatch }
	hasCommands := slices.ContainsFunc(jobspec.FlattenedStages(spec), invokesPerItem)
	if !hasCommands && (isStream || connectorspec.TraitsForSink(spec.GetSink()).SendsAlerts) {
		redirectResultsToStdout(job, o)
		return nil
	}

	// Only queries may precede the program, because they are the only steps that are safe to run.
	first := slices.IndexFunc(spec.GetStages(), func(s *pb.Stage) bool { return s.GetSql() == "" })
	if first < 0 || !invokesPerItem(spec.Stages[first]) {
		return usageErrorf("--dry-run needs a stream, a webhook, or a --command with {}, ::: or --each-line as the first step that is not a query: " +
			"for other jobs, --explain shows the plan")
	}
	if isStream {
		redirectResultsToStdout(job, o)
	}
	convertToCommandListing(job, o, first)
	return nil
}

// convertToCommandListing makes a job end at the stage with the given index, and print that stage's commands.
func convertToCommandListing(job *commandLineJob, o *runOptions, stageIndex int) {
	spec := job.Spec
	o.DryRunSpec = proto.CloneOf(spec) // the real job, before the changes below

	// An incremental job keeps its store, because its bookmark determines which input is new.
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

	stage := spec.Stages[stageIndex]
	spec.Stages = append(spec.Stages[:stageIndex], &pb.Stage{
		Reads: stage.GetReads(), Processor: stage.GetProcessor(),
		CommandOptions: &pb.CommandOptions{EachLine: stage.GetCommandOptions().GetEachLine(), Shell: stage.GetCommandOptions().GetShell()},
	})
	spec.Sink = nil
	spec.Limits = nil
	spec.StartAfter = nil
	if spec.Batch != nil {
		spec.Batch.Delay = nil
		spec.Batch.Partitions = 0 // partitions apply only to the sink, which was removed above
	}

	// Write no files, and keep no journal.
	job.report = reportOptions{quiet: true, explain: job.report.explain, servesWebPage: job.report.servesWebPage}
	o.IdempotencyKey = ""
	o.IfChanged = ""
	o.JournalRetention = 0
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

// redirectResultsToStdout makes a stream, or a job that sends alerts, print its results instead of writing or sending
// them.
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
	spec.StartAfter = nil
	o.IdempotencyKey = ""
	o.IsPreview = true
	job.report.deadLettersPath = "" // don't overwrite the real job's --dead-letters file
}
