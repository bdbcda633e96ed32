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

// routing says whether this coordinator currently serves calls, rejects them, or makes them wait.
type routing struct {
	leader *leader // nil unless this coordinator leads
	// reject is the error that calls get if this coordinator doesn't lead. It is nil until the coordinator knows
	// who leads.
	reject   error
	replaced chan struct{} // closed when a newer routing is set
}

// route sends future calls to l, or rejects them with the given error. If both are nil, calls wait.
func (c *Coordinator) route(l *leader, reject error) {
	c.setHealth(leadership, l != nil)
	before := c.routing.Swap(&routing{l, reject, make(chan struct{})})
	close(before.replaced)
}

// leading returns the leader, or the error for calls if this coordinator doesn't lead. It waits
// until the leader is known.
func (c *Coordinator) leading(ctx context.Context) (*leader, error) {
	for {
		s := c.routing.Load()
		if s.leader != nil || s.reject != nil {
			// Check the bans on every call: the caller may have connected before this coordinator learned of its
			// ban.
			caller, _ := identity.PeerOf(ctx)
			if err := c.config.Bans.Check(caller); err != nil {
				return nil, err
			}
			return s.leader, s.reject
		}
		select {
		case <-s.replaced:
		case <-ctx.Done():
			return nil, clientError(context.Cause(ctx))
		}
	}
}

// inboxItems is how many calls may wait for the owner goroutine. When the inbox is full, clients and workers wait
// for room, and are admitted in the order in which they arrived.
const inboxItems = 4_096

// inboxItem is a function for the owner goroutine to call.
type inboxItem struct {
	// leader is the term in which the item was queued. The item is dropped if that term has ended. If leader is
	// nil, the item runs in any term.
	leader *leader
	do     func()
	// caller is the caller whose share of queuedCalls this item uses. It may be empty.
	caller string
}

// post queues f to run in the owner goroutine, whether or not this coordinator leads. It blocks while the inbox is
// full.
func (c *Coordinator) post(f func()) {
	select {
	case c.inbox <- inboxItem{do: f}:
	case <-c.ended:
	}
}

// inspect runs f in the owner goroutine and returns its result, whether or not this coordinator leads. It doesn't
// wait for facts to become durable.
func inspect[T any](ctx context.Context, c *Coordinator, f func(*owner) T) (none T, err error) {
	result := make(chan T, 1)
	for inbox := c.inbox; ; inbox = nil {
		select {
		case inbox <- inboxItem{do: func() { result <- f(c.owner) }}:
		case value := <-result:
			return value, nil
		case <-c.ended:
			return none, errStopped
		case <-ctx.Done():
			return none, context.Cause(ctx)
		}
	}
}

// maxQueuedCalls is how many client calls may be in the inbox or in line for it. Clients share these places fairly, and
// the messages of workers' sessions take none of them.
const maxQueuedCalls = 64

// postForClient is like post, but first takes one of the clients' places.
func (l *leader) postForClient(ctx context.Context, f func()) error {
	caller := admission.CallerName(ctx)
	if err := l.c.queuedCalls.Acquire(ctx, caller, 1); err != nil {
		return err
	}
	err := l.enqueue(ctx, inboxItem{l, f, caller})
	if err != nil {
		l.c.queuedCalls.Release(caller, 1)
	}
	return err
}

// post queues f to run in the owner goroutine during this term. It blocks while the inbox is full.
func (l *leader) post(ctx context.Context, f func()) error {
	return l.enqueue(ctx, inboxItem{leader: l, do: f})
}

func (l *leader) enqueue(ctx context.Context, item inboxItem) error {
	select {
	case l.c.inbox <- item:
		return nil
	case <-l.ctx.Done():
		return context.Cause(l.ctx)
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// later is like post, but ignores cancellation. It is for cleanup that must run even after the gRPC call has
// ended.
func (l *leader) later(f func()) {
	// Ignore the error: post fails only when the term is over.
	_ = l.post(context.Background(), f)
}

// ask calls f in the owner goroutine, and returns f's result once all facts so far are durable. It returns an
// error if the store fails. If ctx allows stale answers (see allowingStale), ask doesn't wait for the facts.
func ask[T any](ctx context.Context, l *leader, f func() (T, error)) (T, error) {
	return answered(ctx, l, l.postForClient, f)
}

type staleKey struct{}

// allowingStale returns the context for a read-only call. If the argument allowed is true, the call may get a
// stale answer: it neither writes a log entry nor waits for one.
func allowingStale(ctx context.Context, allowed bool) context.Context {
	return context.WithValue(ctx, staleKey{}, allowed)
}

func allowsStale(ctx context.Context) bool {
	allowed, _ := ctx.Value(staleKey{}).(bool)
	return allowed
}

// askAgain is like ask, but takes none of the clients' places. Streams use it after they have been admitted.
func askAgain[T any](ctx context.Context, l *leader, f func() (T, error)) (T, error) {
	return answered(ctx, l, l.post, f)
}

// askLeader is like ask, but first checks that this coordinator leads. It is for calls that are not about a
// particular job.
func askLeader[T any](ctx context.Context, c *Coordinator, f func(*leader) (T, error)) (none T, err error) {
	l, err := c.leading(ctx)
	if err != nil {
		return none, err
	}
	return ask(ctx, l, func() (T, error) { return f(l) })
}

// askJob is like ask, but passes a job's state to f. It fails if the ledger doesn't know the job.
func askJob[T any](ctx context.Context, l *leader, id model.JobID, f func(*state.Job) (T, error)) (T, error) {
	return ask(ctx, l, func() (none T, err error) {
		if sj := l.ledger.State().Job(id); sj != nil {
			return f(sj)
		}
		return none, l.unknown(id)
	})
}

// answered implements ask and askAgain. It queues f for the owner goroutine by calling send, and waits for f's
// result.
func answered[T any](ctx context.Context, l *leader, send func(context.Context, func()) error, f func() (T, error)) (T, error) {
	var none, value T
	var refusal error
	up := l.healthy.Load().ctx
	if up.Err() != nil {
		return none, clientError(context.Cause(up))
	}
	replied := make(chan struct{})
	queueing, stop := during(ctx, up)
	defer stop()
	err := send(queueing, func() {
		if up.Err() != nil {
			return
		}
		value, refusal = f()
		if allowsStale(ctx) {
			close(replied)
		} else {
			l.dispatcher.WhenDurable(func() { close(replied) })
		}
	})
	if err != nil {
		return none, clientError(err)
	}
	select {
	case <-replied:
		return value, refusal
	case <-up.Done():
		why := *api.AsError(context.Cause(up))
		// If the term has not ended, the facts that f has recorded may still become durable, so the call's effect
		// is unknown.
		unsure := !errors.Is(context.Cause(up), context.Cause(l.ctx))
		if unsure && !admission.IsReadOnlyCall(ctx) {
			why.Message += protocol.MayTakeEffect
		}
		return none, &why
	case <-ctx.Done():
		return none, clientError(context.Cause(ctx))
	}
}

// during returns a child of ctx that is also cancelled when the context period ends. In that case, the child gets
// the cancellation cause of period.
func during(ctx, period context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	detach := context.AfterFunc(period, func() { cancel(context.Cause(period)) })
	return ctx, func() { detach(); cancel(nil) }
}

// clientError converts an error to an *api.Error, which can be sent to a client.
func clientError(err error) error {
	if err == nil {
		return nil
	}
	return api.AsError(err)
}

// gate tracks the goroutines that serve calls, so that Run can wait for them.
type gate struct {
	mu     sync.Mutex
	closed bool
	inside sync.WaitGroup
}

// run starts f in a goroutine. It returns false if the gate is closed.
func (g *gate) run(f func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.inside.Go(f)
	}
	return !g.closed
}

// close rejects new goroutines and waits for the running ones.
func (g *gate) close() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.inside.Wait()
}

// serveCall runs the parts of a stream's handler, each in its own goroutine. It returns as soon as a part returns,
// or either of the contexts stream and period ends. The handler must then return too, because nothing else
// unblocks a part that waits in Send or Recv. For a worker's stream, the context period lasts for the leader's
// term. For a client's stream, it lasts for the current healthyPeriod.
func (l *leader) serveCall(stream, period context.Context, parts ...func(ctx context.Context) error) error {
	if period.Err() != nil {
		return clientError(context.Cause(period))
	}
	ctx, stop := during(stream, period)
	defer stop()
	ended := make(chan error, len(parts))
	for _, part := range parts {
		if !l.c.work.run(func() { ended <- part(ctx) }) {
			return errStopped
		}
	}
	select {
	case err := <-ended:
		return clientError(err)
	case <-ctx.Done():
		return clientError(context.Cause(ctx))
	}
}
