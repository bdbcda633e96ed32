package cli

import (
	"context"
	"strings"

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

const getLong = `Show a job's state, its statistics, and why it is waiting or has failed. Batches
that ran again because their output was lost are counted separately.

Any command that accepts a job ID also accepts the job's --name or --key, and
then selects your newest job with that name.

--watch (or millrace wait ID) shows the progress until the job ends, and then
prints a summary. The exit status is 1 if the job failed or was cancelled. It is
also 1 if any input is unprocessed, apart from the bad records that --max-bad
allows. Ctrl-C stops watching; the job keeps running.

--explain shows the job's stages and queries, how its input is split into
batches, and why it is waiting. To see a plan without running a job, use
millrace run --explain or millrace submit --explain.

--leases lists the running batches, oldest first, each with its worker, its
input, and its elapsed, typical and remaining time.

With --json, the job is printed as the protocol's Job message. --watch then
prints one line per update, and --leases prints one line per running batch.`

const getExample = `  millrace get k3x9a-7
  millrace get --watch k3x9a-7
  millrace get --json k3x9a-7 | jq .stats.retries
  millrace get --explain --json k3x9a-7 | jq .waiting`

func (a *app) getCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "get ID", Short: "Show a job's status, its progress or its plan", SuggestFor: []string{"status", "show", "inspect"},
		Long: getLong, Example: getExample, Aliases: []string{"wait"},
	}
	flags := cmd.Flags()
	watch := flags.BoolP("watch", "w", false, "show the job's progress until it ends")
	explain := flags.Bool("explain", false, "show the job's plan, and why it is waiting")
	leases := flags.Bool("leases", false, "list the running batches")
	o := &reportOptions{}
	a.addReportFlags(cmd, o)
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		*watch = *watch || cmd.CalledAs() == "wait"
		if *watch && *explain || *leases && (*watch || *explain) {
			return usage("--watch, --explain and --leases show different things: keep one")
		}
		for _, name := range []string{"quiet", deadLettersFlag, eventsFlag} {
			if flags.Changed(name) && !*watch {
				return usage("--%s is for waiting until the job ends: add --watch, or leave it out", name)
			}
		}
		if *explain && len(args) > 0 && (jobflags.IsSQL(args[0]) || jobflags.IsJobFile(args[0])) {
			return usage("get takes the ID of a job; for a query or a job file, use millrace run --explain or millrace submit --explain")
		}
		return exactlyOne(whichJob)(cmd, args)
	}
	return a.onJob(cmd, func(ctx context.Context, conn *connection, args []string) error {
		switch {
		case *watch:
			return a.watch(ctx, conn, args[0], o)
		case *leases:
			running, err := rpc.Running(ctx, conn, args[0])
			if err != nil {
				return conn.callError(ctx, err)
			}
			return a.printRunning(running)
		}
		job, err := conn.Get(ctx, args[0])
		if err != nil {
			return conn.callError(ctx, err)
		}
		if *explain {
			explained, err := rpc.Explain(ctx, conn, args[0])
			if err != nil {
				return conn.callError(ctx, err)
			}
			return a.printPlan(explained, job)
		}
		if a.json {
			return a.printJSON(job)
		}
		return a.print("%s", conn.jobReport(job, conn.waitReasons(ctx, job)))
	})
}

// watch shows a job's progress until the job ends.
func (a *app) watch(ctx context.Context, conn *connection, id string, o *reportOptions) error {
	o.quiet = o.quiet || a.json // --json hides the progress bar and the summary
	r, err := a.newReporter(ctx, conn, nil, o)
	if err != nil {
		return err
	}
	defer r.close()
	if a.json {
		return a.watchAsJSON(ctx, r, id)
	}
	return r.finish(runner.Follow(ctx, conn.Client, id, r.runnerOptions()), r.printOutcome)
}

// watchAsJSON prints each progress event as a line of JSON. It stops watching if a write fails.
func (a *app) watchAsJSON(ctx context.Context, r *reporter, id string) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	var writeErr error
	options := r.runnerOptions()
	options.Emit = func(event *pb.Event) {
		r.handle(event)
		if job := event.GetProgress(); job != nil && writeErr == nil {
			if writeErr = a.printJSONLine(job); writeErr != nil {
				stop()
			}
		}
	}
	err := runner.Follow(ctx, r.conn.Client, id, options)
	if writeErr != nil {
		err = writeErr
	}
	return r.finish(err, r.printOutcome)
}

func (a *app) printPlan(explained *workpb.ExplainJobResponse, job *pb.Job) error {
	if a.json {
		return a.printJSON(explained)
	}
	return a.print("%s", view.Plan(explained, job))
}

// waitReasons asks the coordinator why a job is waiting. It returns nil if the job has ended or the
// request fails.
func (conn *connection) waitReasons(ctx context.Context, job *pb.Job) []string {
	if api.Ended(job.GetState()) {
		return nil
	}
	explained, err := rpc.Explain(ctx, conn, job.GetId())
	if err != nil {
		return nil
	}
	return explained.GetWaiting()
}

func (a *app) printRunning(running []*pb.RunningBatch) error {
	if !a.json {
		return a.printTable(view.RunningTable(running))
	}
	for _, batch := range running {
		if err := a.printJSONLine(batch); err != nil {
			return err
		}
	}
	return nil
}

// lettersHintIn returns view.LettersHint, the hint on how to see a job's dead letters. If the job is in a store
// that the user named, it adds --store to the suggested command.
func lettersHintIn(job *pb.Job, store string) string {
	if store == "" || job.GetDeadLettersDropped() {
		return view.LettersHint(job)
	}
	return view.LettersHint(job) + " " + note.Flag("", "store", store)
}

// retryHintsIn returns hints on how to retry a job. If the argument store is not empty, the suggested commands
// include it as --store. A cluster's failed jobs already get such hints from the coordinator. The spec may be nil.
func retryHintsIn(job *pb.Job, spec *pb.JobSpec, store string) []*pb.Note {
	return note.Add(nil, retryHint(job, store), note.With(advice.ForLimit(job, spec), "store", store))
}

// retryHint returns a note with the command that retries a job.
func retryHint(job *pb.Job, store string) *pb.Note {
	kind := note.RetryRun
	if note.RetryRepeats.In(job.GetNotes()) != nil || note.RetryStartsOver.In(job.GetNotes()) != nil {
		kind = note.RetryInFull
	}
	return kind.New("job", job.GetId(), "store", store)
}

// canRetryBad reports whether a job has finished with bad records, and `millrace retry` can process these records
// again.
func canRetryBad(job *pb.Job) bool {
	return job.GetState() == pb.JobState_JOB_STATE_PARTIAL && job.GetRetriable()
}

// jobReport returns the text that `get` prints. The text shows the job's status, any failure or bad
// records, and hints on what to do next.
func (conn *connection) jobReport(job *pb.Job, waiting []string) string {
	key := ""
	if conn.journal != nil {
		key = conn.journal.GetKey()
	}
	var b strings.Builder
	b.WriteString(view.Job(job, key, waiting))
	if job.GetState() == pb.JobState_JOB_STATE_FAILED {
		view.WriteFailure(&b, view.Subject(job), job.GetFailure(), jobflags.WithFlagNames)
		hints := note.Select(job.GetFailure().GetNotes(), note.Hint)
		view.WriteHints(&b, note.Texts(hints)...)
	}
	view.WriteDeadLettered(&b, job.GetStats(), lettersHintIn(job, conn.store))
	if isRun(conn.journal) && job.GetRetriable() || canRetryBad(job) {
		view.WriteHints(&b, note.Texts(retryHintsIn(job, nil, conn.store))...)
	}
	return view.WithoutRepeats(b.String(), "")
}
