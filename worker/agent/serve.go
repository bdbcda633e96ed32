package agent

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/doubling"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
	"github.com/millrace/millrace/worker/session"
)

// Calls pass beside leases and slots, and never take the agent's mutex. While the worker is attached, each function has
// one stream to the leader, on the data connection:
//
//  1. The worker offers the function, with one credit for each bundle that it can run.
//  2. The leader sends bundles, and each runs in its own goroutine.
//  3. The outcomes go back as they finish, and a bundle's last outcomes travel together with its credit.
//
// If a stream ends, the leader sends its unanswered items again. The worker therefore starts no more of them and drops
// their outcomes, but a bundle keeps its credit until it has ended. A draining worker gives no more credit, and hands back
// the items that it hasn't started. It closes each stream after the last outcome, and exits only once the leader has
// closed the stream too, which shows that the outcomes have arrived. However, it closes no stream before the leader has
// acknowledged the drain. The leader could otherwise lose a bundle that is on its way, take that for a crash, and repeat
// the running items of all the worker's functions.
//
// This file decides when a stream is open. The files serve_stream.go and serve_bundles.go handle its messages.

const (
	// minReopenDelay and maxReopenDelay bound the backoff between streams that fail one after the other.
	minReopenDelay, maxReopenDelay = 10 * time.Millisecond, 2 * time.Second
	// failuresBeforeWarning is how many streams must fail in a row before that is logged. It takes several seconds, in
	// which a failover would have ended the session.
	failuresBeforeWarning = 12
	// bundleStopTimeout is how long a stopping worker waits for functions whose context has ended.
	bundleStopTimeout = 5 * time.Second
)

// callService connects the servers of all functions to the worker's session. The agent's mutex guards it.
type callService struct {
	servers        []*functionServer
	endSession     context.CancelFunc // nil while the worker isn't attached
	markDrainAcked context.CancelFunc // ends functionServer.drainAckedCtx
}

// functionServer serves the calls of one function.
type functionServer struct {
	callable processor.Callable
	offer    *workpb.FunctionOffer
	logger   *slog.Logger
	// workerCtx ends when the worker stops, drainCtx when it begins to drain, and drainAckedCtx when the leader has seen that.
	workerCtx, drainCtx, drainAckedCtx context.Context
	// sessions has the context of the latest session, until run takes it.
	sessions chan context.Context

	runningBundles sync.WaitGroup
	reportedLoads  int64 // used only by the goroutine that writes the stream

	mu                sync.Mutex
	stream            *streamState // nil between streams
	runningCount      int          // the running bundles, including those of earlier streams
	hasFinishedBundle bool         // since the last takeActivity
}

// startServingCalls starts a server for each function. The caller holds the mutex.
func (a *Agent) startServingCalls() {
	if len(a.callables) == 0 {
		return
	}

	var drainAckedCtx context.Context
	drainAckedCtx, a.calls.markDrainAcked = context.WithCancel(context.Background())
	var servers sync.WaitGroup
	for name, callable := range a.callables {
		traits := callable.CallTraits()
		s := &functionServer{
			callable: callable, logger: a.logger.With("function", name), sessions: make(chan context.Context, 1),
			workerCtx: a.ctx, drainCtx: a.drainCtx, drainAckedCtx: drainAckedCtx,
			offer: &workpb.FunctionOffer{
				Worker: a.config.Name, Function: name, OnlyFor: a.config.OnlyForUsers,
				MaxItems: uint32(traits.MaxItems), TakesBatches: traits.TakesBatches,
			},
		}
		a.calls.servers = append(a.calls.servers, s)
		servers.Go(func() { s.run(a.dataConn) })
	}
	a.goroutines.Go(func() {
		servers.Wait()
		a.runLocked(func() { a.stepSession(session.CallsDrained{}) })
	})
}

// followSession opens the streams when the worker has attached, and ends them when it has lost its session.
func (c *callService) followSession(workerCtx context.Context, machine *session.Machine) {
	if len(c.servers) == 0 {
		return
	}
	if machine.IsDrainAcknowledged() {
		c.markDrainAcked()
	}

	switch wasAttached, isAttached := c.endSession != nil, machine.IsAttached(); {
	case isAttached && !wasAttached:
		var ctx context.Context
		ctx, c.endSession = context.WithCancel(workerCtx)
		for _, s := range c.servers {
			select {
			case <-s.sessions: // a session that ended before it was used
			default:
			}
			s.sessions <- ctx
		}
	case wasAttached && !isAttached:
		c.endSession()
		c.endSession = nil
	}
}

// takeActivity reports whether any bundle has run since the previous call. The agent polls it before each event, of
// which the heartbeats ensure a steady supply.
func (c *callService) takeActivity() (wasActive bool) {
	for _, s := range c.servers {
		s.mu.Lock()
		wasActive = wasActive || s.runningCount > 0 || s.hasFinishedBundle
		s.hasFinishedBundle = false
		s.mu.Unlock()
	}
	return wasActive
}

// run serves the function in each session, until the worker has drained or stops.
func (s *functionServer) run(conn *remote.LeaderConn) {
	defer s.awaitBundles()
	for {
		select {
		case ctx := <-s.sessions:
			s.serveSession(ctx, conn)
		case <-s.drainCtx.Done():
			return
		case <-s.workerCtx.Done():
			return
		}
	}
}

// serveSession keeps a stream open until the session ends or the worker has drained.
func (s *functionServer) serveSession(ctx context.Context, conn *remote.LeaderConn) {
	for failures := 0; ctx.Err() == nil && s.drainCtx.Err() == nil; failures++ {
		openedAt := time.Now()
		err := conn.CallOnce(func(conn grpc.ClientConnInterface) error { return s.serveStream(ctx, conn) })
		switch {
		case time.Since(openedAt) > maxReopenDelay:
			failures = 0
		case failures == failuresBeforeWarning:
			s.logger.Warn("the function receives no calls, because its stream to the leader keeps failing", "error", api.AsError(err))
		}
		if failures > 0 {
			_ = sleep.For(ctx, doubling.Delay(minReopenDelay, maxReopenDelay, failures-1)) // the loop checks ctx
		}
	}
}

// awaitBundles waits for the running bundles. Once the worker stops, it abandons a function that ignores its context.
func (s *functionServer) awaitBundles() {
	ended := make(chan struct{})
	go func() {
		s.runningBundles.Wait()
		close(ended)
	}()

	select {
	case <-ended:
		return
	case <-s.workerCtx.Done():
	}
	select {
	case <-ended:
	case <-time.After(bundleStopTimeout):
		s.logger.Warn("a call is still running, although the worker has stopped; make the function check its context")
	}
}
