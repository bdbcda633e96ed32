package admission

import (
	"net"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// This file gives each connection its connMeter. The connection is wrapped by the server's credentials and not by its
// listener, because gRPC sets socket options only if the listener returns a plain TCP connection.

// MeterCredentials returns server credentials that act like creds, which may be nil, and also meter each connection. On
// a connection without a meter, far fewer calls that wait for jobs are admitted at once.
func (g *Gate) MeterCredentials(creds credentials.TransportCredentials) credentials.TransportCredentials {
	if creds == nil {
		creds = insecure.NewCredentials()
	}
	return meteringCredentials{TransportCredentials: creds, gate: g}
}

type meteringCredentials struct {
	credentials.TransportCredentials
	gate *Gate
}

// Clone returns a copy of the credentials.
func (c meteringCredentials) Clone() credentials.TransportCredentials {
	return c.gate.MeterCredentials(c.TransportCredentials.Clone())
}

// ServerHandshake authenticates a connection, and wraps it.
func (c meteringCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ServerHandshake(raw)
	if err != nil {
		return nil, nil, err
	}

	metered := &meteredConn{
		Conn: conn, gate: c.gate, localAddr: uniqueAddr(conn.LocalAddr()),
		meter: &connMeter{budget: c.gate.unreadRequestMemory, calls: map[*callCharge]struct{}{}},
	}
	c.gate.metersByLocalAddr.Store(metered.localAddr, metered.meter)
	return metered, info, nil
}

// uniqueAddr returns a new pointer for an address, so that it can identify a connection. A TCP address keeps its type.
func uniqueAddr(addr net.Addr) net.Addr {
	if tcp, ok := addr.(*net.TCPAddr); ok {
		return new(*tcp)
	}
	return &struct{ net.Addr }{addr}
}

// meteredConn is a connection that reports its received bytes to a meter. A call finds the meter by its local address.
type meteredConn struct {
	net.Conn
	gate      *Gate
	localAddr net.Addr
	meter     *connMeter
}

// LocalAddr returns the connection's key in Gate.metersByLocalAddr.
func (c *meteredConn) LocalAddr() net.Addr { return c.localAddr }

// Read reads from the connection, and meters the bytes.
func (c *meteredConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.meter.recordReceived(n)
	return n, err
}

// Close closes the connection, and forgets its meter.
func (c *meteredConn) Close() error {
	c.gate.metersByLocalAddr.Delete(c.localAddr)
	return c.Conn.Close()
}
