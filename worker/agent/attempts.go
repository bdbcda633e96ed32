package agent

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/worker/attempt"
	"github.com/millrace/millrace/worker/session"
)

// startAttempt passes a lease to a free slot. A slot sharer needs no slot, and runs in its own goroutine.
func (a *Agent) startAttempt(lease session.Lease) {
	r := lease.Payload.(*activeAttempt)
	r.ctx, r.cancel = context.WithCancelCause(a.ctx)
	r.blockingCleanups = a.pendingCleanupsForJob(r.lease.GetRange().GetJob())
	r.progress.OnUrgentProgress = func() { a.runLocked(func() { a.stepSession(session.ProgressMade{}) }) }
	r.progress.Shutdown = processor.Shutdown{
		Begun: a.drainSignalCtx.Done(), HandBack: func() { r.cancel(attempt.ErrDrained) }, Interrupted: a.interrupted,
	}
	a.attemptsByFence[lease.Fence] = r
	if lease.IsSlotSharer {
		a.goroutines.Go(func() { a.runAttempt(r) })
		return
	}
	a.goroutines.Add(1)
	a.slotQueue <- r
}

// cancelAttempt cancels an attempt. The attempt still reports its outcome.
func (a *Agent) cancelAttempt(e session.KillLease) {
	r := a.attemptsByFence[e.Fence]
	switch {
	case r == nil: // the attempt has just ended, so there is nothing to cancel
	case e.IsDrainTimeout:
		r.cancel(attempt.ErrDrained)
	default:
		r.cancel(attempt.ErrRevoked)
	}
}

// runSlotLoop runs attempts, one at a time. Using one goroutine for all of them avoids growing a new stack for each
// attempt.
func (a *Agent) runSlotLoop() {
	for r := range a.slotQueue {
		a.runAttempt(r)
		a.goroutines.Done()
	}
}

// runAttempt runs one attempt, and gives its outcome to the session machine.
func (a *Agent) runAttempt(r *activeAttempt) {
	defer r.cancel(nil)
	r.awaitCleanups(r.ctx)
	a.processPool.EndStaleProcesses(r.ctx, r.job, time.Now())
	ctx, stop := withLeaseTimeout(awake.WithHolds(r.ctx), r.lease)
	defer stop()
	ctx, endSpan := a.startLeaseSpan(ctx, r)
	r.runnerCtx.Store(&ctx)
	if !r.lease.GetSharesSlot() {
		a.busySlotCount.Add(1)
	}
	outcome := a.runner.Run(a.withQueryPlanningLimits(ctx, r), r.lease, r.job, &r.progress)
	r.runnerCtx.Store(nil)
	if !r.lease.GetSharesSlot() {
		a.busySlotCount.Add(-1)
	}
	if a.config.AfterAttempt != nil {
		a.config.AfterAttempt(outcome)
	}
	endSpan(outcome)
	a.recordFailedOutcome(outcome)
	finished := session.LeaseFinished{Fence: fenceFromProto(r.lease.GetFence()), Result: outcome, ResultBytes: int64(proto.Size(outcome))}
	a.runLocked(func() {
		delete(a.attemptsByFence, finished.Fence)
		r.progress.RecordEarlyStop(outcome)
		a.stepSession(finished)
		a.startReadyCleanups()
	})
}

// withLeaseTimeout applies a lease's timeout to a context.
func withLeaseTimeout(ctx context.Context, lease *workpb.Lease) (context.Context, context.CancelFunc) {
	if limit := lease.GetTimeout().AsDuration(); limit > 0 {
		return awake.WithTimeout(ctx, limit, attempt.ErrTimeout)
	}
	return ctx, func() {}
}

// discardTimeout is the timeout for deleting an output.
const discardTimeout = time.Minute

// discardRefusedOutputs deletes the outputs of an outcome that the coordinator has refused. If this fails, the outputs are
// deleted later, together with their job.
func (a *Agent) discardRefusedOutputs(o session.Outcome) {
	result, _ := o.Result.(*workpb.Outcome) // nil if the lease was given back before it started
	for _, object := range []string{result.GetOutput().GetObject(), result.GetDeadLetters().GetObject()} {
		if object == "" {
			continue
		}
		a.goroutines.Go(func() {
			ctx, cancel := context.WithTimeout(remote.WithLease(a.ctx, a.runner.LeaseProof(o.Lease.Payload.(*activeAttempt).lease)), discardTimeout)
			defer cancel()
			a.shuffleServer.DropOutputs(object)
			if err := a.store.Delete(ctx, object); err != nil {
				a.log.Debug("an unused output could not be deleted", "object", object, "error", err)
			}
		})
	}
}
