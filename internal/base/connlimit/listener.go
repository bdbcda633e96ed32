package connlimit

import (
	"log/slog"
	"net"
	"sync"
	"time"
)

// handshakeTimeout is the time that a new connection has to authenticate.
const handshakeTimeout = 5 * time.Second

// Listener has two separate limits: one for connections that have not authenticated yet, and one for
// connections that were admitted by Admit. So an unauthenticated connection never displaces an admitted one.
//
// Accept doesn't wrap the TCP connections, because servers set socket options on them. Instead, the
// Listener identifies a connection by the pointer that its RemoteAddr method returns. TLS and gRPC
// preserve that pointer.
type Listener struct {
	net.Listener
	handshakes, known *Pool
	// conns maps a connection's net.Addr to its *handshake. After Admit, the value is the function that releases
	// the connection.
	conns sync.Map
}

type handshake struct {
	conn    net.Conn
	timeout *time.Timer
	release func()
}

// Listen wraps a TCP listener. The two numbers limit the connections that are still in their handshake, and the
// connections that were admitted, respectively.
func Listen(l net.Listener, handshakes, known int, log *slog.Logger) *Listener {
	limited := &Listener{
		Listener:   l,
		handshakes: NewPool(handshakes, log, "too many open handshakes: the host with the most loses its oldest"),
		known:      NewPool(known, log, "too many connections: the peer with the most loses its newest"),
	}
	limited.known.closeNewest = true
	return limited
}

// Accept returns the next connection. The connection is closed unless Admit is called for it within
// handshakeTimeout.
func (l *Listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	h := &handshake{conn: c, release: l.handshakes.Add(c)}
	l.conns.Store(c.RemoteAddr(), h)
	h.timeout = time.AfterFunc(handshakeTimeout, func() {
		l.conns.Delete(c.RemoteAddr())
		h.release()
		c.Close()
	})
	return c, nil
}

// Admit records that a connection has authenticated as the given peer. The connection counts against that peer's
// limit until Closed is called. If the peer is already at its limit, Admit closes the connection.
func (l *Listener) Admit(remote net.Addr, peer string, limit int) {
	found, _ := l.conns.Load(remote)
	if h, ok := found.(*handshake); ok && h.timeout.Stop() {
		h.release()
		l.conns.Store(remote, l.known.add(h.conn, peer, limit))
	}
}

// Closed records that a connection has ended.
func (l *Listener) Closed(remote net.Addr) {
	found, _ := l.conns.LoadAndDelete(remote)
	if release, ok := found.(func()); ok {
		release()
	}
}
