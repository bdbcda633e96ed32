package api

import (
	"context"
	"errors"
	"io"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"golang.org/x/net/http/httpproxy"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
)

// leaderConn is a gRPC connection that follows the leader. It sends calls to one coordinator until that
// coordinator turns out to be a standby or unreachable. If the error names the leader, leaderConn then switches to
// the leader. Otherwise it switches to the next address in its list.
//
// Every switch dials a new connection, even to the same address, because a load balancer would keep the old
// connection on the standby. A new connection also resolves the host name again, and is free of gRPC's own
// reconnection backoff, which grows to two minutes during an outage.
type leaderConn struct {
	dialOptions           []grpc.DialOption
	hasReachedCoordinator atomic.Bool // a coordinator has answered at least once
	tlsHandshakeSeen      tlsHandshakeDetector
	outageReporter        *outageReporter

	mu              sync.Mutex
	addresses       []string                 // as given to Dial
	addressIndex    int                      // advances round-robin whenever an error names no leader
	currentConn     *coordinatorConn         // the connection for new calls; nil after Close
	openCallsByConn map[*coordinatorConn]int // the open connections, each with its number of unfinished calls
}

// coordinatorConn is a connection to one address. After it has been replaced, it stays open until its calls finish, so
// that the failure of one call doesn't interrupt the others.
type coordinatorConn struct {
	*grpc.ClientConn
	address string
}

// newLeaderConn returns a leaderConn for a comma-separated list of addresses. It validates the addresses, but
// doesn't connect.
func newLeaderConn(addresses string, options []grpc.DialOption) (*leaderConn, error) {
	l := &leaderConn{openCallsByConn: make(map[*coordinatorConn]int), outageReporter: &outageReporter{}}
	l.dialOptions = append(options, grpc.WithStatsHandler(&l.tlsHandshakeSeen))
	for address := range strings.SplitSeq(addresses, ",") {
		l.addresses = append(l.addresses, strings.TrimSpace(address))
	}

	// Switching to an address validates it. Going backward leaves the first address as the current one.
	for _, address := range slices.Backward(l.addresses) {
		if err := l.switchTo(address); err != nil {
			return nil, errors.Join(errorf(Invalid, "address %q: %v", address, err), l.Close())
		}
	}
	return l, nil
}

// switchTo replaces the current connection with a new one, which connects at its first call. The caller holds l.mu.
func (l *leaderConn) switchTo(address string) error {
	conn, err := grpc.NewClient(address, l.dialOptions...)
	if err != nil {
		return err
	}

	old := l.currentConn
	l.currentConn = &coordinatorConn{ClientConn: conn, address: address}
	l.openCallsByConn[l.currentConn] = 0
	l.closeIfUnused(old)
	return nil
}

// closeIfUnused closes a connection that has been replaced and has no calls. The caller holds l.mu.
func (l *leaderConn) closeIfUnused(conn *coordinatorConn) {
	calls, isOpen := l.openCallsByConn[conn]
	isIdle := isOpen && calls == 0
	if isIdle && conn != l.currentConn {
		delete(l.openCallsByConn, conn)
		conn.Close()
	}
}

// acquireConn returns the connection for the next call. The caller must release it when the call has finished.
func (l *leaderConn) acquireConn() (*coordinatorConn, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.currentConn == nil {
		return nil, errorf(Cancelled, "the client is closed")
	}
	l.openCallsByConn[l.currentConn]++
	return l.currentConn, nil
}

func (l *leaderConn) releaseConn(conn *coordinatorConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.openCallsByConn[conn] > 0 {
		l.openCallsByConn[conn]--
		l.closeIfUnused(conn)
	}
}

// addProxyHint adds the proxy to a connection error, if the environment selects one for c's address. gRPC's
// own message would blame the coordinator for the proxy's failure.
func (c *coordinatorConn) addProxyHint(err error) error {
	e := AsError(err)
	if e.Code != Unavailable || e.Answered {
		return err
	}

	host := c.address[strings.LastIndex(c.address, "/")+1:] // without a scheme such as dns:///
	proxy, _ := httpproxy.FromEnvironment().ProxyFunc()(&url.URL{Scheme: "https", Host: host})
	if proxy == nil {
		return err
	}
	// Print only the proxy's host, because its URL may contain a password.
	return errorf(Unavailable, "%s (https_proxy selects the proxy %s; to connect directly, add %s to no_proxy)",
		e.Message, proxy.Host, host)
}

// failOver handles the error of a call on the connection from, and switches to another coordinator if necessary.
// It does nothing if a concurrent call has already switched.
func (l *leaderConn) failOver(from *coordinatorConn, err error) {
	e := AsError(err)
	if e.Code != NotLeader && e.Code != Unavailable {
		return
	}

	// A coordinator's own error shows that the cluster exists, so later failures are worth retrying.
	if e.Answered {
		l.hasReachedCoordinator.Store(true)
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.currentConn != from {
		return
	}

	next := e.Leader
	if next == "" {
		l.addressIndex = (l.addressIndex + 1) % len(l.addresses)
		if l.addresses[l.addressIndex] == from.address { // a redirect led to this address, and it has just failed
			l.addressIndex = (l.addressIndex + 1) % len(l.addresses)
		}
		next = l.addresses[l.addressIndex]
	}
	_ = l.switchTo(next) // if the leader's address is malformed, the next call asks the same coordinator again
}

// Invoke makes a unary call, and retries it. Every call of the API can be repeated: a submission is deduplicated by its
// key or request ID.
func (l *leaderConn) Invoke(ctx context.Context, method string, in, out any, options ...grpc.CallOption) error {
	return l.retryCall(ctx, method, func() (sent bool, err error) {
		conn, err := l.acquireConn()
		if err != nil {
			return false, err
		}

		var server peer.Peer
		err = conn.Invoke(ctx, method, in, out, append(slices.Clip(options), grpc.Peer(&server))...)
		l.releaseConn(conn)
		if err != nil {
			l.failOver(conn, err)
			return server.Addr != nil, conn.addProxyHint(err)
		}
		l.hasReachedCoordinator.Store(true)
		return true, nil
	})
}

// tlsHandshakeDetector is a gRPC stats handler that records whether any TLS handshake has succeeded.
type tlsHandshakeDetector struct{ atomic.Bool }

func (h *tlsHandshakeDetector) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	if p, ok := peer.FromContext(ctx); ok {
		if _, secured := p.AuthInfo.(credentials.TLSInfo); secured {
			h.Store(true)
		}
	}
	return ctx
}

func (*tlsHandshakeDetector) HandleConn(context.Context, stats.ConnStats) {}

func (*tlsHandshakeDetector) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return ctx
}

func (*tlsHandshakeDetector) HandleRPC(context.Context, stats.RPCStats) {}

// NewStream opens a stream to the current coordinator. If the stream fails, the next stream may go to another
// coordinator.
func (l *leaderConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	conn, err := l.acquireConn()
	if err != nil {
		return nil, err
	}

	// Release the connection when the stream ends, or when the caller abandons the stream by cancelling ctx.
	ctx, finish := context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { l.releaseConn(conn) })
	stream, err := conn.NewStream(ctx, desc, method, options...)
	if err != nil {
		finish()
		l.failOver(conn, err)
		return nil, conn.addProxyHint(err)
	}
	return &failoverStream{ClientStream: stream, leader: l, conn: conn, desc: desc, releaseConn: finish}, nil
}

// failoverStream is a stream whose errors make its leaderConn switch coordinators. It doesn't reopen itself.
type failoverStream struct {
	grpc.ClientStream
	leader      *leaderConn
	conn        *coordinatorConn
	desc        *grpc.StreamDesc
	releaseConn func() // may be called repeatedly
}

// RecvMsg receives a message, and fails over after an error.
func (s *failoverStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if err != nil || !s.desc.ServerStreams {
		s.releaseConn()
	}

	switch {
	case err == nil:
		s.leader.hasReachedCoordinator.Store(true)
	case !errors.Is(err, io.EOF):
		s.leader.failOver(s.conn, err)
		return s.conn.addProxyHint(err)
	}
	return err
}

// Close closes all connections.
func (l *leaderConn) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	var errs []error
	for conn := range l.openCallsByConn {
		errs = append(errs, conn.Close())
	}
	clear(l.openCallsByConn)
	l.currentConn = nil
	return errors.Join(errs...)
}
