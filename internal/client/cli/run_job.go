package cli

import (
	"cmp"
	"context"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// This file builds a new job from the command line, and prepares to report on it. These steps are the same whether the
// job then runs in this process or on a cluster.

// commandLineJob is a job that the user describes on the command line of `run`, `submit` or `update`.
type commandLineJob struct {
	*jobflags.Job        // nil until parseArgs is called
	flags                *jobflags.Flags
	report               reportOptions
	exportedBashFunction string // an exported bash function that the job's command calls, or ""
}

// addJobFlags defines the common flags of `run`, `submit` and `update`. Their values are stored in the
// returned job.
func (a *app) addJobFlags(cmd *cobra.Command) *commandLineJob {
	job := &commandLineJob{flags: jobflags.AddJobFlags(cmd)}
	addOutputFormatFlag(cmd, &job.report.outputFormat, output.FolderFormats()...)
	job.flags.OutputFormat = &job.report.outputFormat
	cmd.Flags().BoolVar(&job.report.explain, "explain", false, "show the plan without running the job")
	cmd.Flags().BoolVar(&job.report.servesWebPage, "web", false, "print a link to a web page that shows the job, and serve it until Ctrl-C")
	a.addReportFlags(cmd, &job.report)
	addFlagCompletions(cmd, "function", a.functions.Names()...)
	return job
}

// parseArgs builds the job from the flags and the arguments.
func (j *commandLineJob) parseArgs(args []string) (err error) {
	j.Job, err = j.flags.Parse(args)
	if err != nil {
		return &exitError{exitUsage, err}
	}

	// Some of the job's flags concern its result, which this process writes, so copy them to the reporter's options.
	j.report.outputFile = j.OutputFile
	j.report.overwrite = j.Overwrite
	j.report.queries = j.Queries
	// An incremental job may find its own earlier output file, so allow an existing file here. The job's bookmark
	// later shows whether the file belongs to the job.
	if j.Spec.GetIncremental() {
		j.report.overwrite = true
	}
	j.report.outputFormat = cmp.Or(j.report.outputFormat, j.Format)
	j.report.csvDialect = j.CSV

	j.exportedBashFunction = useBashForExportedFuncs(j.Spec)
	return j.applyExplainPrefix()
}

// missingBookmarkWarning returns a warning for a stream that ends in a function, and has neither an output nor a key.
// Such a stream saves no progress, so a function that writes to a service would send all records again at each start.
// For other jobs it returns nil.
func (j *commandLineJob) missingBookmarkWarning() *pb.Note {
	isStream := j.Spec.GetFollow() != nil
	runsForSideEffects := isStream && jobspec.ResultGoesToClient(j.Spec.GetSink()) && jobspec.EndsInFunction(j.Spec)
	rereadsInput := !jobspec.HasBookmark(j.Spec) && !runner.ReadsStdin(j.Spec)
	if runsForSideEffects && rereadsInput && !j.report.explain {
		return note.StreamStartsOver.New()
	}
	return nil
}

// openNewJobReporter creates the reporter for a new job's progress and outcome. It opens the destination of
// the job's result. It also warns about likely mistakes, such as a variable in --command without --shell.
// A job with such a mistake could succeed with a wrong result.
func (a *app) openNewJobReporter(ctx context.Context, conn *connection, job *commandLineJob) (*jobReporter, error) {
	r, err := a.newJobReporter(ctx, conn, job.Spec, &job.report)
	if err != nil {
		return nil, err
	}

	r.emitNote(note.ClientNotice.New("message", job.Warning))
	if err := r.openOutput(ctx); err != nil {
		r.close()
		return nil, err
	}

	r.emitNote(advice.ForCommand(job.Spec))
	runsOnOtherMachines := conn != nil || job.report.runsOverSSH
	if job.exportedBashFunction != "" && runsOnOtherMachines {
		r.emitNote(note.FunctionNotSent.New("function", job.exportedBashFunction))
	}
	return r, nil
}
