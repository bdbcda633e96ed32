package coordinator

import (
	"context"
	"sync"
)

// runHandlersUntilOneReturns runs the parts of a stream's handler, each in its own goroutine. It returns as soon as one
// part returns, or either context ends. The handler must then return too, because nothing else unblocks a part that
// waits in Send or Recv.
//
// periodCtx limits how long the leader can serve the stream. For a worker's stream, that is the leader's term. For a
// client's stream, it is the current leaderHealthyPeriod.
func (l *leader) runHandlersUntilOneReturns(streamCtx, periodCtx context.Context, parts ...func(ctx context.Context) error) error {
	if periodCtx.Err() != nil {
		return toClientError(context.Cause(periodCtx))
	}
	ctx, stop := withCancelWhenDone(streamCtx, periodCtx)
	defer stop()

	ended := make(chan error, len(parts))
	for _, part := range parts {
		if !l.c.goroutines.tryGo(func() { ended <- part(ctx) }) {
			return errStopped
		}
	}

	select {
	case err := <-ended:
		return toClientError(err)
	case <-ctx.Done():
		return toClientError(context.Cause(ctx))
	}
}

// withCancelWhenDone returns a child of ctx that is also cancelled when other ends, and then has the same cause as
// other.
func withCancelWhenDone(ctx, other context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	detach := context.AfterFunc(other, func() { cancel(context.Cause(other)) })
	return ctx, func() {
		detach()
		cancel(nil)
	}
}

// goroutineGroup tracks the goroutines that serve calls, so that Run can wait for them.
type goroutineGroup struct {
	mu      sync.Mutex
	closed  bool
	running sync.WaitGroup
}

// tryGo starts f in a goroutine, unless the group has been closed.
func (g *goroutineGroup) tryGo(f func()) (started bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return false
	}
	g.running.Go(f)
	return true
}

// closeAndWait rejects new goroutines and waits for the running ones.
func (g *goroutineGroup) closeAndWait() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.running.Wait()
}
