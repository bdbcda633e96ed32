package cli

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/runner"
	"github.com/millrace/millrace/internal/view"
)

const retryLong = `Continue a job that failed, was cancelled, or set records aside. Only failed,
set-aside and unfinished work runs again. The job keeps its ID, and you can
retry it as long as it is kept (submit --keep).

The retry uses the original queries, Python modules and uploaded files, but the
programs that are on the workers now. Unread input files must be unchanged.

If the job already wrote its output, the results of the retried records are
added to it. If the job combines batches, as a group or a sort does, its own
files or rows are replaced, and those of other jobs stay. Where that is
impossible, the retry is refused. If the job was submitted with -o FILE, save
the new result with millrace result ID -o FILE --overwrite.

The command waits for the job. The exit status is 1 if the job fails or sets
records aside again.`

func (a *app) retryCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "retry ID", Short: "Continue a job that failed, was cancelled or set records aside", Long: retryLong,
		Example: "  millrace retry k3x9a-7 && millrace result k3x9a-7\n  millrace retry --no-wait k3x9a-7",
		Args:    exactlyOne(whichJob),
	}
	o := &reportOptions{}
	noWait := cmd.Flags().Bool("no-wait", false, "do not wait for the job")
	a.addReportFlags(cmd, o)
	return a.connected(cmd, func(ctx context.Context, conn *connection, args []string) error {
		if *noWait && o.deadLetters != "" {
			return usage("--dead-letters doesn't work with --no-wait; read the bad records later with millrace dead")
		}
		r, err := a.newReporter(ctx, conn, nil, o)
		if err != nil {
			return err
		}
		defer r.close()
		err = r.finish(runner.Retry(ctx, conn.Client, args[0], !*noWait, r.runnerOptions()), func() error { return a.printRetried(r) })
		if err != nil || !*noWait {
			return err
		}
		return a.printRetryStarted(r.summary)
	})
}

// printRetryStarted prints the output of `retry --no-wait`, which confirms that the retry has
// started.
func (a *app) printRetryStarted(summary *pb.Summary) error {
	id, records := summary.GetJob().GetId(), summary.GetRetry().GetRecords()
	switch {
	case a.json:
		return a.printJSONLine(summary)
	case records == 0:
		return a.print("%s continues: millrace watch %[1]s\n", id)
	}
	return a.print("%s is retrying %s: millrace watch %[1]s\n", id, view.Count(records, "record", "records"))
}

// printRetried prints the outcome of `millrace retry` after the job has ended. For example, it says
// how many bad records succeeded this time.
func (a *app) printRetried(r *reporter) error {
	job, retry := r.summary.GetJob(), r.summary.GetRetry()
	switch {
	case a.json:
		return a.printJSONLine(r.summary)
	case retry.GetRecords() == 0:
		// No bad records were retried: the retry continued a failed or cancelled job. Print the same
		// summary as for a new job.
		err := r.printOutcome()
		if api.Finished(job.GetState()) && job.GetKept() && !r.options.quiet {
			fmt.Fprintf(a.stderr, "for the result, run: millrace result %s [-o FILE]\n", job.GetId())
		}
		return err
	case job.GetHasEarlierResult():
		if job.GetFailure() != nil {
			view.WriteFailure(a.stderr, "the retry", job.GetFailure(), jobflags.WithFlagNames)
		}
		fmt.Fprintf(a.stderr, "millrace: job %s is unchanged and still has its bad records\n", job.GetId())
		return nil
	}
	err := a.print("%s\n", view.RetrySummary(r.summary))
	if retry.GetSucceeded() < retry.GetRecords() {
		view.WriteSetAside(a.stderr, job.GetStats(), r.lettersHint())
	}
	return err
}
