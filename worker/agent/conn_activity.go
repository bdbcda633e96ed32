package agent

import (
	"cmp"
	"context"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/worker/session"
)

// ConnActivityTracker makes a worker's connections to its coordinators, and records when bytes arrive on them. These
// bytes show that the coordinator is alive. Waiting for whole messages isn't enough: on a saturated network, one
// message may take longer than the worker's timeout. The zero value is ready to use.
type ConnActivityTracker struct{ anyConnLastByteAt atomicTime }

// atomicTime holds the time at which data last arrived or was acknowledged. It is nil until that first happens.
type atomicTime = atomic.Pointer[time.Time]

// NewClient is like grpc.NewClient, but records the activity on the connection. Use it in Config.Dial.
func (t *ConnActivityTracker) NewClient(target string, creds credentials.TransportCredentials, options ...grpc.DialOption) (Conn, error) {
	client := &activityTrackingClient{anyConnLastByteAt: &t.anyConnLastByteAt}
	tracking := grpc.WithTransportCredentials(activityTrackingCreds{TransportCredentials: creds, clientToMarkActive: client})
	conn, err := grpc.NewClient(target, append([]grpc.DialOption{tracking}, options...)...)
	client.ClientConn = conn
	return client, err
}

// activityTrackingClient is the Conn that ConnActivityTracker.NewClient returns.
type activityTrackingClient struct {
	*grpc.ClientConn
	lastByteAt        atomicTime  // on this connection
	anyConnLastByteAt *atomicTime // shared by all of the tracker's connections
	// handshakeDeadline is the deadline of the first handshake. It is nil until an address accepts a TCP connection.
	handshakeDeadline atomic.Pointer[time.Time]
}

// hasHandshakeTimedOut reports whether a connection that has failed to open was accepted, but not answered in time.
// gRPC's error can't tell, because it describes only one of the addresses, and only as text. A host that is down or cut
// off doesn't count, because dialing it adds no load to a coordinator.
func (c *activityTrackingClient) hasHandshakeTimedOut() bool {
	deadline := c.handshakeDeadline.Load()
	return deadline != nil && !time.Now().Before(*deadline)
}

// activityTrackingCreds are transport credentials that observe a connection's raw bytes, below TLS.
type activityTrackingCreds struct {
	credentials.TransportCredentials
	clientToMarkActive *activityTrackingClient
}

func (c activityTrackingCreds) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	if deadline, ok := ctx.Deadline(); ok {
		c.clientToMarkActive.handshakeDeadline.CompareAndSwap(nil, &deadline)
	}
	conn := &activityTrackingConn{Conn: raw, clientToMarkActive: c.clientToMarkActive}
	return c.TransportCredentials.ClientHandshake(ctx, authority, conn)
}

// minActivityBytes is how many bytes must cross a connection, in either direction, before a read counts as activity.
// Pings alone must not count, because gRPC answers them even if the coordinator is stuck.
const minActivityBytes = 4 << 10

// activityTrackingConn marks its client as active when enough bytes have crossed the connection.
type activityTrackingConn struct {
	net.Conn
	clientToMarkActive *activityTrackingClient
	bytesSinceActivity atomic.Int64
}

func (c *activityTrackingConn) Write(p []byte) (int, error) {
	c.bytesSinceActivity.Add(int64(len(p)))
	return c.Conn.Write(p)
}

func (c *activityTrackingConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n <= 0 {
		return n, err
	}

	if crossed := c.bytesSinceActivity.Add(int64(n)); crossed >= minActivityBytes {
		c.bytesSinceActivity.Store(0)
		now := activeclock.Now()
		c.clientToMarkActive.lastByteAt.Store(&now)
		c.clientToMarkActive.anyConnLastByteAt.Store(&now)
	}
	return n, err
}

// tickSession tells the session machine when bytes last arrived from the coordinator, and then sends it a Ticked event.
func (a *Agent) tickSession() {
	toSessionTime := func(last *atomicTime) session.Time {
		return session.Time(cmp.Or(last.Load(), &a.startedAt).Sub(a.startedAt))
	}
	if c := a.sessionConn; c != nil && c.grpcClient != nil {
		a.stepSession(session.BytesReceived{
			Session:           c.sessionNumber,
			SessionLastByteAt: toSessionTime(&c.grpcClient.lastByteAt),
			AnyConnLastByteAt: toSessionTime(c.grpcClient.anyConnLastByteAt),
		})
	}
	a.stepSession(session.Ticked{})
}
