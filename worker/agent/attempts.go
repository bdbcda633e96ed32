package agent

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/worker/attempt"
	"github.com/millrace/millrace/worker/session"
)

// This file executes the session machine's orders to start and kill leases, and reports each attempt's outcome back to
// the machine. Package attempt does the actual work.

// startAttempt passes a lease to a free slot. A slot-sharing lease needs no slot of its own, and runs in its own
// goroutine.
func (a *Agent) startAttempt(lease session.Lease) {
	active := lease.Payload.(*activeAttempt)
	active.ctx, active.cancel = context.WithCancelCause(a.ctx)
	active.cleanupsToAwait = a.pendingCleanupsForJob(active.lease.GetRange().GetJob())
	active.progress.RequestImmediateReport = func() { a.runLocked(func() { a.stepSession(session.UrgentProgressMade{}) }) }
	active.progress.Shutdown = processor.ShutdownSignals{
		Started:             a.localDrainCtx.Done(),
		ReturnBatch:         func() { active.cancel(attempt.ErrDrained) },
		ExitWaitInterrupted: a.interrupted,
	}

	a.attemptsByFence[lease.Fence] = active
	if lease.SharesSlot {
		a.goroutines.Go(func() { a.runAttempt(active) })
		return
	}
	a.goroutines.Add(1) // runSlotLoop calls Done
	a.slotQueue <- active
}

// hurryAttempt asks an attempt to finish soon, unless it has just ended.
func (a *Agent) hurryAttempt(order session.HurryLease) {
	if active := a.attemptsByFence[order.Fence]; active != nil {
		active.progress.IsRecalled.Store(true)
	}
}

// cancelAttempt cancels an attempt. The attempt still reports its outcome.
func (a *Agent) cancelAttempt(order session.KillLease) {
	active := a.attemptsByFence[order.Fence]
	switch {
	case active == nil: // the attempt has just ended, so there is nothing to cancel
	case order.IsDrainTimeout:
		active.cancel(attempt.ErrDrained)
	default:
		active.cancel(attempt.ErrRevoked)
	}
}

// runSlotLoop runs attempts, one at a time. Using one goroutine for all of them avoids growing a new stack for each
// attempt.
func (a *Agent) runSlotLoop() {
	for active := range a.slotQueue {
		a.runAttempt(active)
		a.goroutines.Done()
	}
}

// runAttempt runs one attempt, and gives its outcome to the session machine.
func (a *Agent) runAttempt(active *activeAttempt) {
	defer active.cancel(nil)
	active.awaitCleanups(active.ctx)
	a.processPool.EndOtherJobsIdleProcesses(active.ctx, active.job, time.Now())

	ctx, stop := withLeaseTimeout(activeclock.WithSuspendableTimeouts(active.ctx), active.lease)
	defer stop()
	ctx, endSpan := a.startLeaseSpan(ctx, active)

	active.leaseTimeoutCtx.Store(&ctx)
	if !active.lease.GetSharesSlot() {
		a.busySlotCount.Add(1)
	}
	outcome := a.runner.Run(a.withQueryPlanningLimits(ctx, active), active.lease, active.job, &active.progress)
	active.leaseTimeoutCtx.Store(nil)
	if !active.lease.GetSharesSlot() {
		a.busySlotCount.Add(-1)
	}

	if a.config.AfterAttempt != nil {
		a.config.AfterAttempt(outcome)
	}
	endSpan(outcome)
	a.recordFailedOutcome(outcome)

	finished := session.LeaseFinished{
		Fence:       fenceFromProto(active.lease.GetFence()),
		Result:      outcome,
		ResultBytes: int64(proto.Size(outcome)),
	}
	a.runLocked(func() {
		delete(a.attemptsByFence, finished.Fence)
		active.progress.RecordEarlyStop(outcome)
		a.stepSession(finished)
		a.startReadyCleanups()
	})
}

func withLeaseTimeout(ctx context.Context, lease *workpb.Lease) (context.Context, context.CancelFunc) {
	if limit := lease.GetTimeout().AsDuration(); limit > 0 {
		return activeclock.WithTimeout(ctx, limit, attempt.ErrTimeout)
	}
	return ctx, func() {}
}

// discardTimeout is the timeout for deleting an output.
const discardTimeout = time.Minute

// discardRefusedOutputs deletes the outputs of an outcome that the coordinator has refused. If this fails, the outputs
// are deleted later, together with their job.
func (a *Agent) discardRefusedOutputs(o session.Outcome) {
	result, _ := o.Result.(*workpb.Outcome) // nil if the lease was given back before it started
	for _, object := range []string{result.GetOutput().GetObject(), result.GetDeadLetters().GetObject()} {
		if object == "" {
			continue
		}
		a.goroutines.Go(func() {
			proof := a.runner.LeaseProof(o.Lease.Payload.(*activeAttempt).lease)
			ctx, cancel := context.WithTimeout(remote.WithLease(a.ctx, proof), discardTimeout)
			defer cancel()
			a.shuffleServer.DropOutputs(object)
			if err := a.store.Delete(ctx, object); err != nil {
				a.logger.Debug("an unused output could not be deleted", "object", object, "error", err)
			}
		})
	}
}
