package cli

import (
	"context"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/term"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/view"
)

// ansiClearScreen moves a terminal's cursor to the top left corner, and clears the screen.
const ansiClearScreen = "\x1b[H\x1b[J"

func (a *app) topCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "top", Short: "Show a live view of jobs and workers",
		Long: `Show unfinished jobs, workers and cluster load, and refresh until you press
Ctrl-C. In a pipe or with --json, the view is printed once.`,
		Example: "  millrace top\n  millrace top --every 5s",
		Args:    cobra.NoArgs,
	}

	every := time.Second
	cmd.Flags().Var(settings.FuncValue("time", func(s string) (err error) {
		every, err = settings.DurationParser(100 * time.Millisecond)(s)
		return err
	}), "every", "the refresh interval (default 1s)")
	return a.asClusterCommand(cmd, func(ctx context.Context, conn *connection, _ []string) error {
		return a.runTopView(ctx, conn, every)
	})
}

// runTopView redraws the cluster's state at the given interval until ctx is cancelled. With --json, or if standard
// output is not a terminal, it prints the state once.
func (a *app) runTopView(ctx context.Context, conn *connection, every time.Duration) error {
	refresh := time.NewTicker(every)
	defer refresh.Stop()
	for {
		cluster, err := conn.fetchClusterState(ctx)
		switch {
		case ctx.Err() != nil && terminalWidth(a.stdout) > 0:
			return nil // Ctrl-C is the normal way to quit
		case err != nil:
			return conn.wrapRPCError(ctx, err)
		case a.wantsJSON:
			return a.printJSON(cluster)
		}

		width, height, err := term.GetSize(int(a.stdout.Fd()))
		if err != nil { // not a terminal
			return cluster.Write(a.stdout, time.Now(), 0, 0)
		}
		var screen strings.Builder
		if err := cluster.Write(&screen, time.Now(), width, height); err != nil {
			return failureError(err)
		}
		if err := a.printf("%s%s", ansiClearScreen, screen.String()); err != nil {
			return err
		}

		select {
		case <-refresh.C:
		case <-ctx.Done():
		}
	}
}

// fetchClusterState returns the cluster's living workers and its unfinished jobs.
func (conn *connection) fetchClusterState(ctx context.Context) (view.ClusterSnapshot, error) {
	polling := conn.AllowStale()
	jobs, err := polling.Find(ctx, &pb.ListJobsRequest{PageSize: maxJobsPerPage, Live: true})
	if err != nil {
		return view.ClusterSnapshot{}, err
	}
	workers, err := polling.Fleet(ctx)
	if err != nil {
		return view.ClusterSnapshot{}, err
	}
	workers.Workers = view.LiveWorkers(workers.Workers)
	return view.ClusterSnapshot{ActiveJobs: jobs, Workers: workers}, nil
}
