package coordinator

import (
	"context"
	"errors"
	"sync"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/identity"
	"github.com/millrace/millrace/internal/rpc"
)

// routing says where calls go.
type routing struct {
	leader   *leader       // nil unless this coordinator leads
	reject   error         // returned to calls if leader is nil; nil while the leader is unknown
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
			caller, _ := identity.PeerOf(ctx) // the caller may have connected before its ban was read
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

// inboxItems is how many calls may wait for the owner goroutine. When the inbox is full, new calls are rejected
// and sessions are slowed down.
const inboxItems = 4_096

// inboxItem is a function for the owner goroutine to call.
type inboxItem struct {
	leader *leader // the item is dropped if this term has ended; nil for any term
	do     func()
	caller string // the caller charged for it in queuedCalls; may be empty
}

// post queues f for the owner, on a leader or a standby. It waits for room in the inbox.
func (c *Coordinator) post(f func()) {
	select {
	case c.inbox <- inboxItem{do: f}:
	case <-c.ended:
	}
}

// inspect calls f in the owner's goroutine, on a leader or a standby. It doesn't wait for the log.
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

// maxQueuedCalls is how many client calls may be in the inbox. Clients share this number fairly.
const maxQueuedCalls = 64

// try queues f for the owner when the caller's share allows it. It fails if the inbox is full.
func (l *leader) try(ctx context.Context, f func()) error {
	caller := admission.Caller(ctx)
	err := l.c.queuedCalls.Take(ctx, caller, 1)
	if err != nil {
		return err
	}
	select {
	case l.c.inbox <- inboxItem{l, f, caller}:
		return nil
	case <-l.ctx.Done():
		err = context.Cause(l.ctx)
	default:
		err = rpc.Errorf(api.Full, "%d calls wait for the coordinator already; try again in a moment", inboxItems)
	}
	l.c.queuedCalls.Give(caller, 1)
	return err
}

// post queues f for the owner in this term. It waits for room in the inbox.
func (l *leader) post(ctx context.Context, f func()) error {
	select {
	case l.c.inbox <- inboxItem{leader: l, do: f}:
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
	_ = l.post(context.Background(), f) // it fails only when the term is over
}

// ask calls f in the owner's goroutine. It returns f's result when all facts so far are durable, or
// an error when the store fails. See allowingStale for the exception.
func ask[T any](ctx context.Context, l *leader, f func() (T, error)) (T, error) {
	return answered(ctx, l, l.try, f)
}

type staleKey struct{}

// allowingStale returns the context for a call that changes nothing. If its caller allows stale
// answers, the call writes no log entry, and waits for none.
func allowingStale(ctx context.Context, allowed bool) context.Context {
	return context.WithValue(ctx, staleKey{}, allowed)
}

func allowsStale(ctx context.Context) bool {
	allowed, _ := ctx.Value(staleKey{}).(bool)
	return allowed
}

// askAgain is like ask, but waits instead of failing if the inbox is full. It is for streams that are already
// admitted.
func askAgain[T any](ctx context.Context, l *leader, f func() (T, error)) (T, error) {
	return answered(ctx, l, l.post, f)
}

// askLeader finds the leader and calls ask. It is for calls that name no job.
func askLeader[T any](ctx context.Context, c *Coordinator, f func(*leader) (T, error)) (none T, err error) {
	l, err := c.leading(ctx)
	if err != nil {
		return none, err
	}
	return ask(ctx, l, func() (T, error) { return f(l) })
}

// askJob is ask for a call about a job. It fails if the ledger doesn't know the job.
func askJob[T any](ctx context.Context, l *leader, id plan.JobID, f func(*state.Job) (T, error)) (T, error) {
	return ask(ctx, l, func() (none T, err error) {
		if sj := l.ledger.State().Job(id); sj != nil {
			return f(sj)
		}
		return none, l.unknown(id)
	})
}

// answered runs f in the owner goroutine and waits for its result, as described at ask. It uses send to queue f.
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
			l.dispatcher.Promise(func() { close(replied) })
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
		unsure := !errors.Is(context.Cause(up), context.Cause(l.ctx)) // the term goes on, and f's facts may still become durable
		if unsure && !admission.ReadOnly(ctx) {
			why.Message += "; the request may still take effect, so check before you repeat it"
		}
		return none, &why
	case <-ctx.Done():
		return none, clientError(context.Cause(ctx))
	}
}

// during returns a child of ctx that is also cancelled when period ends, with period's cause.
func during(ctx, period context.Context) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	detach := context.AfterFunc(period, func() { cancel(context.Cause(period)) })
	return ctx, func() { detach(); cancel(nil) }
}

// clientError converts an error into the type that crosses processes.
func clientError(err error) error {
	if err == nil {
		return nil
	}
	return api.AsError(err)
}

// gate tracks the goroutines of calls, so that Run can wait for them.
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

// serveCall runs each part of a stream's handler in its own goroutine. It returns as soon as any part returns, the
// stream ends or the period ends. The handler must then return too, because nothing else unblocks a part that
// waits in Send or Recv. For a worker's stream, period is the leader's term. For a client's stream, it is the
// current healthyPeriod.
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
