package connlimit

import (
	"log/slog"
	"net"
	"sync"
	"time"
)

// handshakeTimeout is the time that a new connection has to authenticate.
const handshakeTimeout = 5 * time.Second

// Listener limits unauthenticated and admitted connections separately, so that an
// unauthenticated connection never displaces an admitted one.
//
// Accept returns TCP connections unwrapped, because servers set socket options on them. A
// connection is identified by the pointer that its RemoteAddr returns, which TLS and gRPC pass
// on.
type Listener struct {
	net.Listener
	handshakes, known *Pool
	conns             sync.Map // maps a net.Addr to its *handshake, or after Admit to its release function
}

type handshake struct {
	conn    net.Conn
	timeout *time.Timer
	release func()
}

// Listen wraps a TCP listener, and limits the number of open handshakes and the number of admitted connections.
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

// Admit ends the handshake of a connection, and counts it for a peer until Closed is called.
// It closes the connection if the peer already has limit connections.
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
