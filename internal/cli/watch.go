package cli

import (
	"context"
	"time"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

func (a *app) watchCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "watch ID", Short: "Show a job's progress until it ends",
		Long: `Show a job's progress until it ends, then print a summary. The exit status is 1
if the job failed, was cancelled or set records aside. With --json, each change
is printed as one line of JSON. Ctrl-C stops watching; the job keeps running.`,
		Example: "  millrace watch k3x9a-7\n  millrace watch --json k3x9a-7 | jq .stats.positions_done",
		Args:    exactlyOne(whichJob),
	}
	o := &submitOptions{}
	cmd.Flags().BoolVarP(&o.run.quiet, "quiet", "q", false, "hide progress and the summary")
	cmd.Flags().BoolVar(&o.run.allowBad, "allow-bad", false, "exit with status 0 even if bad records were set aside")
	cmd.Flags().StringVar(&o.run.stats, "stats", "", "write detailed statistics to this `file`, as JSON")
	return a.connected(cmd, func(ctx context.Context, conn *connection, args []string) error {
		return a.watch(ctx, conn, args[0], o)
	})
}

func (a *app) watch(ctx context.Context, conn *connection, id string, o *submitOptions) error {
	job, err := conn.Get(ctx, id)
	if err != nil {
		return conn.callError(ctx, err)
	}
	r := &remote{job: a.jobOnCluster(conn, &o.run), link: conn, ask: o}
	r.started = job.GetSubmitted().AsTime()
	if job.GetEnded() != nil { // it took no longer for being looked at late
		r.started = r.started.Add(time.Since(job.GetEnded().AsTime()))
	}
	if a.json {
		return r.watchAsJSON(ctx, id)
	}
	return r.wait(ctx, id)
}

// jobOnCluster is a job that was submitted before, and whose spec is not known
// here: nothing of it comes here but news.
func (a *app) jobOnCluster(conn *connection, o *runOptions) *job {
	return &job{app: a, spec: &pb.JobSpec{}, options: o, out: &output{to: a.stdout}, client: conn.Client}
}

// watchAsJSON prints every change of a job, and ends as the job did.
func (r *remote) watchAsJSON(ctx context.Context, id string) error {
	for job, err := range r.client.Watch(ctx, id) {
		if err != nil {
			return r.link.callError(ctx, err)
		}
		if err := r.app.printJSONLine(job); err != nil {
			return failed(err)
		}
		if api.Ended(job.GetState()) && (job.GetState() != pb.JobState_JOB_STATE_DONE || r.options.hasBad(job)) {
			return &exitError{status: statusFailed}
		}
	}
	return nil
}
