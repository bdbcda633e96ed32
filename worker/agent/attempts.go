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

// start passes a lease to a free slot. A slot sharer needs no slot, and runs in its own goroutine.
func (a *Agent) start(lease session.Lease) {
	r := lease.Work.(*running)
	r.ctx, r.cancel = context.WithCancelCause(a.ctx)
	r.after = a.cleanupsOf(r.lease.GetRange().GetJob())
	r.live.WantsSlots = func() { a.post(func() { a.step(session.Progressed{}) }) }
	r.live.Shutdown = processor.Shutdown{
		Begun: a.signalled.Done(), HandBack: func() { r.cancel(attempt.ErrDrained) }, Interrupted: a.interrupted,
	}
	a.running[lease.Fence] = r
	if lease.SlotSharer {
		a.workers.Go(func() { a.attempt(r) })
		return
	}
	a.workers.Add(1)
	a.slots <- r
}

// kill cancels an attempt. The attempt still reports its outcome.
func (a *Agent) kill(e session.Kill) {
	r := a.running[e.Fence]
	switch {
	case r == nil: // the attempt has just ended, so there is nothing to cancel
	case e.Leaving:
		r.cancel(attempt.ErrDrained)
	default:
		r.cancel(attempt.ErrRevoked)
	}
}

// runSlot runs attempts, one at a time. Using one goroutine for all of them avoids growing a new stack for each
// attempt.
func (a *Agent) runSlot() {
	for r := range a.slots {
		a.attempt(r)
		a.workers.Done()
	}
}

// attempt runs one attempt, and gives its outcome to the session machine.
func (a *Agent) attempt(r *running) {
	defer r.cancel(nil)
	r.awaitCleanups(r.ctx)
	a.processes.EndStale(r.ctx, r.job, time.Now())
	ctx, stop := withTimeout(awake.WithHolds(r.ctx), r.lease)
	defer stop()
	ctx, traced := a.trace(ctx, r)
	r.watched.Store(&ctx)
	if !r.lease.GetSlotSharer() {
		a.busy.Add(1)
	}
	outcome := a.runner.Run(a.limitPlanning(ctx, r), r.lease, r.job, &r.live)
	r.watched.Store(nil)
	if !r.lease.GetSlotSharer() {
		a.busy.Add(-1)
	}
	if a.config.AfterAttempt != nil {
		a.config.AfterAttempt(outcome)
	}
	traced(outcome)
	a.noteFailure(outcome)
	ended := session.Finished{Fence: fence(r.lease.GetFence()), Result: outcome, Bytes: int64(proto.Size(outcome))}
	a.post(func() {
		delete(a.running, ended.Fence)
		r.live.Ended(outcome)
		a.step(ended)
		a.startCleanups()
	})
}

// withTimeout applies a lease's timeout to a context.
func withTimeout(ctx context.Context, lease *workpb.Lease) (context.Context, context.CancelFunc) {
	if limit := lease.GetTimeout().AsDuration(); limit > 0 {
		return awake.WithTimeout(ctx, limit, attempt.ErrTimeout)
	}
	return ctx, func() {}
}

// discardWithin is the timeout for deleting an output.
const discardWithin = time.Minute

// discard deletes the outputs of an outcome that the coordinator has refused. If this fails, the outputs are
// deleted later, together with their job.
func (a *Agent) discard(o session.Outcome) {
	result, _ := o.Result.(*workpb.Outcome) // nil if the lease was given back before it started
	for _, object := range []string{result.GetOutput().GetObject(), result.GetLetters().GetObject()} {
		if object == "" {
			continue
		}
		a.workers.Go(func() {
			ctx, cancel := context.WithTimeout(remote.WithLease(a.ctx, a.runner.Proof(o.Lease.Work.(*running).lease)), discardWithin)
			defer cancel()
			a.shuffleServer.Drop(object)
			if err := a.store.Delete(ctx, object); err != nil {
				a.log.Debug("an unused output could not be deleted", "object", object, "error", err)
			}
		})
	}
}
