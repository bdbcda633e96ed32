package cli

import (
	"context"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/settings"
)

func (a *app) drainCommand() *cobra.Command {
	within := time.Duration(-1) // negative means no deadline
	cmd, o := a.newWorkerActionCommand("drain", "Let workers finish their batches and exit",
		`Drain workers: they take no new batches, finish the running ones, and exit.
The command lists the selected workers and returns at once. A host's name
selects all its workers. Running batches have no deadline unless you set
--within, after which they restart on other workers. To shorten a drain, repeat
the command with --within.
A drain can't be undone; to take a worker out for a while, use cordon.

With --coordinator, the command stops the leading coordinator instead, so that a
standby takes over. The request is refused unless a standby has read the
leader's entire log from the same store.`,
		"  millrace workers drain rack7-3 rack7-4\n  millrace workers drain --label rack=7 --within 5m\n  millrace workers drain --coordinator",
		func(ctx context.Context, conn *connection, selector *pb.WorkerSelector) (workersResponse, error) {
			workers, err := conn.Drain(ctx, selector, within)
			return &pb.DrainWorkersResponse{Workers: workers}, err
		})

	// With --coordinator, replace the action on workers.
	drainWorkers := cmd.RunE
	coordinator := cmd.Flags().Bool("coordinator", false, "stop the leading coordinator and hand its jobs to a standby")
	cmd.RunE = func(cmd *cobra.Command, names []string) error {
		if !*coordinator {
			return drainWorkers(cmd, names)
		}
		if len(names) > 0 {
			return usageErrorf("--coordinator drains the leading coordinator: remove %s", strings.Join(names, " "))
		}
		return a.withConnection(cmd.Context(), o, func(conn *connection) error {
			ends, next, err := conn.DrainCoordinator(cmd.Context())
			if err != nil {
				return conn.wrapRPCError(cmd.Context(), err)
			}
			return a.printLeaderHandover(ends, next)
		})
	}

	cmd.Flags().Var(settings.FuncValue("time", func(s string) (err error) {
		within, err = settings.DurationParser(0)(s)
		return err
	}), "within", "how long to wait for running batches (default: until they finish)")
	return cmd
}

// printLeaderHandover prints the result of `workers drain --coordinator`. The result names the coordinator that is
// stopping, and a standby that can take over.
func (a *app) printLeaderHandover(stoppingLeader, standby string) error {
	if a.wantsJSON {
		return a.printJSONLine(&pb.DrainCoordinatorResponse{Ends: stoppingLeader, Next: standby})
	}
	return a.printf("%s is stopping, and %s or another standby takes over\n", stoppingLeader, standby)
}
