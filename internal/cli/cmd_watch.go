package cli

import (
	"context"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/runner"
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
	o := &reportOptions{}
	a.addReportFlags(cmd, o)
	return a.onJob(cmd, func(ctx context.Context, conn *connection, args []string) error {
		o.quiet = o.quiet || a.json // --json hides the progress bar and the summary
		r, err := a.newReporter(ctx, conn, nil, o)
		if err != nil {
			return err
		}
		defer r.close()
		if a.json {
			return a.watchAsJSON(ctx, r, args[0])
		}
		return r.finish(runner.Follow(ctx, conn.Client, args[0], r.runnerOptions()), r.printOutcome)
	})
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
