package cli

import (
	"context"
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/advice"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/rpc"
	"github.com/millrace/millrace/internal/view"
)

func (a *app) getCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "get ID", Short: "Show a job's status", SuggestFor: []string{"status", "show", "inspect"},
		Long: `Show a job's state, its statistics, and why it is waiting or has failed. Batches
that ran again because their output was lost are counted separately.

--leases lists the running batches, oldest first, each with its worker, its
input, and its elapsed, typical and remaining time.

With --json, the job is printed as the protocol's Job message, and each running
batch as one line. millrace explain --json has the reasons for waiting.`,
		Example: "  millrace get k3x9a-7\n  millrace get --json k3x9a-7 | jq .stats.retries\n  millrace get --leases k3x9a-7",
		Args:    exactlyOne(whichJob),
	}
	leases := cmd.Flags().Bool("leases", false, "list the running batches")
	return a.onJob(cmd, func(ctx context.Context, conn *connection, args []string) error {
		if *leases {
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
		if job = marked(job, conn.record); a.json {
			return a.printJSON(job)
		}
		return a.print("%s", jobReport(job, conn.waitReasons(ctx, job), conn.store))
	})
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

// lettersHintIn is view.LettersHint for a job that may be in a --store.
func lettersHintIn(job *pb.Job, store string) string {
	if store == "" || job.GetDeadLettersDropped() {
		return view.LettersHint(job)
	}
	return view.LettersHint(job) + " " + note.Flag("", "store", store)
}

// retryHintsIn says how a job continues. A coordinator gives that advice for its own failed jobs. The spec may be nil.
func retryHintsIn(job *pb.Job, spec *pb.JobSpec, store string) []*pb.Note {
	return note.Add(nil, retryHint(job, store), note.With(advice.ForLimit(job, spec), "store", store))
}

// retryHint gives the command that retries a job.
func retryHint(job *pb.Job, store string) *pb.Note {
	kind := note.RetryRun
	if note.RetryRepeats.In(job.GetNotes()) != nil || note.RetryStartsOver.In(job.GetNotes()) != nil {
		kind = note.RetryInFull
	}
	return kind.New("job", job.GetId(), "store", store)
}

// canRetryBad reports whether a job has finished with bad records that a retry can run again.
func canRetryBad(job *pb.Job) bool {
	return job.GetState() == pb.JobState_JOB_STATE_PARTIAL && job.GetRetriable()
}

// jobReport returns the text that `get` prints. The text shows the job's status, any failure or bad
// records, and hints on what to do next.
func jobReport(job *pb.Job, waiting []string, store string) string {
	var b strings.Builder
	b.WriteString(view.Job(job, waiting))
	if job.GetState() == pb.JobState_JOB_STATE_FAILED {
		view.WriteFailure(&b, view.Subject(job), job.GetFailure(), jobflags.WithFlagNames)
		hints := note.Select(job.GetFailure().GetNotes(), note.Hint)
		view.WriteHints(&b, note.Texts(hints)...)
	}
	view.WriteSetAside(&b, job.GetStats(), lettersHintIn(job, store))
	if job.GetLocal() && job.GetRetriable() || canRetryBad(job) {
		view.WriteHints(&b, note.Texts(retryHintsIn(job, nil, store))...)
	}
	return b.String()
}
