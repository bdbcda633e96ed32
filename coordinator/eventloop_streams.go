package coordinator

import (
	"context"
	"sync"
)

// serveUntilFirstReturns runs the parts of a stream's handler, each in its own goroutine. It returns as soon as a part returns,
// or either of the contexts stream and period ends. The handler must then return too, because nothing else
// unblocks a part that waits in Send or Recv. For a worker's stream, the context period lasts for the leader's
// term. For a client's stream, it lasts for the current healthyPeriod.
func (l *leader) serveUntilFirstReturns(streamCtx, periodCtx context.Context, parts ...func(ctx context.Context) error) error {
	if periodCtx.Err() != nil {
		return toClientError(context.Cause(periodCtx))
	}
	ctx, stop := withCancelOn(streamCtx, periodCtx)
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

// withCancelOn returns a child of ctx that is also cancelled when the context period ends. In that case, the child gets
// the cancellation cause of period.
func withCancelOn(ctx, period context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	detach := context.AfterFunc(period, func() { cancel(context.Cause(period)) })
	return ctx, func() { detach(); cancel(nil) }
}

// goroutineGroup tracks the goroutines that serve calls, so that Run can wait for them.
type goroutineGroup struct {
	mu      sync.Mutex
	closed  bool
	running sync.WaitGroup
}

// tryGo starts f in a goroutine. It returns false if the gate is closed.
func (g *goroutineGroup) tryGo(f func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.running.Go(f)
	}
	return !g.closed
}

// closeAndWait rejects new goroutines and waits for the running ones.
func (g *goroutineGroup) closeAndWait() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.running.Wait()
}
