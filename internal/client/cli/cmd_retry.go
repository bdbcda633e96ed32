package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/note"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
)

// This file implements `millrace retry`, which runs the work that a job is still missing:
//
//  1. resolveJobToRetry finds the job: the one that the user named, or the newest one of the working directory.
//  2. A job of `millrace run` continues in this process, from its journal (checkAndRetryLocalRun).
//  3. A cluster's job continues on its coordinator (retryOnCluster and sendRetry).
//
// A submission record is the journal that `millrace submit` saves on the submitting machine. It records the job's
// server, its local files and its output file. A cluster's job can be retried without a submission record, but it then
// keeps its uploaded code, and no output file is written.

const retryCommandName = "retry"

const retryLongHelp = `Continue a job that failed, was interrupted, or has dead letters. The retry runs
only the missing work, on the same machine or cluster as before, and completes
the job's original output. If the result goes to standard output, it is printed
again from the beginning. Retrying an incremental job adds only the results for
its dead letters, and works even after later runs. A stream continues from its
checkpoint. If it has processed nothing yet, --format and --types make it read
its input in another way.

Without an ID, the command selects the newest job that was started in the
working directory. If that job is running or complete, nothing is retried.
When the newest job is complete but an earlier one could be retried, the command
names the earlier job and exits with status 1.

Use the flags to change the job's limits, environment variables and hosts. If
you have edited a script or Python file, the remaining work uses the new code.
To change the query, command, input or output, start a new job, because a retry
does not reread job files or .sql files. The retry is refused if a later job has
replaced the output. It is also refused if a later run of the same job has
successfully written to that output.

On a cluster, only the job's owner may change variables, labels or code. To
upload edited code or to write -o FILE, run the retry on the machine that
submitted the job.

The command waits for the job to end, unless the job is a stream on a cluster.
The exit status is 1 if the job fails. It is also 1 if any input is still
unprocessed, apart from the bad records that --max-bad allows.`

const retryExample = `  # Continue the newest job that was started in this directory
  millrace retry

  # Give each call more time, and run fewer at once
  millrace retry k3x9a-7 --timeout 1m -j 4

  # Continue a job that ran out of memory
  millrace retry k3x9a-7 --memory 8GiB

  # Change only the second step of a chain
  millrace retry k3x9a-7 --step 2 --rate 5/s

  # Replace a token that has expired
  millrace retry k3x9a-7 --env TOKEN=new`

// retryCannotChangeAdvice is the advice that `millrace retry` prints when it refuses a flag that would change the job.
const retryCannotChangeAdvice = "a retry can't change it, because the finished batches depend on it; " +
	"start a new job with millrace run or millrace submit, or change a cluster's stream with millrace update. To run only the bad records, take them from millrace dead export"

// isJobFlag reports whether the named flag is one of the flags that define a job, such as --sql. The name has no
// leading dashes.
func isJobFlag(name string) bool {
	return name == "o" || slices.ContainsFunc(jobflags.FlagFields(), func(f jobflags.FlagField) bool { return f.Flag == name })
}

// retryOptions are the flags and the argument of `millrace retry`.
type retryOptions struct {
	request          *pb.RetryJobRequest
	report           reportOptions
	localRun         *runOptions
	user             string
	noWait           bool
	retriesNewestJob bool // the user gave no ID, so retry the newest job of this directory
}

func (a *app) retryCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: retryCommandName + " [ID]", Short: "Continue a job that failed, was stopped or has dead letters", Long: retryLongHelp,
		Example: retryExample, SuggestFor: []string{"continue", "rerun", "resubmit"},
		Args: func(cmd *cobra.Command, args []string) error {
			isNewJob := len(args) == 1 && (jobflags.IsQueryTextOrFile(args[0]) || jobflags.IsJobFile(args[0]))
			if len(args) > 1 || isNewJob {
				return usageErrorf("retry takes only a job's ID; for another query or input, start a new job with millrace run or millrace submit%w", helpHintError{cmd})
			}
			return nil
		},
	}

	changes := jobflags.AddRetryFlags(cmd)
	// Collect the flags that apply only to local runs in their own set, so that they can be refused for a cluster's
	// job.
	localOnly := &cobra.Command{}
	o := &retryOptions{localRun: addMachineFlags(localOnly)}
	localOnly.Flags().StringVar(&o.localRun.IfChanged, ifChangedFlag, "", "with the `action` 'keep', read input files that you have corrected since the job ran; each record must still be at its original position")
	addFlagCompletions(localOnly, ifChangedFlag, runner.IfChangedKeep)
	cmd.Flags().AddFlagSet(localOnly.Flags())
	cmd.Flags().BoolVar(&o.noWait, "no-wait", false, "on a cluster, do not wait for the job")
	settings.Flags{FlagSet: cmd.Flags()}.AddString(&o.user, "user", "name", "your user name", "the job's owner, on a cluster without TLS")
	a.addReportFlags(cmd, &o.report)

	return a.asJobLocatorCommand(cmd, func(ctx context.Context, locator *jobLocator, args []string) (err error) {
		o.request, err = changes.BuildRetryRequest()
		if err != nil {
			return &exitError{exitUsage, err}
		}
		o.retriesNewestJob = len(args) == 0
		jobJournal, err := a.resolveJobToRetry(ctx, locator, args, o)
		if err != nil {
			return err
		}

		if isLocalRun(jobJournal) {
			o.localRun.StoreURL = locator.storeURL
			return a.checkAndRetryLocalRun(ctx, locator, jobJournal, o)
		}
		if name := firstSpecifiedFlag(localOnly.Flags()); name != "" {
			return usageErrorf("--%s is for a job of millrace run, but job %s is on a cluster: leave it out", name, o.request.Id)
		}
		return a.retryOnCluster(ctx, locator, jobJournal, o)
	})
}

// firstSpecifiedFlag returns the name of a flag in the set that the user gave on the command line. It returns "" if the
// user gave none of them.
func firstSpecifiedFlag(flags *pflag.FlagSet) (name string) {
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Changed {
			name = cmp.Or(name, f.Name)
		}
	})
	return name
}

// resolveJobToRetry determines which job to retry, and stores its ID in o.request. Without an argument, it picks the
// newest job that was started in the current directory. It returns this machine's journal of the job, or nil if
// there is none.
func (a *app) resolveJobToRetry(ctx context.Context, locator *jobLocator, args []string, o *retryOptions) (*journal.Journal, error) {
	if !o.retriesNewestJob {
		id, err := locator.resolveJobID(ctx, args[0])
		if err != nil {
			return nil, err
		}
		o.request.Id = id
		return locator.findJournal(ctx, id)
	}

	workDir, err := os.Getwd()
	if err != nil {
		return nil, failureError(err)
	}
	var newest *journal.Journal
	err = journal.ErrNotFound
	if locator.journals != nil {
		newest, err = locator.journals.FindNewest(ctx, workDir, nil)
	}
	switch {
	case errors.Is(err, journal.ErrNotFound):
		return nil, failureError(fmt.Errorf("found no job that was started in %s: give an ID from millrace list, or the --store of the run", workDir))
	case err != nil:
		return nil, failureError(err)
	case isLocalRun(newest) && locator.hasServerFlag:
		return nil, usageErrorf("the newest job of this directory ran on this machine: leave out --server, or give an ID")
	}

	o.request.Id = newest.GetJob().GetId()
	fmt.Fprintf(a.stderr, "millrace: the newest job of this directory is %s: %s\n", o.request.Id, view.Sanitize(newest.GetJob().GetTitle()))
	return newest, nil
}

// reportNothingToRetry tells the user that the newest job needs no retry, because it is complete or still running. It
// fails if a complete job hides an earlier job that can be retried, because the user may have meant that one.
func (a *app) reportNothingToRetry(ctx context.Context, locator *jobLocator, job *pb.Job) error {
	state := "still running"
	if !isUnfinished(job) {
		state = "complete"
		switch earlier, err := locator.findNewestRetriableJob(ctx); {
		case err == nil:
			hint := advice.RetryCommandHint(earlier.Job, location.Redacted(locator.storeURL))
			return failureError(fmt.Errorf("job %s is complete, but the earlier job %s is not: %s\n  %s", view.Sanitize(job.GetId()),
				earlier.Job.GetId(), view.Sanitize(earlier.Job.GetTitle()), hint.GetText()))
		case !errors.Is(err, journal.ErrNotFound):
			return failureError(err)
		}
	}

	fmt.Fprintf(a.stderr, "millrace: job %s is %s, so there is nothing to retry\n", view.Sanitize(job.GetId()), state)
	if waiting := note.RecordsWait.FindIn(job.GetNotes()); waiting != nil {
		view.WriteHints(a.stderr, waiting.GetText())
	}
	if a.wantsJSON {
		return a.printJSONLine(&pb.Summary{Job: job})
	}
	return nil
}

// findNewestRetriableJob returns the journal of the working directory's newest job that can be retried.
func (l *jobLocator) findNewestRetriableJob(ctx context.Context) (*journal.Journal, error) {
	ended := map[string][]*pb.Job{} // by server
	return l.journals.FindNewest(ctx, ".", func(found *journal.Journal) bool {
		if isLocalRun(found) || found.GetComplete() {
			return found.CanRetry(ctx)
		}
		// Ask the cluster, because a submission record is not updated when its job ends.
		if _, hasAsked := ended[found.Server]; !hasAsked {
			ended[found.Server] = l.listEndedJobs(ctx, found)
		}
		canRetry := func(job *pb.Job) bool { return job.GetId() == found.Job.GetId() && job.GetRetriable() }
		return slices.ContainsFunc(ended[found.Server], canRetry)
	})
}

// listEndedJobsTimeout is how long a retry without an ID waits for the cluster of an earlier job.
const listEndedJobsTimeout = 2 * time.Second

// listEndedJobs lists the newest ended jobs of a submission record's user on the submission record's cluster. It
// ignores errors, because the cluster may be gone for good, and its jobs with it.
func (l *jobLocator) listEndedJobs(ctx context.Context, submission *journal.Journal) []*pb.Job {
	ctx, cancel := context.WithTimeout(ctx, listEndedJobsTimeout)
	defer cancel()

	options := *l.clientOptions
	if submission.GetNamedServer() && !l.hasServerFlag {
		options.server = submission.GetServer()
	}
	conn, err := l.app.connect(ctx, &options)
	if err != nil {
		return nil
	}
	defer conn.Close()
	page, _ := conn.Page(ctx, &pb.ListJobsRequest{Ended: true, User: submission.Job.GetUser(), PageSize: maxJobsPerPage})
	return page.GetJobs()
}

// checkAndRetryLocalRun retries a job of `millrace run`.
func (a *app) checkAndRetryLocalRun(ctx context.Context, locator *jobLocator, run *journal.Journal, o *retryOptions) error {
	job := run.GetJob()
	isDone := run.GetComplete() && job.GetState() == pb.JobState_JOB_STATE_DONE && !job.GetFollows()
	switch {
	case o.retriesNewestJob && (isDone || isUnfinished(job)):
		return a.reportNothingToRetry(ctx, locator, job)
	case o.noWait:
		return usageErrorf("job %s runs in this command's own process: leave out --no-wait", o.request.Id)
	case len(o.request.GetChanges().GetWorkerLabels()) > 0:
		return usageErrorf("--label selects the workers of a cluster, but job %s ran on this machine: leave it out", o.request.Id)
	}

	if err := a.checkDefinitionUnchanged(run.Header); err != nil {
		return err
	}
	o.report.isResumed = true
	o.report.acceptsChangedInput = o.localRun.IfChanged == runner.IfChangedKeep
	return a.resumeLocalRun(ctx, run, o.request, o.localRun, &o.report)
}

// checkDefinitionUnchanged refuses to retry a job whose query file was edited. If the job file was edited, it only
// prints a note, because the edit may affect only the limits. The run's header h may be nil.
func (a *app) checkDefinitionUnchanged(h *journalpb.Header) error {
	if h.GetComplete() {
		return nil
	}
	for _, before := range h.GetDefinitions() {
		now := runner.DefinitionFileVersions(before.Path)
		if len(now) == 0 || now[0].Version == before.Version {
			continue
		}

		path := view.Sanitize(before.Path)
		id := h.Job.GetId()
		if !jobflags.IsJobFile(before.Path) {
			return usageErrorf("%s has changed since job %s began, but a retry can't change the query: undo the change, or start a new job", path, id)
		}
		fmt.Fprintf(a.stderr, "millrace: %s has changed, but job %s continues as it was: give new limits as flags; other changes need a new job\n", view.Sanitize(path), id)
	}
	return nil
}

// retryOnCluster retries a cluster's job. The submission record is the journal that this machine saved when it
// submitted the job. It may be nil.
func (a *app) retryOnCluster(ctx context.Context, locator *jobLocator, submission *journal.Journal, o *retryOptions) error {
	switch {
	case o.noWait && o.report.deadLettersPath != "":
		return usageErrorf("--dead-letters doesn't work with --no-wait; read the bad records later with millrace dead")
	case o.retriesNewestJob && submission.GetComplete():
		return a.reportNothingToRetry(ctx, locator, submission.GetJob())
	case submission != nil && submission.GetNamedServer() && !locator.hasServerFlag:
		locator.clientOptions.server = submission.GetServer() // the job was submitted with --server, so go back there
	}

	conn, err := locator.connectToCluster(ctx)
	if err != nil {
		return err
	}
	retry := runner.ClusterRetry{Request: o.request, Wait: !o.noWait}
	retry.Job, err = conn.Get(ctx, o.request.Id)
	if err != nil {
		return conn.wrapRPCError(ctx, err)
	}
	if submission != nil && conn.isOwnSubmittedJob(submission, retry.Job, o.user) {
		retry.SubmissionRecord = submission.Header
	}

	// A stream never ends, so wait for it only if this command must write its --dead-letters file.
	retry.Wait = retry.Wait && (!retry.Job.GetFollows() || o.report.deadLettersPath != "")
	o.request.User = cmp.Or(o.user, retry.SubmissionRecord.GetJob().GetUser(), osUserName())

	isComplete := retry.Job.GetState() == pb.JobState_JOB_STATE_DONE && !retry.IsDoneButUndelivered()
	if o.retriesNewestJob && (isComplete || isUnfinished(retry.Job)) {
		return a.reportNothingToRetry(ctx, locator, retry.Job)
	}
	if err := a.checkDefinitionUnchanged(retry.SubmissionRecord); err != nil {
		return err
	}

	willContinue := retry.Job.GetRetriable() || retry.IsDoneButUndelivered()
	if willContinue && retry.Wait && retry.SubmissionRecord != nil {
		if err := o.report.reuseOriginalOutput(submission); err != nil {
			return err
		}
	}
	return a.sendRetry(ctx, conn, retry, &o.report)
}

// isOwnSubmittedJob reports whether a submission record (this machine's journal of a submitted job) describes the given
// job, and whether the current user owns that job. The last argument is the value of --user.
func (conn *connection) isOwnSubmittedJob(submission *journal.Journal, job *pb.Job, user string) bool {
	// A job ID is unique only within a cluster. The same cluster may have another address, so also compare the times.
	sameJob := haveCommonAddress(conn.server, submission.GetServer()) || proto.Equal(job.GetSubmitted(), submission.GetJob().GetSubmitted())
	if conn.tls.IsSet() {
		return sameJob && !conn.isOtherUsersJob(job)
	}
	return sameJob && job.GetUser() == cmp.Or(user, submission.GetJob().GetUser())
}

// reuseOriginalOutput sets the options so that a retry writes its result to the job's original output file. It fails if
// that file has been modified since the job ran.
func (o *reportOptions) reuseOriginalOutput(past *journal.Journal) error {
	file := outputFilePath(past)
	version := runner.FileStatVersion(file)
	startsOver := past.Identity.GetResetsBookmark() && !api.HasResult(past.Job)
	// An incremental job adds to the file. Don't check such a file here, because it is compared with the job's
	// bookmark later.
	appendsToFile := past.Identity.GetIncremental() && !startsOver
	wasModified := version != "" && version != past.Output.GetReplaces()
	if wasModified && !appendsToFile {
		return failureError(fmt.Errorf("%s was written since job %s ran, and a retry would replace it: move it away, and retry again", file, past.Job.GetId()))
	}

	o.outputFile = file
	o.overwrite = version != ""
	o.originalOutput = past.Output
	return nil
}

// outputFilePath returns the path of the file to which the client writes a job's result. It returns "" if the job
// has no such file.
func outputFilePath(past *journal.Journal) string {
	file := past.Output.GetFile()
	if file != "" && !location.IsAbs(file) && !past.WasStartedIn(".") {
		return location.Join(past.WorkDir, file)
	}
	return file
}

// sendRetry asks the coordinator to retry a job, and prints the outcome.
func (a *app) sendRetry(ctx context.Context, conn *connection, retry runner.ClusterRetry, o *reportOptions) error {
	r, err := a.newJobReporter(ctx, conn, nil, o)
	if err != nil {
		return err
	}
	defer r.close()
	if o.originalOutput != nil {
		if err := r.openOutput(ctx); err != nil {
			return err
		}
	}

	if retry.SubmissionRecord == nil && retry.Job.GetRetriable() {
		r.emitNote(note.ClientHint.New("message", "you didn't submit this job from this machine, so it keeps its Python code and uploaded files"))
	}

	err = r.finishReport(runner.Retry(ctx, conn.Client, retry, r.runnerOptions()), func() error { return a.printRetryOutcome(r) })
	if err != nil || retry.Wait {
		return err
	}
	return a.printRetryStarted(r.summary)
}

// printRetryStarted prints the output of `retry --no-wait`, which confirms that the retry has
// started.
func (a *app) printRetryStarted(summary *pb.Summary) error {
	id := summary.GetJob().GetId()
	records := summary.GetRetry().GetRecords()
	switch {
	case a.wantsJSON:
		return a.printJSONLine(summary)
	case records == 0:
		return a.printf("%s continues: millrace get --watch %[1]s\n", id)
	}
	return a.printf("%s is retrying %s: millrace get --watch %[1]s\n", id, view.FormatCount(records, "record", "records"))
}

// printRetryOutcome prints the outcome of `millrace retry` after the job has ended. For example, it says
// how many bad records succeeded this time.
func (a *app) printRetryOutcome(r *jobReporter) error {
	job := r.summary.GetJob()
	retry := r.summary.GetRetry()

	switch {
	case r.resultWriter != nil && r.options.outputFile == "": // the job's result went to standard output, so print nothing else there
		return r.printOutcome()
	case a.wantsJSON:
		return a.printJSONLine(r.summary)
	case retry.GetRecords() == 0:
		// No bad records were retried: the retry continued a failed or cancelled job. Print the same
		// summary as for a new job.
		err := r.printOutcome()
		if api.Finished(job.GetState()) && job.GetKept() && r.resultWriter == nil && !r.options.quiet {
			fmt.Fprintf(a.stderr, "for the result, run: millrace result %s [-o FILE]\n", job.GetId())
		}
		return err
	case job.GetHasEarlierResult():
		if job.GetFailure() != nil {
			view.WriteFailure(a.stderr, "the retry", job.GetFailure(), jobflags.WithFlagNames)
			view.WriteHints(a.stderr, note.Texts(r.failureHints(job))...)
		}
		fmt.Fprintf(a.stderr, "millrace: job %s is unchanged and still has its bad records\n", job.GetId())
		return nil
	}

	err := a.printf("%s\n", view.FormatRetrySummary(r.summary))
	if retry.GetSucceeded() < retry.GetRecords() {
		view.WriteDeadLetterSummary(a.stderr, job.GetStats(), r.deadLettersHint())
	}
	return err
}
