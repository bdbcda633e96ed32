package cli

import (
	"context"
	"fmt"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const getLongHelp = `Show a job's state, its statistics, and why it is waiting or has failed. Batches
that ran again because their output was lost are counted separately.

Any command that accepts a job ID also accepts the job's --name or --key, and
then selects your newest job with that name.

--watch (or millrace wait ID) shows the progress until the job ends, and then
prints a summary. The exit status is 1 if the job failed or was cancelled. It is
also 1 if any input is unprocessed, apart from the bad records that --max-bad
allows. Ctrl-C stops watching; the job keeps running.

Given several jobs, --watch waits for all of them, even if one fails, and prints
the ID and the state of each job when it ends. The exit status is 1 if it would
be 1 for any of the jobs.

--explain shows the job's stages and queries, how its input is split into
batches, and why it is waiting. To see a plan without running a job, use
millrace run --explain or millrace submit --explain.

--leases lists the running batches, oldest first, each with its worker, its
input, and its elapsed, typical and remaining time.

With --json, the job is printed as the protocol's Job message. --watch then
prints one line per update, or one line per job if there are several, and
--leases prints one line per running batch.`

const getExample = `  millrace get k3x9a-7
  millrace get --watch k3x9a-7
  millrace wait k3x9a-7 k3x9a-8
  millrace get --json k3x9a-7 | jq .stats.retries
  millrace get --explain --json k3x9a-7 | jq .waiting`

func (a *app) getCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "get ID…", Short: "Show a job's status, its progress or its plan", SuggestFor: []string{"status", "show", "inspect"},
		Long: getLongHelp, Example: getExample, Aliases: []string{"wait"},
	}

	flags := cmd.Flags()
	watch := flags.BoolP("watch", "w", false, "show the job's progress until it ends")
	explain := flags.Bool("explain", false, "show the job's plan, and why it is waiting")
	leases := flags.Bool("leases", false, "list the running batches")
	o := &reportOptions{}
	a.addReportFlags(cmd, o)

	cmd.Args = func(cmd *cobra.Command, args []string) error {
		*watch = *watch || cmd.CalledAs() == "wait"
		if *watch && *explain || *watch && *leases || *explain && *leases {
			return usageErrorf("--watch, --explain and --leases show different things: keep one")
		}
		for _, name := range []string{"quiet", deadLettersFlag, eventsFlag} {
			if flags.Changed(name) && !*watch {
				return usageErrorf("--%s is for waiting until the job ends: add --watch, or leave it out", name)
			}
		}
		if *explain && len(args) > 0 && (jobflags.IsQueryTextOrFile(args[0]) || jobflags.IsJobFile(args[0])) {
			return usageErrorf("get takes the ID of a job; for a query or a job file, use millrace run --explain or millrace submit --explain")
		}
		if !*watch || len(args) < 2 {
			return requireOneArg(missingJobMessage)(cmd, args)
		}
		for _, name := range []string{deadLettersFlag, eventsFlag} {
			if flags.Changed(name) {
				return usageErrorf("--%s describes one job: wait for each job separately, or leave it out", name)
			}
		}
		return nil
	}

	showJob := func(ctx context.Context, conn *connection, id string) error {
		switch {
		case *watch:
			return a.watchJob(ctx, conn, id, o)
		case *leases:
			running, err := rpc.ListRunningBatches(ctx, conn, id)
			if err != nil {
				return conn.wrapRPCError(ctx, err)
			}
			return a.printRunningBatches(running)
		}

		job, err := conn.Get(ctx, id)
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}
		if *explain {
			explained, err := rpc.ExplainJob(ctx, conn, id)
			if err != nil {
				return conn.wrapRPCError(ctx, err)
			}
			return a.printPlan(explained, job)
		}
		if a.wantsJSON {
			return a.printJSON(job)
		}
		return a.printf("%s", conn.formatJobReport(job, conn.fetchWaitReasons(ctx, job)))
	}

	return a.asJobLocatorCommand(cmd, func(ctx context.Context, locator *jobLocator, args []string) error {
		if len(args) > 1 {
			return a.waitForJobs(ctx, locator, args, o.quiet)
		}
		return locator.withJobConnection(ctx, args[0], func(conn *connection, id string) error { return showJob(ctx, conn, id) })
	})
}

// waitForJobs waits until all of the named jobs have ended, and prints the state of each as it ends. It watches them
// concurrently, because a short job could otherwise expire during the wait for a long one.
func (a *app) waitForJobs(ctx context.Context, locator *jobLocator, names []string, quiet bool) error {
	var mu sync.Mutex // guards standard output
	wait := func(conn *connection, id string) error {
		var job *pb.Job
		err := runner.Watch(ctx, conn.Client, id, runner.Options{Emit: func(e *pb.Event) { job = e.GetEnd().GetJob() }})
		if err == nil && job.GetIncomplete() {
			err = fmt.Errorf("some of its input is unprocessed; see millrace get %s", id)
		}

		if api.Ended(job.GetState()) && (!quiet || a.wantsJSON) {
			mu.Lock()
			defer mu.Unlock()
			if printErr := a.printJobState(job, nil); err == nil && !isClosedPipe(printErr) {
				err = printErr
			}
		}
		if err != nil {
			return conn.wrapRPCError(ctx, fmt.Errorf("%s: %w", id, err))
		}
		return nil
	}

	var waits sync.WaitGroup
	errs := make([]error, len(names))
	for i, name := range names {
		conn, id, release, err := locator.locateJob(ctx, name)
		if err != nil {
			errs[i] = err
			continue
		}
		waits.Go(func() {
			defer release()
			errs[i] = wait(conn, id)
		})
	}
	waits.Wait()

	if status, ok := signalExitStatus(ctx); ok {
		return &exitError{status, fmt.Errorf("%w; the jobs that have not ended keep running", context.Cause(ctx))}
	}
	return joinJobErrors(errs)
}

// watchJob shows a job's progress until the job ends.
func (a *app) watchJob(ctx context.Context, conn *connection, id string, o *reportOptions) error {
	o.quiet = o.quiet || a.wantsJSON // --json hides the progress bar and the summary
	r, err := a.newJobReporter(ctx, conn, nil, o)
	if err != nil {
		return err
	}
	defer r.close()

	if a.wantsJSON {
		return a.watchJobAsJSON(ctx, r, id)
	}
	return r.finishReport(runner.Watch(ctx, conn.Client, id, r.runnerOptions()), r.printOutcome)
}

// watchJobAsJSON prints each progress event as a line of JSON. It stops watching if a write fails.
func (a *app) watchJobAsJSON(ctx context.Context, r *jobReporter, id string) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()

	var writeErr error
	options := r.runnerOptions()
	options.Emit = func(event *pb.Event) {
		r.handleEvent(event)
		if job := event.GetProgress(); job != nil && writeErr == nil {
			if writeErr = a.printJSONLine(job); writeErr != nil {
				stop()
			}
		}
	}

	err := runner.Watch(ctx, r.conn.Client, id, options)
	if writeErr != nil {
		err = writeErr
	}
	return r.finishReport(err, r.printOutcome)
}

func (a *app) printPlan(explained *workpb.ExplainJobResponse, job *pb.Job) error {
	if a.wantsJSON {
		return a.printJSON(explained)
	}
	return a.printf("%s", view.FormatPlan(explained, job))
}

// fetchWaitReasons asks the coordinator why a job is waiting. It returns nil if the job has ended or the
// request fails.
func (conn *connection) fetchWaitReasons(ctx context.Context, job *pb.Job) []string {
	if api.Ended(job.GetState()) {
		return nil
	}
	explained, err := rpc.ExplainJob(ctx, conn, job.GetId())
	if err != nil {
		return nil
	}
	return explained.GetWaiting()
}

func (a *app) printRunningBatches(running []*pb.RunningBatch) error {
	if !a.wantsJSON {
		return a.printTable(view.RunningBatchTable(running))
	}
	for _, batch := range running {
		if err := a.printJSONLine(batch); err != nil {
			return err
		}
	}
	return nil
}

// deadLettersHint returns view.DeadLettersHint, the hint on how to see a job's dead letters. If the job is in a store
// that the user named, it adds --store to the suggested command.
func deadLettersHint(job *pb.Job, store string) string {
	if store == "" || job.GetDeadLettersDropped() {
		return view.DeadLettersHint(job)
	}
	return view.DeadLettersHint(job) + " " + note.FormatFlag("", "store", store)
}

// canRetryDeadLetters reports whether a job has finished with bad records, and `millrace retry` can process these
// records again.
func canRetryDeadLetters(job *pb.Job) bool {
	return job.GetState() == pb.JobState_JOB_STATE_PARTIAL && job.GetRetriable()
}

// formatJobReport returns the text that `get` prints. The text shows the job's status, any failure or bad
// records, and hints on what to do next.
func (conn *connection) formatJobReport(job *pb.Job, waiting []string) string {
	key := job.GetKey()
	if conn.jobJournal != nil {
		key = conn.jobJournal.GetKey()
	}

	var b strings.Builder
	b.WriteString(view.FormatJob(job, key, waiting))
	if job.GetState() == pb.JobState_JOB_STATE_FAILED {
		view.WriteFailure(&b, view.FailureSubject(job), job.GetFailure(), jobflags.WithFlagNames)
		hints := note.FilterBySeverity(job.GetFailure().GetNotes(), note.Hint)
		view.WriteHints(&b, note.Texts(hints)...)
	}
	view.WriteDeadLetterSummary(&b, job.GetStats(), deadLettersHint(job, conn.journalStoreURL))

	isRetriableRun := isLocalRun(conn.jobJournal) && job.GetRetriable()
	if isRetriableRun || canRetryDeadLetters(job) {
		view.WriteHints(&b, note.Texts(advice.ForRetry(job, nil, conn.journalStoreURL))...)
	}
	return view.OmitRepeatedErrors(b.String(), "")
}
