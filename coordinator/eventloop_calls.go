package coordinator

import (
	"context"
	"errors"
	"sync"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// callRouting says whether this coordinator currently serves calls, rejects them, or makes them wait.
type callRouting struct {
	leader *leader // nil unless this coordinator leads
	// rejectErr is the error that calls get if this coordinator doesn't lead. It is nil until the coordinator knows
	// who leads.
	rejectErr  error
	superseded chan struct{} // closed when a newer routing is set
}

// routeCalls sends future calls to l, or rejects them with the given error. If both are nil, calls wait.
func (c *Coordinator) routeCalls(l *leader, rejectErr error) {
	c.setHealth(leaderHealthService, l != nil)
	before := c.routing.Swap(&callRouting{l, rejectErr, make(chan struct{})})
	close(before.superseded)
}

// requireLeader returns the leader, or the error for calls if this coordinator doesn't lead. It waits
// until the leader is known.
func (c *Coordinator) requireLeader(ctx context.Context) (*leader, error) {
	for {
		s := c.routing.Load()
		if s.leader != nil || s.rejectErr != nil {
			// Check the bans on every call: the caller may have connected before this coordinator learned of its
			// ban.
			caller, _ := identity.PeerFromContext(ctx)
			if err := c.config.Bans.Check(caller); err != nil {
				return nil, err
			}
			return s.leader, s.rejectErr
		}
		select {
		case <-s.superseded:
		case <-ctx.Done():
			return nil, toClientError(context.Cause(ctx))
		}
	}
}

// inboxCapacity is how many calls may wait for the owner goroutine. When the inbox is full, clients and workers wait
// for room, and are admitted in the order in which they arrived.
const inboxCapacity = 4_096

// inboxItem is a function for the owner goroutine to call.
type inboxItem struct {
	// leader is the term in which the item was queued. The item is dropped if that term has ended. If leader is
	// nil, the item runs in any term.
	leader *leader
	run    func()
	// caller is the caller whose share of queuedCallBudget this item uses. It may be empty.
	caller string
}

// enqueueInAnyTerm queues f to run in the owner goroutine, whether or not this coordinator leads. It blocks while the inbox is
// full.
func (c *Coordinator) enqueueInAnyTerm(f func()) {
	select {
	case c.inbox <- inboxItem{run: f}:
	case <-c.loopStopped:
	}
}

// callInAnyTerm runs f in the owner goroutine and returns its result, whether or not this coordinator leads. It doesn't
// wait for facts to become durable.
func callInAnyTerm[T any](ctx context.Context, c *Coordinator, f func(*eventLoop) T) (none T, err error) {
	result := make(chan T, 1)
	for inbox := c.inbox; ; inbox = nil {
		select {
		case inbox <- inboxItem{run: func() { result <- f(c.loop) }}:
		case value := <-result:
			return value, nil
		case <-c.loopStopped:
			return none, errStopped
		case <-ctx.Done():
			return none, context.Cause(ctx)
		}
	}
}

// maxQueuedCalls is how many client calls may be in the inbox or in line for it. Clients share these places fairly, and
// the messages of workers' sessions take none of them.
const maxQueuedCalls = 64

// enqueueForClient is like post, but first takes one of the clients' places.
func (l *leader) enqueueForClient(ctx context.Context, f func()) error {
	caller := admission.CallerName(ctx)
	if err := l.c.queuedCallBudget.Acquire(ctx, caller, 1); err != nil {
		return err
	}
	err := l.sendToInbox(ctx, inboxItem{l, f, caller})
	if err != nil {
		l.c.queuedCallBudget.Release(caller, 1)
	}
	return err
}

// enqueue queues f to run in the owner goroutine during this term. It blocks while the inbox is full.
func (l *leader) enqueue(ctx context.Context, f func()) error {
	return l.sendToInbox(ctx, inboxItem{leader: l, run: f})
}

func (l *leader) sendToInbox(ctx context.Context, item inboxItem) error {
	select {
	case l.c.inbox <- item:
		return nil
	case <-l.termCtx.Done():
		return context.Cause(l.termCtx)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// enqueueUncancellable is like post, but ignores cancellation. It is for cleanup that must run even after the gRPC call has
// ended.
func (l *leader) enqueueUncancellable(f func()) {
	// Ignore the error: post fails only when the term is over.
	_ = l.enqueue(context.Background(), f)
}

// callLoop calls f in the owner goroutine, and returns f's result once all facts so far are durable. It returns an
// error if the store fails. If ctx allows stale answers (see withAllowStale), ask doesn't wait for the facts.
func callLoop[T any](ctx context.Context, l *leader, f func() (T, error)) (T, error) {
	return enqueueAndAwait(ctx, l, l.enqueueForClient, f)
}

type allowStaleKey struct{}

// withAllowStale returns the context for a read-only call. If the argument allowed is true, the call may get a
// stale answer: it neither writes a log entry nor waits for one.
func withAllowStale(ctx context.Context, allowed bool) context.Context {
	return context.WithValue(ctx, allowStaleKey{}, allowed)
}

func allowsStale(ctx context.Context) bool {
	allowed, _ := ctx.Value(allowStaleKey{}).(bool)
	return allowed
}

// callLoopUnthrottled is like ask, but takes none of the clients' places. Streams use it after they have been admitted.
func callLoopUnthrottled[T any](ctx context.Context, l *leader, f func() (T, error)) (T, error) {
	return enqueueAndAwait(ctx, l, l.enqueue, f)
}

// callLoopAsLeader is like ask, but first checks that this coordinator leads. It is for calls that are not about a
// particular job.
func callLoopAsLeader[T any](ctx context.Context, c *Coordinator, f func(*leader) (T, error)) (none T, err error) {
	l, err := c.requireLeader(ctx)
	if err != nil {
		return none, err
	}
	return callLoop(ctx, l, func() (T, error) { return f(l) })
}

// callLoopWithJob is like ask, but passes a job's state to f. It fails if the ledger doesn't know the job.
func callLoopWithJob[T any](ctx context.Context, l *leader, id model.JobID, f func(*state.Job) (T, error)) (T, error) {
	return callLoop(ctx, l, func() (none T, err error) {
		if sj := l.ledger.State().Job(id); sj != nil {
			return f(sj)
		}
		return none, l.jobNotFoundError(id)
	})
}

// enqueueAndAwait implements ask and callLoopUnthrottled. It queues f for the owner goroutine by calling send, and waits for f's
// result.
func enqueueAndAwait[T any](ctx context.Context, l *leader, enqueue func(context.Context, func()) error, f func() (T, error)) (T, error) {
	var none, value T
	var callErr error
	healthyCtx := l.healthyPeriod.Load().ctx
	if healthyCtx.Err() != nil {
		return none, toClientError(context.Cause(healthyCtx))
	}
	replied := make(chan struct{})
	queueCtx, stop := withCancelOn(ctx, healthyCtx)
	defer stop()
	err := enqueue(queueCtx, func() {
		if healthyCtx.Err() != nil {
			return
		}
		value, callErr = f()
		if allowsStale(ctx) {
			close(replied)
		} else {
			l.dispatcher.WhenDurable(func() { close(replied) })
		}
	})
	if err != nil {
		return none, toClientError(err)
	}
	select {
	case <-replied:
		return value, callErr
	case <-healthyCtx.Done():
		apiErr := *api.AsError(context.Cause(healthyCtx))
		// If the term has not ended, the facts that f has recorded may still become durable, so the call's effect
		// is unknown.
		mayTakeEffect := !errors.Is(context.Cause(healthyCtx), context.Cause(l.termCtx))
		if mayTakeEffect && !admission.IsReadOnlyCall(ctx) {
			apiErr.Message += protocol.MayTakeEffect
		}
		return none, &apiErr
	case <-ctx.Done():
		return none, toClientError(context.Cause(ctx))
	}
}

// withCancelOn returns a child of ctx that is also cancelled when the context period ends. In that case, the child gets
// the cancellation cause of period.
func withCancelOn(ctx, period context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	detach := context.AfterFunc(period, func() { cancel(context.Cause(period)) })
	return ctx, func() { detach(); cancel(nil) }
}

// toClientError converts an error to an *api.Error, which can be sent to a client.
func toClientError(err error) error {
	if err == nil {
		return nil
	}
	return api.AsError(err)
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
