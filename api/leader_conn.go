package api

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/http/httpproxy"
	"google.golang.org/grpc"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
)

// leaderConn is a gRPC connection that follows the leader. It sends calls to one coordinator until that
// coordinator turns out to be a standby or unreachable, and then switches to the first coordinator that accepts a
// connection (see connect_race.go). It prefers the leader that the error names, and then the next address in its list.
//
// Every switch uses a new connection, even to the same address, because a load balancer would keep the old
// connection on the standby. A new connection also resolves the host name again, and is free of gRPC's own
// reconnection backoff, which grows to two minutes during an outage.
type leaderConn struct {
	dialOptions           []grpc.DialOption
	addresses             []string    // as given to Dial
	hasReachedCoordinator atomic.Bool // a coordinator has answered at least once
	tlsHandshakeSeen      tlsHandshakeDetector
	outageReporter        *outageReporter
	attemptChanged        chan struct{} // wakes the race when the state of a connection changes

	mu              sync.Mutex
	addressIndex    int                        // the preferred address; advances past each address whose call fails
	attempts        map[string]*connectAttempt // by address
	failedAt        map[string]time.Time       // when a connection or a call to each given address last failed
	currentConn     *coordinatorConn           // the connection for new calls; nil after Close
	openCallsByConn map[*coordinatorConn]int   // the open connections, each with its number of unfinished calls
}

// coordinatorConn is a connection to one of several candidate addresses, which race when the first call needs it. After
// it has been replaced, it stays open until its calls finish, so that the failure of one call doesn't interrupt the
// others.
type coordinatorConn struct {
	candidates []string // in order of preference
	startRace  sync.Once
	raceEnded  chan struct{}

	// The race sets these fields, while it holds leaderConn.mu.
	*grpc.ClientConn
	address string
}

// newLeaderConn returns a leaderConn for a comma-separated list of addresses. It validates the addresses, but
// doesn't connect.
func newLeaderConn(addresses string, options []grpc.DialOption) (*leaderConn, error) {
	l := &leaderConn{
		outageReporter:  &outageReporter{},
		attemptChanged:  make(chan struct{}, 1),
		attempts:        make(map[string]*connectAttempt),
		failedAt:        make(map[string]time.Time),
		openCallsByConn: make(map[*coordinatorConn]int),
	}
	l.dialOptions = append(options, grpc.WithStatsHandler(&l.tlsHandshakeSeen))
	for address := range strings.SplitSeq(addresses, ",") {
		address = strings.TrimSpace(address)
		if err := l.checkAddress(address); err != nil {
			return nil, errorf(Invalid, "address %q: %v", address, err)
		}
		l.addresses = append(l.addresses, address)
	}

	l.switchTo("")
	return l, nil
}

// switchTo replaces the current connection with a new one, which connects at its first call. It prefers the given
// address, unless that is empty or malformed, and falls back on the addresses in the list. The caller holds l.mu.
func (l *leaderConn) switchTo(preferred string) {
	candidates := slices.Concat(l.addresses[l.addressIndex:], l.addresses[:l.addressIndex])
	if preferred != "" && l.checkAddress(preferred) == nil {
		candidates = slices.Insert(candidates, 0, preferred)
	}

	old := l.currentConn
	l.currentConn = &coordinatorConn{candidates: candidates, raceEnded: make(chan struct{})}
	l.openCallsByConn[l.currentConn] = 0
	l.closeIfUnused(old)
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

// acquireConn returns the connection for the next call, once its race has ended. The caller must release it when the
// call has finished.
func (l *leaderConn) acquireConn(ctx context.Context) (*coordinatorConn, error) {
	conn := l.reserveCurrentConn()
	if conn == nil {
		return nil, errClientClosed()
	}

	conn.startRace.Do(func() { go l.raceConnections(conn) })
	select {
	case <-conn.raceEnded:
	case <-ctx.Done():
		l.releaseConn(conn)
		return nil, status.Errorf(status.FromContextError(ctx.Err()).Code(), "%v while connecting to a coordinator at %s",
			ctx.Err(), strings.Join(l.addresses, ","))
	}
	if conn.ClientConn == nil {
		return nil, errClientClosed()
	}
	return conn, nil
}

func errClientClosed() error { return errorf(Cancelled, "the client is closed") }

// reserveCurrentConn counts a call on the current connection, and returns that connection. It returns nil after Close.
func (l *leaderConn) reserveCurrentConn() *coordinatorConn {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.currentConn == nil {
		return nil
	}

	// If the connection has broken between two calls, gRPC would redial its address alone, which may now be silent.
	if conn := l.currentConn; conn.ClientConn != nil && conn.GetState() != connectivity.Ready {
		l.switchTo(conn.address)
	}
	l.openCallsByConn[l.currentConn]++
	return l.currentConn
}

func (l *leaderConn) releaseConn(conn *coordinatorConn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.openCallsByConn[conn] > 0 {
		l.openCallsByConn[conn]--
		l.closeIfUnused(conn)
	}
}

// explainError adds what only the client knows to the error of a call on c. If a standby names a leader that has just
// lost the race, the problem is that leader's address. And if the environment selects a proxy, gRPC's own message would
// blame the coordinator for the proxy's failure.
func (c *coordinatorConn) explainError(err error) error {
	e := AsError(err)
	if e.Code == NotLeader && e.Leader == c.candidates[0] && e.Leader != c.address {
		explained := *e
		explained.Message = fmt.Sprintf("the coordinator at %s is a standby, and this client cannot reach the leader at %s; "+
			"check the network, or give the client an address that leads to the leader", c.address, e.Leader)
		return &explained
	}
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

// recordOutcome handles the outcome of a call on the connection from, and switches to another coordinator if necessary.
// It does nothing more if a concurrent call has already switched.
func (l *leaderConn) recordOutcome(from *coordinatorConn, err error) {
	e := AsError(err)
	// Even a coordinator's error shows that the cluster exists, so later failures are worth retrying.
	wasAnswered := e == nil || e.Answered
	if wasAnswered {
		l.hasReachedCoordinator.Store(true)
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if !wasAnswered && e.Code == Unavailable {
		l.recordAddressFailure(from.address)
	}
	if l.currentConn != from {
		return
	}

	if code := CodeOf(err); code == NotLeader || code == Unavailable {
		if i := slices.Index(l.addresses, from.address); i >= 0 {
			l.addressIndex = (i + 1) % len(l.addresses)
		}
		l.switchTo(e.Leader)
	} else if wasAnswered {
		l.closeAttempts(anyAttempt)
	}
}

// recordAddressFailure notes that a connection or a call to an address has just failed. The caller holds l.mu.
func (l *leaderConn) recordAddressFailure(address string) {
	if slices.Contains(l.addresses, address) {
		l.failedAt[address] = time.Now()
	}
}

// hasEveryAddressFailedSince reports whether each of the given addresses has failed at or after a time.
func (l *leaderConn) hasEveryAddressFailedSince(t time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !slices.ContainsFunc(l.addresses, func(address string) bool { return l.failedAt[address].Before(t) })
}

// Invoke makes a unary call, and retries it. Every call of the API can be repeated: a submission is deduplicated by its
// key or request ID.
func (l *leaderConn) Invoke(ctx context.Context, method string, in, out any, options ...grpc.CallOption) error {
	return retrier{l, l.outageReporter}.retryCall(ctx, method, func() (sent bool, err error) {
		conn, err := l.acquireConn(ctx)
		if err != nil {
			return false, err
		}

		var server peer.Peer
		err = conn.Invoke(ctx, method, in, out, append(slices.Clip(options), grpc.Peer(&server))...)
		l.releaseConn(conn)
		l.recordOutcome(conn, err)
		if err != nil {
			return server.Addr != nil, conn.explainError(err)
		}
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
	conn, err := l.acquireConn(ctx)
	if err != nil {
		return nil, err
	}

	// Release the connection when the stream ends, or when the caller abandons the stream by cancelling ctx.
	ctx, finish := context.WithCancel(ctx)
	context.AfterFunc(ctx, func() { l.releaseConn(conn) })
	stream, err := conn.NewStream(ctx, desc, method, options...)
	if err != nil {
		finish()
		l.recordOutcome(conn, err)
		return nil, conn.explainError(err)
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
		s.leader.recordOutcome(s.conn, nil)
	case !errors.Is(err, io.EOF):
		s.leader.recordOutcome(s.conn, err)
		return s.conn.explainError(err)
	}
	return err
}

// Close closes all connections.
func (l *leaderConn) Close() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	var errs []error
	for conn := range l.openCallsByConn {
		if conn.ClientConn != nil {
			errs = append(errs, conn.Close())
		}
	}
	l.closeAttempts(anyAttempt)
	clear(l.openCallsByConn)
	l.currentConn = nil
	return errors.Join(errs...)
}
