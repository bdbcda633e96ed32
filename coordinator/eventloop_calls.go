package coordinator

import (
	"context"
	"errors"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// A gRPC handler runs in its own goroutine, and may not use the ledger directly. It calls runOnEventLoop instead, which
// works in three steps:
//
//  1. It queues a function in the event loop's inbox.
//  2. The event loop runs the function, which may read the ledger and apply events to it.
//  3. It returns the result once all facts recorded so far are durable.
//
// The wait in step 3 ensures that a client never sees a state that a crash could undo. The first time that a call waits,
// it also writes a log entry even if there are no new facts, because only a write proves that this coordinator still
// leads. One proof for each call is enough: a deposed leader can't answer a new call, and all that it can show to a
// call that was already open is a durable state, which was the current one at some time during that call. Reads that
// accept stale data (see withStaleReadsAllowed) skip step 3.

// runOnEventLoop runs f in the event loop, as described above. It returns an error if the store fails.
func runOnEventLoop[T any](ctx context.Context, l *leader, f func() (T, error)) (T, error) {
	return enqueueAndAwait(ctx, l, l.enqueueForClient, nil, f)
}

// runOnEventLoopUnlessAnsweredLater is like runOnEventLoop, but skips step 3 if isAnsweredLater is true for f's result.
// The caller must then wait for the log by other means before it shows anything to its client.
func runOnEventLoopUnlessAnsweredLater[T any](
	ctx context.Context, l *leader, isAnsweredLater func(T) bool, f func() (T, error),
) (T, error) {
	return enqueueAndAwait(ctx, l, l.enqueueForClient, isAnsweredLater, f)
}

// runOnEventLoopAsLeader is like runOnEventLoop, but first checks that this coordinator leads. It is for calls that are
// not about a particular job.
func runOnEventLoopAsLeader[T any](ctx context.Context, c *Coordinator, f func(*leader) (T, error)) (none T, err error) {
	l, err := c.requireLeader(ctx)
	if err != nil {
		return none, err
	}
	return runOnEventLoop(ctx, l, func() (T, error) { return f(l) })
}

// runOnEventLoopWithJob is like runOnEventLoop, but passes a job's state to f. It fails if the ledger doesn't know the
// job.
func runOnEventLoopWithJob[T any](ctx context.Context, l *leader, id model.JobID, f func(*state.Job) (T, error)) (T, error) {
	return runOnEventLoop(ctx, l, func() (none T, err error) {
		job := l.ledger.State().Job(id)
		if job == nil {
			return none, l.jobNotFoundError(id)
		}
		return f(job)
	})
}

// runOnEventLoopUnthrottled is like runOnEventLoop, but doesn't count toward maxQueuedCalls. Streams use it after they
// have been admitted.
func runOnEventLoopUnthrottled[T any](ctx context.Context, l *leader, f func() (T, error)) (T, error) {
	return enqueueAndAwait(ctx, l, l.enqueue, nil, f)
}

// enqueueAndAwait queues f by calling enqueue, and waits for f's result. It fails as soon as the leader's current
// healthy period ends, so that the client can try another coordinator.
func enqueueAndAwait[T any](
	ctx context.Context, l *leader, enqueue func(context.Context, func()) error, isAnsweredLater func(T) bool, f func() (T, error),
) (T, error) {
	var none, value T
	var callErr error
	healthyCtx := l.healthyPeriod.Load().ctx
	if healthyCtx.Err() != nil {
		return none, toClientError(context.Cause(healthyCtx))
	}

	term := uint64(l.leaderTermFence.Term)
	provenTerm := admission.ProvenTerm(ctx)
	replied := make(chan struct{})
	queueCtx, stop := withCancelWhenDone(ctx, healthyCtx)
	defer stop()
	err := enqueue(queueCtx, func() {
		if healthyCtx.Err() != nil { // the call has already failed, so it must have no effect
			return
		}
		value, callErr = f()
		switch {
		case allowsStaleReads(ctx), isAnsweredLater != nil && isAnsweredLater(value):
			close(replied)
		case provenTerm.Load() == term || ctx.Value(skipsProofKey{}) != nil:
			l.dispatcher.WhenFactsDurable(func() { close(replied) })
		default:
			l.dispatcher.WhenDurable(func() {
				provenTerm.Store(term)
				close(replied)
			})
		}
	})
	if err != nil {
		return none, toClientError(err)
	}

	if _, err := awaitReply(ctx, healthyCtx, l, replied); err != nil {
		return none, err
	}
	return value, callErr
}

// awaitReply waits for the event loop's reply to a call. It fails if the call or the given healthy period ends first.
func awaitReply[T any](ctx, healthyCtx context.Context, l *leader, replied <-chan T) (none T, err error) {
	select {
	case reply := <-replied:
		return reply, nil
	case <-healthyCtx.Done():
		apiErr := *api.AsError(context.Cause(healthyCtx))
		// If the term has not ended, the facts that the call has recorded may still become durable, so the call's effect
		// is unknown.
		mayTakeEffect := !errors.Is(context.Cause(healthyCtx), context.Cause(l.leaderTermCtx))
		if mayTakeEffect && !admission.IsReadOnlyCall(ctx) {
			apiErr.Message += protocol.UnknownOutcomeSuffix
		}
		return none, &apiErr
	case <-ctx.Done():
		return none, toClientError(context.Cause(ctx))
	}
}

// runOnEventLoopInAnyRole runs f in the event loop and returns its result, whether or not this coordinator leads. It
// doesn't wait for facts to become durable.
func runOnEventLoopInAnyRole[T any](ctx context.Context, c *Coordinator, f func(*eventLoop) T) (none T, err error) {
	result := make(chan T, 1)
	inbox := c.inbox
	for {
		select {
		case inbox <- inboxItem{run: func() { result <- f(c.loop) }}:
			inbox = nil // disables this case, so that f is queued only once
		case value := <-result:
			return value, nil
		case <-c.loopStopped:
			return none, errStopped
		case <-ctx.Done():
			return none, context.Cause(ctx)
		}
	}
}

type skipsProofKey struct{}

// withoutLeadershipProof returns a context whose reads see only durable facts, even in a call that allows stale reads,
// but don't prove that this coordinator leads.
func withoutLeadershipProof(ctx context.Context) context.Context {
	return context.WithValue(withStaleReadsAllowed(ctx, false), skipsProofKey{}, true)
}

// proveLeadershipOnlyOnError runs f without a proof of leadership. It is for the steps of an upload, whose success has
// no effect until StartJob has written to the log. An error may be due to the outdated state of a deposed leader, so it
// is returned only after a proof.
func (l *leader) proveLeadershipOnlyOnError(ctx context.Context, f func(context.Context) error) error {
	err := f(withoutLeadershipProof(ctx))
	if err == nil {
		return nil
	}
	_, provenErr := runOnEventLoop(ctx, l, func() (any, error) { return nil, err })
	return provenErr
}

type allowStaleReadKey struct{}

// withStaleReadsAllowed returns the context for a read-only call. If allowed is true, the call may return stale data:
// it neither writes a log entry nor waits for one.
func withStaleReadsAllowed(ctx context.Context, allowed bool) context.Context {
	return context.WithValue(ctx, allowStaleReadKey{}, allowed)
}

func allowsStaleReads(ctx context.Context) bool {
	allowed, _ := ctx.Value(allowStaleReadKey{}).(bool)
	return allowed
}

// toClientError converts an error to an *api.Error, which can be sent to a client.
func toClientError(err error) error {
	if err == nil {
		return nil
	}
	return api.AsError(err)
}
