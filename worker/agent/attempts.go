package agent

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/store/remote"
	"github.com/millrace/millrace/worker/attempt"
	"github.com/millrace/millrace/worker/session"
)

func (a *Agent) start(lease session.Lease) {
	r := lease.Work.(*running)
	r.ctx, r.cancel = context.WithCancelCause(a.ctx)
	r.after = a.before(r.lease.GetRange().GetJob())
	a.running[lease.Fence] = r
	a.workers.Add(1)
	a.slots <- r
}

func (a *Agent) kill(e session.Kill) {
	r := a.running[e.Fence]
	switch {
	case r == nil: // it has just ended
	case e.Leaving:
		r.cancel(attempt.ErrDrained)
	default:
		r.cancel(attempt.ErrRevoked)
	}
}

// runSlot runs attempts, one after the other.
func (a *Agent) runSlot() {
	for r := range a.slots {
		a.attempt(r)
		a.workers.Done()
	}
}

func (a *Agent) attempt(r *running) {
	defer r.cancel(nil)
	r.awaitEnds(r.ctx)
	ctx, stop := timed(r.ctx, r.lease)
	defer stop()
	ctx, traced := a.trace(ctx, r)
	a.busy.Add(1)
	outcome := a.runner.Run(ctx, r.lease, r.job, &r.live)
	a.busy.Add(-1)
	traced(outcome)
	a.noteFailure(outcome)
	ended := session.Finished{Fence: fence(r.lease.GetFence()), Result: outcome, Bytes: int64(proto.Size(outcome))}
	a.totals.add(outcome)
	a.post(func() {
		delete(a.running, ended.Fence)
		a.step(ended)
		a.endJobs()
	})
}

// timed applies a lease's timeout to a context.
func timed(ctx context.Context, lease *pb.Lease) (context.Context, context.CancelFunc) {
	if limit := lease.GetTimeout().AsDuration(); limit > 0 {
		return context.WithTimeoutCause(ctx, limit, attempt.ErrTimeout)
	}
	return ctx, func() {}
}

// discardWithin is how long it may take to delete an output.
const discardWithin = time.Minute

// discard deletes the outputs of a refused outcome. If that fails, they are deleted with their job.
func (a *Agent) discard(o session.Outcome) {
	result, _ := o.Result.(*pb.Outcome) // there is none for a lease that was given back
	for _, left := range []*pb.Output{result.GetOutput(), result.GetLetters()} {
		if left.GetObject() != "" {
			a.remove(o.Lease.Work.(*running).lease, left.GetObject())
		}
	}
}

func (a *Agent) remove(lease *pb.Lease, object string) {
	a.workers.Go(func() {
		ctx, cancel := context.WithTimeout(remote.WithLease(a.ctx, a.runner.Proof(lease)), discardWithin)
		defer cancel()
		if err := a.store.Delete(ctx, object); err != nil {
			a.log.Debug("an output that nobody needs could not be removed", "object", object, "error", err)
		}
	})
}
