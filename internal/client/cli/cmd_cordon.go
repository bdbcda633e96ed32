package cli

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	workerserver "github.com/millrace/millrace/worker/server"
)

func (a *app) cordonCommand() *cobra.Command {
	cmd, _ := a.newWorkerActionCommand("cordon", "Stop giving new batches to workers",
		`Stop giving new batches to workers until you uncordon them. Running batches
finish, and their outputs stay readable.

A cordon also applies to workers that attach later with the same name, on the
same host or with the same labels. To keep a machine out of service across a
reboot, cordon its host, because a worker's default name can change.`,
		"  millrace workers cordon rack7-3\n  millrace workers cordon --label rack=7",
		func(ctx context.Context, conn *connection, selector *pb.WorkerSelector) (workersResponse, error) {
			workers, err := conn.Cordon(ctx, selector)
			a.warnOfGeneratedNames(workers, selector)
			return &pb.CordonWorkersResponse{Workers: workers}, err
		})
	return cmd
}

// warnOfGeneratedNames warns of each worker that is cordoned only by a name that it may lose when it restarts.
func (a *app) warnOfGeneratedNames(cordoned []*pb.Worker, selector *pb.WorkerSelector) {
	for _, w := range cordoned {
		isOnlyNamed := slices.Contains(selector.GetNames(), w.GetName()) && !slices.Contains(selector.GetNames(), w.GetHost())
		if isOnlyNamed && workerserver.LooksLikeGeneratedName(w.GetName(), w.GetHost()) {
			fmt.Fprintf(a.stderr, "warning: %s looks like a generated name, so the worker may escape the cordon when it restarts. "+
				"To cordon its machine, run: millrace workers cordon %s\n", view.Sanitize(w.GetName()), view.Sanitize(w.GetHost()))
		}
	}
}

// printGroupCordons lists the cordons on hosts and labels, which remain in force even while they match no worker. It
// uses standard error, because scripts count the lines of standard output that contain a state.
func (a *app) printGroupCordons(cordons []*pb.WorkerSelector) {
	var groups []string
	for _, c := range cordons {
		if len(c.GetNames()) > 0 {
			groups = append(groups, "host "+c.GetNames()[0])
		} else {
			groups = append(groups, "label "+view.FormatLabels(c.GetLabels()))
		}
	}
	if len(groups) > 0 {
		fmt.Fprintln(a.stderr, "Cordoned, including workers that attach later:", view.Sanitize(strings.Join(groups, "; ")))
	}
}

func (a *app) uncordonCommand() *cobra.Command {
	cmd, _ := a.newWorkerActionCommand("uncordon", "Give batches to cordoned workers again",
		`Give batches to cordoned workers again. If you have cordoned a host or a label,
uncordon that host or label, because a single worker can't be exempted from it.
This command doesn't undo a drain.`,
		"  millrace workers uncordon rack7-3",
		func(ctx context.Context, conn *connection, selector *pb.WorkerSelector) (workersResponse, error) {
			workers, err := conn.Uncordon(ctx, selector)
			return &pb.UncordonWorkersResponse{Workers: workers}, cmp.Or(err, checkNoneDraining(workers))
		})
	return cmd
}

// checkNoneDraining returns an error if some of the uncordoned workers will exit anyway.
func checkNoneDraining(workers []*pb.Worker) error {
	var names []string
	for _, w := range workers {
		if w.GetState() == pb.WorkerState_WORKER_STATE_DRAINING {
			names = append(names, w.GetName())
		}
	}

	if len(names) == 0 {
		return nil
	}
	return fmt.Errorf("uncordon can't undo a drain, so %s will still exit: start millrace worker there again; to take a worker out only for a while, use millrace workers cordon",
		strings.Join(names, ", "))
}
