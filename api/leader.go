package api

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
)

// leaderConn is a gRPC connection that follows the leader. It sends calls to one coordinator until that
// coordinator turns out to be a standby or unreachable. If the error names the leader, leaderConn then switches to
// the leader. Otherwise it switches to the next address in its list.
type leaderConn struct {
	options  []grpc.DialOption
	answered atomic.Bool // a coordinator has answered at least once
	secured  handshakes

	mu        sync.Mutex
	addresses []string // as given to Dial
	target    string   // the address that calls go to
	conns     map[string]*grpc.ClientConn
}

// newLeaderConn returns a leaderConn for a comma-separated list of addresses. It validates the addresses, but
// doesn't connect.
func newLeaderConn(addresses string, options []grpc.DialOption) (*leaderConn, error) {
	l := &leaderConn{conns: make(map[string]*grpc.ClientConn)}
	l.options = append(options, grpc.WithStatsHandler(&l.secured))
	for address := range strings.SplitSeq(addresses, ",") {
		address = strings.TrimSpace(address)
		if _, err := l.conn(address); err != nil {
			return nil, errors.Join(errorf(Invalid, "address %q: %v", address, err), l.Close())
		}
		l.addresses = append(l.addresses, address)
	}
	l.target = l.addresses[0]
	return l, nil
}

// conn returns the connection to an address, and creates it if necessary.
func (l *leaderConn) conn(address string) (*grpc.ClientConn, error) {
	if conn := l.conns[address]; conn != nil {
		return conn, nil
	}
	conn, err := grpc.NewClient(address, l.options...)
	if err == nil {
		l.conns[address] = conn
	}
	return conn, err
}

// current returns the connection for the next call, and its address.
func (l *leaderConn) current() (*grpc.ClientConn, string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.conns[l.target], l.target
}

// failOver handles an error from the coordinator at address, and switches to another coordinator if the error
// requires it. It does nothing if a concurrent call has already switched.
func (l *leaderConn) failOver(address string, err error) {
	e := AsError(err)
	if e.Code != NotLeader && e.Code != Unavailable {
		return
	}
	// A standby's error counts as an answer. It shows that the cluster exists, so later failures are worth
	// retrying.
	if e.Code == NotLeader || e.Leader != "" {
		l.answered.Store(true)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.target != address {
		return
	}
	next := e.Leader
	if next == "" {
		next = l.addresses[(slices.Index(l.addresses, address)+1)%len(l.addresses)]
	}
	if _, err := l.conn(next); err == nil {
		l.target = next
	}
}

// Invoke makes a unary call, and retries it for up to callRetryTimeout. Every call of the API
// can be repeated: a submission is deduplicated by its key.
func (l *leaderConn) Invoke(ctx context.Context, method string, in, out any, options ...grpc.CallOption) error {
	var r backoff
	for until := time.Now().Add(callRetryTimeout); ; {
		conn, address := l.current()
		err := conn.Invoke(ctx, method, in, out, options...)
		if err == nil {
			l.answered.Store(true)
			return nil
		}
		l.failOver(address, err)
		if time.Now().After(until) || !l.retryable(err, &r) || !r.wait(ctx) {
			return err
		}
	}
}

// retryable reports whether a retry could succeed. Once a coordinator has answered, an outage is assumed to be a
// restart or a failover. Until then, each address gets one try.
//
// A call is also retried if its connection broke after the TLS handshake. When a client is banned, the server
// closes its connections without giving a reason, and only the next handshake reports the ban.
func (l *leaderConn) retryable(err error, r *backoff) bool {
	switch e := AsError(err); e.Code {
	case NotLeader:
		return true
	case Unavailable:
		return l.answered.Load() || l.secured.Load() && !e.Answered || r.tries+1 < len(l.addresses)
	}
	return false
}

// handshakes is a gRPC stats handler that records whether any TLS handshake has succeeded.
type handshakes struct{ atomic.Bool }

func (h *handshakes) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	if p, ok := peer.FromContext(ctx); ok {
		if _, secured := p.AuthInfo.(credentials.TLSInfo); secured {
			h.Store(true)
		}
	}
	return ctx
}

func (*handshakes) HandleConn(context.Context, stats.ConnStats) {}

func (*handshakes) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }

func (*handshakes) HandleRPC(context.Context, stats.RPCStats) {}

// NewStream opens a stream to the current coordinator. If the stream fails, the next stream may go to another
// coordinator.
func (l *leaderConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	conn, address := l.current()
	stream, err := conn.NewStream(ctx, desc, method, options...)
	if err != nil {
		l.failOver(address, err)
		return nil, err
	}
	return &failoverStream{stream, l, address}, nil
}

type failoverStream struct {
	grpc.ClientStream
	leader  *leaderConn
	address string
}

// RecvMsg receives a message, and fails over after an error.
func (s *failoverStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	switch {
	case err == nil:
		s.leader.answered.Store(true)
	case !errors.Is(err, io.EOF):
		s.leader.failOver(s.address, err)
	}
	return err
}

// Close closes all connections.
func (l *leaderConn) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	var errs []error
	for _, conn := range l.conns {
		errs = append(errs, conn.Close())
	}
	return errors.Join(errs...)
}

// callRetryTimeout limits the retries of a unary call. Streams retry until their context ends.
const callRetryTimeout = 30 * time.Second

// minPause and maxPause are the shortest and the longest pause between retries.
const minPause, maxPause = 50 * time.Millisecond, time.Second

// backoff counts failed attempts and waits between them.
type backoff struct {
	tries int
	pause time.Duration
}

// wait sleeps before the next attempt. It returns false if ctx ends first.
func (r *backoff) wait(ctx context.Context) bool {
	r.tries++
	r.pause = min(max(2*r.pause, minPause), maxPause)
	timer := time.NewTimer(r.pause)
	defer timer.Stop()
	select {
	case <-ctx.Done():
		return false
	case <-timer.C:
		return true
	}
}

// shouldReconnect reports whether a stream should be reopened after an error. If so, it waits for the backoff
// before it returns. The argument connected says whether this stream or an earlier attempt has delivered data.
func (c *Client) shouldReconnect(ctx context.Context, err error, connected bool, r *backoff) bool {
	retryable := connected && CodeOf(err) == Unavailable || c.leader != nil && c.leader.retryable(err, r)
	return retryable && r.wait(ctx)
}
