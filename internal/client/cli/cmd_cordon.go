package cli

import (
	"cmp"
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/millrace/millrace/api/millracev1"
)

func (a *app) cordonCommand() *cobra.Command {
	cmd, _ := a.newWorkerActionCommand("cordon", "Stop giving new batches to workers",
		`Stop giving new batches to workers until you uncordon them. Running batches
finish, and their outputs stay readable. A cordon applies to the worker's name,
so the worker stays cordoned after a restart. A host name selects only the
workers that are currently on that host.`,
		"  millrace workers cordon rack7-3\n  millrace workers cordon --label rack=7",
		func(ctx context.Context, conn *connection, selector *pb.WorkerSelector) (workersResponse, error) {
			workers, err := conn.Cordon(ctx, selector)
			return &pb.CordonWorkersResponse{Workers: workers}, err
		})
	return cmd
}

func (a *app) uncordonCommand() *cobra.Command {
	cmd, _ := a.newWorkerActionCommand("uncordon", "Give batches to cordoned workers again",
		"Give batches to cordoned workers again. This doesn't undo a drain.",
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
