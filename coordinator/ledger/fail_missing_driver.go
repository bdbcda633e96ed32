package ledger

import (
	"slices"

	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A job's spec doesn't show every driver that the job needs. For example, only the planning worker sees that a folder
// is a Delta table. A worker that finds that it lacks a driver names it in its outcome, and the stage then requires that
// driver, so the job waits like any other that no worker can run. The requirement isn't logged, because a worker would
// discover it again after a failover.

// reportsMissingDriver reports whether an outcome names a driver that its worker really lacks. A worker that announces
// the driver would get the batch again and again, so its outcome counts as an ordinary failure.
func reportsMissingDriver(lease *lease, outcome *workpb.Outcome) bool {
	_, isDriver := protocol.ParseDriverRequirement(outcome.MissingProcessor)
	return isDriver && !hasProcessor(lease.worker, outcome.MissingProcessor)
}

// requireProcessor restricts a stage to the workers that have a processor. The caller must requeue the job.
func (l *Ledger) requireProcessor(stage *stage, processor string) {
	if slices.Contains(stage.group.processors, processor) {
		return
	}
	stage.discoveredProcessors = append(stage.discoveredProcessors, processor)
	previous := stage.group
	stage.group = l.acquireWorkerGroup(stage)
	l.releaseWorkerGroup(previous)
	l.needsOfferToAllWorkers = true
}
