package cli

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
)

func (a *app) cancelCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "cancel [ID…]", Short: "Cancel jobs", SuggestFor: []string{"kill", "stop"},
		Long: `Cancel jobs that have not finished. Running batches are stopped, and no output
is committed. Give the IDs or names of jobs, or select a cluster's jobs with
--user or --live. If several unfinished jobs share a name, use their IDs
instead.`,
		Example: "  millrace cancel k3x9a-7 --reason 'wrong input'\n  millrace cancel --user anna",
	}

	user := cmd.Flags().String("user", "", "cancel the unfinished jobs of the user with this `name`")
	live := cmd.Flags().Bool("live", false, "cancel every unfinished job that you are allowed to cancel; for an operator, this includes all users' jobs")
	reason := cmd.Flags().String("reason", "", "record this `text` as the reason")

	cmd.Args = func(cmd *cobra.Command, ids []string) error {
		switch {
		// Refuse an empty --user, which would select the jobs of all users. A script may pass it by accident, as
		// --user "$NAME" with NAME unset.
		case *user == "" && cmd.Flags().Changed("user"):
			return usageErrorf("--user is empty: give a name")
		case *user == "" && !*live:
			return requireAtLeastOneArg(missingJobsMessage)(cmd, ids)
		case len(ids) > 0:
			return usageErrorf("give either job IDs, or --user and --live")
		}
		return nil
	}

	return a.asJobLocatorCommand(cmd, func(ctx context.Context, locator *jobLocator, ids []string) error {
		if len(ids) > 0 {
			return a.cancelJobs(ctx, locator, ids, *reason)
		}
		conn, err := locator.connectToCluster(ctx)
		if err != nil {
			return err
		}
		return a.cancelUnfinishedJobs(ctx, conn, *user, *reason)
	})
}

func (a *app) cancelJobs(ctx context.Context, locator *jobLocator, ids []string, reason string) error {
	cancel := func(ctx context.Context, conn *connection, id string) error {
		return a.printJobState(conn.Cancel(ctx, id, reason))
	}
	return forEachJob(ids, func(id string) error { return locator.applyJobAction(ctx, id, cancel) })
}

// cancelUnfinishedJobs cancels a user's unfinished jobs. An empty user name selects all users. It skips jobs
// that the caller has no permission to cancel. A coordinator lists at most maxJobsPerPage jobs at a time,
// so cancelUnfinishedJobs may need several rounds.
func (a *app) cancelUnfinishedJobs(ctx context.Context, conn *connection, user, reason string) (errs error) {
	tried := map[string]bool{} // a job that could not be cancelled is listed again in the next round
	for {
		jobs, err := conn.Find(ctx, &pb.ListJobsRequest{PageSize: maxJobsPerPage, Live: true, User: user, Changeable: true})
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}

		var ids []string
		for _, job := range jobs {
			if !tried[job.GetId()] {
				tried[job.GetId()] = true
				ids = append(ids, job.GetId())
			}
		}
		if len(tried) == 0 {
			fmt.Fprintln(a.stderr, "millrace: found no live job that you may cancel")
		}

		errs = errors.Join(errs, a.cancelJobs(ctx, &jobLocator{clusterConn: conn}, ids, reason))
		isLastPage := len(jobs) < maxJobsPerPage
		if isLastPage || len(ids) == 0 {
			return errs
		}
	}
}
