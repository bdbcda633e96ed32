package coordinator

import (
	"context"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// awaitLogWrite implements remote.AwaitLogWriteFunc. It waits until the leader has written a log entry, and reports
// whether the log was stalled meanwhile. Unlike runOnEventLoop, it keeps waiting during a stall. Because it forces a
// write, even an idle leader notices the outage, and reports it to the job's clients.
func (c *Coordinator) awaitLogWrite(ctx context.Context) (stalled bool, err error) {
	l, err := c.requireLeader(ctx)
	if err != nil {
		return false, err
	}
	period := l.healthyPeriod.Load()
	ctx, stop := withCancelWhenDone(ctx, l.leaderTermCtx)
	defer stop()

	durable := make(chan struct{})
	if err := l.enqueue(ctx, func() { l.dispatcher.WhenDurable(func() { close(durable) }) }); err != nil {
		return false, err
	}
	select {
	case <-durable:
		return period.ctx.Err() != nil, nil
	case <-ctx.Done():
		return false, context.Cause(ctx)
	}
}

// retryableStoreError gives a failure of the store the code Unavailable, so that the client repeats its call. It leaves
// nil and errors that already have a code unchanged.
func retryableStoreError(err error) error {
	if api.CodeOf(err) != api.Internal {
		return toClientError(err)
	}
	return rpc.Errorf(api.Unavailable, "the coordinator's store fails: %v", err)
}
