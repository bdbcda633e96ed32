package coordinator

import (
	"context"
	"sync"

	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/identity"
)

// leadership is what health says of the service by this name: it is served by the
// coordinator that leads, alone.
var leadership = pb.JobService_ServiceDesc.ServiceName

// routing is what calls are told of who leads.
type routing struct {
	leader   *leader       // nil where this coordinator does not lead
	reject   error         // what calls get then; nil while it is not known who leads
	replaced chan struct{} // closed when another standing takes its place
}

// stand has calls served by a leader, or refused, or, with neither, wait.
func (c *Coordinator) route(l *leader, reject error) {
	c.setHealth(l != nil)
	before := c.routing.Swap(&routing{l, reject, make(chan struct{})})
	close(before.replaced)
}

// setHealth has health say whether this coordinator leads, and can.
func (c *Coordinator) setHealth(leads bool) {
	status := healthpb.HealthCheckResponse_NOT_SERVING
	if leads {
		status = healthpb.HealthCheckResponse_SERVING
	}
	c.health.SetServingStatus(leadership, status)
}

// leading returns the leader, if this coordinator leads, or else what its caller is
// told. It waits until that is known.
func (c *Coordinator) leading(ctx context.Context) (*leader, error) {
	for {
		s := c.routing.Load()
		if s.leader != nil || s.reject != nil {
			who, _ := identity.PeerOf(ctx) // it may have connected before the log was read
			if err := c.config.Bans.Check(who); err != nil {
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

// inboxItem is something that the owner is asked to do, as long as somebody leads, or
// in any case where that is nil.
type inboxItem struct {
	leader *leader
	do     func()
	caller string // who has a share of those that wait; empty for none
}

// post has the owner call f, whoever leads, once there is room.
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

// maxQueuedCalls is how many calls of clients wait for the owner at a time. The others wait until
// those of the same client are through.
const maxQueuedCalls = 64

// try has the owner call f when it is its caller's turn, unless too much waits for it already.
func (l *leader) try(ctx context.Context, f func()) error {
	who := admission.Caller(ctx)
	err := l.c.queuedCalls.Take(ctx, who, 1)
	if err != nil {
		return err
	}
	select {
	case l.c.inbox <- inboxItem{l, f, who}:
		return nil
	case <-l.ctx.Done():
		err = context.Cause(l.ctx)
	default:
		err = api.Errorf(api.Full, "%d calls wait for the coordinator already; try again in a moment", l.c.config.Inbox)
	}
	l.c.queuedCalls.Give(who, 1)
	return err
}

// post has the owner call f, once there is room.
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

// later has the owner call f, whatever has become of the call meanwhile.
func (l *leader) later(f func()) {
	_ = l.post(context.Background(), f) // this one does not lead any more otherwise, and f is void
}

// ask has the owner call f, which may answer at once or later, once. The answer
// comes when all that the owner knew by then is durable, or the store fails.
func ask[T any](ctx context.Context, l *leader, f func(answer func(T, error))) (T, error) {
	return answered(ctx, l, func(g func()) error { return l.try(ctx, g) }, f)
}

// askAgain is ask for a stream that was let in already.
func askAgain[T any](ctx context.Context, l *leader, f func(answer func(T, error))) (T, error) {
	return answered(ctx, l, func(g func()) error { return l.post(ctx, g) }, f)
}

func answered[T any](ctx context.Context, l *leader, send func(func()) error, f func(answer func(T, error))) (T, error) {
	type result struct {
		value T
		err   error
	}
	var none T
	done := make(chan result, 1)
	err := send(func() {
		if l.stalled != nil {
			done <- result{none, l.stalled}
			return
		}
		fail := func(why error) { done <- result{none, why} }
		l.calls[&fail] = true
		f(func(value T, err error) {
			l.dispatcher.Promise(func() {
				if l.calls[&fail] {
					delete(l.calls, &fail)
					done <- result{value, err}
				}
			})
		})
	})
	if err != nil {
		return none, clientError(err)
	}
	select {
	case r := <-done:
		return r.value, r.err
	case <-l.ctx.Done():
		return none, clientError(context.Cause(l.ctx))
	case <-ctx.Done():
		return none, clientError(context.Cause(ctx))
	}
}

// clientError is an error as it may leave the process.
func clientError(err error) error {
	if err == nil {
		return nil
	}
	return api.AsError(err)
}

// gate counts what runs on behalf of calls, so that Run can wait for it, and
// lets nothing more in once it is closed.
type gate struct {
	mu     sync.Mutex
	closed bool
	inside sync.WaitGroup
}

// run has f run in a goroutine of its own, and says whether it may.
func (g *gate) run(f func()) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if !g.closed {
		g.inside.Go(f)
	}
	return !g.closed
}

// close lets nobody in any more, and waits until nobody is inside.
func (g *gate) close() {
	g.mu.Lock()
	g.closed = true
	g.mu.Unlock()
	g.inside.Wait()
}

// host runs the parts of a stream's handler, each in a goroutine of its own,
// until the first of them returns, the stream ends, or this one leads no more. The
// handler must return then: with it ends whatever the parts still wait for.
func (l *leader) host(stream context.Context, parts ...func(ctx context.Context) error) error {
	ctx, cancel := context.WithCancelCause(stream)
	defer cancel(nil)
	defer context.AfterFunc(l.ctx, func() { cancel(context.Cause(l.ctx)) })()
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
