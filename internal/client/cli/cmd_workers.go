package cli

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
)

func (a *app) workersCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: "workers", Short: "List workers, or scale, cordon and drain them", SuggestFor: []string{"nodes", "status"},
		Long: `List workers and their states. If a worker isn't ready, the WHY column shows the
reason. If a worker is disconnected and gossip reports it as dead, its batches
are reassigned immediately.

  ready          accepts batches
  cordoned       gets no new batches until an operator uncordons it
  draining       finishes its running batches, then exits
  disk_pressure  has a full disk; runs only batches that no other worker can
  suspected      may be dead, and gets no new batches
  disconnected   lost its connection; keeps its batches and outputs for now
  unattached     is known to gossip, but never connected to this coordinator
  dead           has died or vanished within the last hour

With more than ten workers, the workers that aren't ready come first, and the
totals for each state are printed on standard error before the table.

The FUNCTIONS column lists the functions that calls and jobs can use by name.
With --json, each of them appears as "function:NAME" among the processors.

The EXCLUDED column counts the jobs that avoid the worker's host because it may
be faulty. A job excludes a host after four consecutive failures there, unless
those failures also occur on another host.

If a data root is not the same folder on all workers, a line below the table
names the root and the hosts.

A second table lists the pools of millrace up. If a pool's workers have not
started yet, the table shows why.`,
		Example: `  millrace workers
  millrace workers scale 6            # resize the pool of millrace up
  millrace workers cordon rack7-3     # give it no new batches
  millrace workers uncordon rack7-3
  millrace workers drain rack7-3      # let it finish its batches and exit
  millrace workers --json |
    jq -r '.workers[] | select(.state != "WORKER_STATE_READY").name'`,
		Args: rejectUnknownSubcommand,
	}

	cmd.AddCommand(a.scaleCommand(), a.cordonCommand(), a.uncordonCommand(), a.drainCommand())
	kind := &pb.WorkerKind{}
	flags := cmd.Flags()
	wanted := flags.Bool("wanted", false, "print only the number of workers that the jobs could use now")
	flags.StringToStringVarP(&kind.Labels, "label", "l", nil, "with --wanted: count workers that have this label, `name=value` (repeatable)")
	cmd.Flag("label").DefValue = ""
	flags.Uint32Var(&kind.Slots, "slots", 0, "with --wanted: assume that a new worker has `n` slots (default: the same as the latest worker)")
	filter := &pb.WorkerFilter{}
	flags.Var(stateFlag[pb.WorkerState]{&filter.State}, "state", "list only workers in this `state`")
	flags.StringVar(&filter.Search, "search", "", "list only workers with this `text` in their name, host, zone or labels, or as their state")

	return a.asClusterCommand(cmd, func(ctx context.Context, conn *connection, _ []string) error {
		if !*wanted && (flags.Changed("label") || flags.Changed("slots")) {
			return usageErrorf("--label and --slots describe the workers that --wanted counts; add --wanted")
		}

		fleet, err := conn.FleetFor(ctx, kind)
		if err != nil {
			return conn.wrapRPCError(ctx, err)
		}
		fleet.Workers = wire.MatchingWorkers(fleet.Workers, filter)

		switch {
		case a.wantsJSON:
			return a.printJSON(fleet)
		case *wanted:
			return a.printf("%d\n", fleet.GetWantedWorkers())
		}
		return a.printFleet(fleet)
	})
}

// printFleet prints the tables of workers and pools. The totals of a large fleet go to standard error, because scripts
// count the lines of standard output that contain "ready".
func (a *app) printFleet(fleet *pb.ListWorkersResponse) error {
	workers := fleet.GetWorkers()
	if len(workers) > view.MaxSmallFleet {
		fmt.Fprintln(a.stderr, view.FormatWorkerTotals(wire.CountWorkersByState(workers)))
		workers = view.TroubledWorkersFirst(workers)
	}
	if err := a.printTable(view.WorkerTable(workers)); err != nil {
		return err
	}

	a.printGroupCordons(fleet.GetCordons())
	for _, n := range fleet.GetNotes() {
		fmt.Fprintln(a.stderr, view.Sanitize(n.GetText()))
	}
	return a.printPools(fleet.GetPools())
}

// printPools prints a table of the pools, if there are any. Below the table, it prints why a pool is waiting or is
// avoiding a host. These reasons would be truncated in a table cell.
func (a *app) printPools(pools []*pb.Pool) error {
	if len(pools) == 0 {
		return nil
	}

	err := cmp.Or(a.printf("\n"), a.printTable(view.PoolTable(pools)))
	for _, p := range pools {
		if p.GetReason() != "" {
			err = cmp.Or(err, a.printf("%s\n", view.Sanitize("pool "+p.GetName()+" waits: "+p.GetReason())))
		}
		for _, bad := range p.GetBadHosts() {
			err = cmp.Or(err, a.printf("%s\n", view.Sanitize("pool "+p.GetName()+" avoids "+bad.GetHost()+": "+bad.GetReason())))
		}
	}
	return err
}

func (a *app) printWorkers(response workersResponse) error {
	if a.wantsJSON {
		return a.printJSON(response)
	}
	return a.printTable(view.WorkerTable(response.GetWorkers()))
}

// workersResponse is any response of the coordinator that contains a list of workers.
type workersResponse interface {
	proto.Message
	GetWorkers() []*pb.Worker
}

// workerAction applies an operation, such as drain or cordon, to the workers that match a selector.
type workerAction func(context.Context, *connection, *pb.WorkerSelector) (workersResponse, error)

// poolMayReplaceWorker reports whether a worker belongs to a pool and is draining or cordoned. The pool may then start
// another worker in its place.
func poolMayReplaceWorker(w *pb.Worker) bool {
	leaves := w.GetState() == pb.WorkerState_WORKER_STATE_DRAINING || w.GetState() == pb.WorkerState_WORKER_STATE_CORDONED
	return leaves && w.GetLabels()[protocol.PoolLabel] != ""
}

// newWorkerActionCommand builds a command that applies an action to some workers, and then lists these workers. The
// user selects the workers by name, host or label.
func (a *app) newWorkerActionCommand(use, short, long, example string, action workerAction) (*cobra.Command, *clientOptions) {
	cmd := &cobra.Command{Use: use + " [NAME|HOST…] [--label name=value]", Short: short, Long: long, Example: example}
	o := addClientFlags(cmd)
	labels := cmd.Flags().StringToStringP("label", "l", nil, "also select workers with this label, `name=value` (repeatable; all must match)")
	cmd.Flag("label").DefValue = ""

	cmd.RunE = func(cmd *cobra.Command, names []string) error {
		if len(names) == 0 && len(*labels) == 0 {
			return usageErrorf("which workers? Give their names or hosts, or select them with --label")
		}
		return a.withConnection(cmd.Context(), o, func(conn *connection) error {
			if err := conn.checkLabelsAreKnown(cmd.Context(), *labels); err != nil {
				return err
			}
			changed, err := action(cmd.Context(), conn, &pb.WorkerSelector{Names: names, Labels: *labels})
			if err != nil {
				return conn.wrapRPCError(cmd.Context(), err)
			}

			if slices.ContainsFunc(changed.GetWorkers(), poolMayReplaceWorker) {
				defer fmt.Fprintln(a.stderr, "The pool may start another worker there. Cordon the host to keep batches off it. "+
					"To keep workers off it too, restart millrace up ssh without it, or exclude it in your cluster manager.")
			}
			return a.printWorkers(changed)
		})
	}
	return cmd, o
}

// checkLabelsAreKnown returns an error if labels are probably mistyped, because they match no worker and no cordon. The
// coordinator refuses only unknown names.
func (conn *connection) checkLabelsAreKnown(ctx context.Context, labels map[string]string) error {
	if len(labels) == 0 {
		return nil
	}
	fleet, err := conn.Fleet(ctx)
	if err != nil {
		return conn.wrapRPCError(ctx, err)
	}

	hasLabels := func(w *pb.Worker) bool { return resources.ContainsLabels(w.GetLabels(), labels) }
	isCordonOnLabels := func(c *pb.WorkerSelector) bool { return maps.Equal(c.GetLabels(), labels) }
	if slices.ContainsFunc(fleet.GetWorkers(), hasLabels) || slices.ContainsFunc(fleet.GetCordons(), isCordonOnLabels) {
		return nil
	}
	return failureError(fmt.Errorf("no worker has the label %s", view.FormatLabels(labels)))
}
