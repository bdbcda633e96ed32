package agent

import (
	"cmp"
	"context"
	"net"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/millrace/millrace/internal/base/awake"
	"github.com/millrace/millrace/worker/session"
)

// Arrivals makes a worker's connections to its coordinators, and records when bytes arrive on them. These bytes
// show that the coordinator is alive. Waiting for whole messages isn't enough: on a saturated link, one message
// may take longer than the worker's timeout. The zero value is ready to use.
type Arrivals struct{ any lastArrival }

// lastArrival holds the time at which data last arrived or was acknowledged. It is nil until that first happens.
type lastArrival = atomic.Pointer[time.Time]

// NewClient is like grpc.NewClient, but records arrivals on the connection. Use it in Config.Dial.
func (a *Arrivals) NewClient(target string, creds credentials.TransportCredentials, options ...grpc.DialOption) (_ Conn, err error) {
	c := &watchedClient{any: &a.any}
	c.ClientConn, err = grpc.NewClient(
		target, append([]grpc.DialOption{grpc.WithTransportCredentials(watchedCreds{creds, c})}, options...)...,
	)
	return c, err
}

// watchedClient is the Conn that Arrivals.NewClient returns.
type watchedClient struct {
	*grpc.ClientConn
	own lastArrival
	any *lastArrival
}

// watchedCreds are transport credentials that observe a connection's raw bytes, below TLS.
type watchedCreds struct {
	credentials.TransportCredentials
	client *watchedClient
}

func (c watchedCreds) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	return c.TransportCredentials.ClientHandshake(ctx, authority, &watchedConn{Conn: raw, client: c.client})
}

// dataBytes is how many bytes must cross a connection, in either direction, before a read counts as an arrival.
// Pings alone must not count, because gRPC answers them even if the coordinator is stuck.
const dataBytes = 4 << 10

type watchedConn struct {
	net.Conn
	client  *watchedClient
	crossed atomic.Int64 // bytes since the last arrival
}

func (c *watchedConn) Write(p []byte) (int, error) {
	c.crossed.Add(int64(len(p)))
	return c.Conn.Write(p)
}

func (c *watchedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 && c.crossed.Add(int64(n)) >= dataBytes {
		c.crossed.Store(0)
		now := awake.Now()
		c.client.own.Store(&now)
		c.client.any.Store(&now)
	}
	return n, err
}

// tick tells the session machine when bytes last arrived from the coordinator, and then sends it a Ticked event.
func (a *Agent) tick() {
	at := func(last *lastArrival) session.Time {
		return session.Time(cmp.Or(last.Load(), &a.started).Sub(a.started))
	}
	if l := a.link; l != nil && l.client != nil {
		a.step(session.Heard{Session: l.number, At: at(&l.client.own), AnyAt: at(l.client.any)})
	}
	a.step(session.Ticked{})
}
