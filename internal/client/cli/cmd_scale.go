package cli

import (
	"context"
	"fmt"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/view"
)

func (a *app) scaleCommand() *cobra.Command {
	request := &pb.ScalePoolRequest{}
	cmd := &cobra.Command{
		Use: "scale [N]", Short: "Change the number of workers in a pool",
		Long: `Resize a pool that millrace up is running. N fixes the number of workers, while
--min and --max set a range within which the pool follows the jobs' demand.
Workers above the maximum are drained, beginning with the idle ones. They finish
their running batches, however long those take.

The command returns once the pool has adopted the new size, without waiting for
workers to start or exit. The size lasts until millrace up restarts.`,
		Example: `  millrace workers scale 6
  millrace workers scale --min 2 --max 20 --pool gpu`,
		Args: func(_ *cobra.Command, args []string) error { return setFixedPoolSize(request, args) },
	}

	// The bounds are pointers, because a bound that the user omits stays unchanged.
	bound := func(to **uint32, name, text string) {
		cmd.Flags().Var(settings.FuncValue("N", func(s string) (err error) {
			*to, err = parseWorkerCount(s)
			return err
		}), name, text)
	}
	bound(&request.Min, "min", "the minimum number of workers, kept even when there are no jobs (default: unchanged)")
	bound(&request.Max, "max", "the maximum number of workers (default: unchanged)")
	cmd.Flags().StringVar(&request.Pool, "pool", "", "the pool's `name`, if the cluster has several pools")

	return a.asClusterCommand(cmd, func(ctx context.Context, conn *connection, _ []string) error {
		before, err := conn.Fleet(ctx)
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}
		p, err := conn.ScalePool(ctx, request)
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}

		if p.MemoryCapacity != nil && p.GetMax() > p.GetMemoryCapacity() {
			fmt.Fprintf(a.stderr, "warning: new workers get the same memory limit as the first ones, and the machine has enough memory for only %d. "+
				"To avoid running out, restart millrace up local with a lower --max-memory.\n", p.GetMemoryCapacity())
		}
		if a.wantsJSON {
			return a.printJSON(p)
		}
		wasLarger := func(old *pb.Pool) bool { return old.GetName() == p.GetName() && old.GetMax() > p.GetMax() }
		if slices.ContainsFunc(before.GetPools(), wasLarger) {
			defer fmt.Fprintln(a.stderr, "Surplus workers leave when their running batches have finished.")
		}
		return a.printf("pool %s is set to %s\n", view.Sanitize(p.GetName()), formatPoolSize(int(p.GetMin()), int(p.GetMax())))
	})
}

// setFixedPoolSize applies the argument N to a request. It fails unless the user has given either N or a range.
func setFixedPoolSize(request *pb.ScalePoolRequest, args []string) error {
	hasRange := request.Min != nil || request.Max != nil
	if hasRange && len(args) == 0 {
		return nil
	}
	if hasRange || len(args) != 1 {
		return usageErrorf("specify either one number, as in millrace workers scale 6, or a range with --min and --max")
	}

	n, err := parseWorkerCount(args[0])
	if err != nil {
		return usageErrorf("%w", err)
	}
	request.Min, request.Max = n, n
	return nil
}

func parseWorkerCount(s string) (*uint32, error) {
	n, err := strconv.ParseUint(s, 10, 32)
	if err != nil {
		return nil, fmt.Errorf("%.80q is not a number of workers", s)
	}
	return new(uint32(n)), nil
}

// formatPoolSize describes a pool's range, as in "3 workers" or "0 to 10 workers".
func formatPoolSize(minWorkers, maxWorkers int) string {
	if minWorkers == maxWorkers {
		return view.FormatCount(int64(maxWorkers), "worker", "workers")
	}
	return fmt.Sprintf("%d to %d workers", minWorkers, maxWorkers)
}
