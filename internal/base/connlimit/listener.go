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
	handshakePool, admittedPool *Pool
	// connsByAddr maps a connection's net.Addr to its *pendingHandshake. After Admit, the value is the function that
	// releases the connection.
	connsByAddr sync.Map
}

// pendingHandshake is a connection that has been accepted, but has not authenticated yet. Either its timer closes it,
// or Admit stops the timer and moves it to admittedPool.
type pendingHandshake struct {
	conn             net.Conn
	timeoutTimer     *time.Timer
	releasePoolEntry func()
}

// Listen wraps a TCP listener. The two numbers limit the connections that are still in their handshake, and the
// connections that were admitted, respectively.
func Listen(l net.Listener, maxHandshakes, maxAdmitted int, log *slog.Logger) *Listener {
	limited := &Listener{
		Listener:      l,
		handshakePool: NewPool(maxHandshakes, log, "too many open handshakes: closed the oldest connection of the host that has the most"),
		admittedPool:  NewPool(maxAdmitted, log, "too many connections: closed the newest connection of the peer that has the most"),
	}
	limited.admittedPool.evictsNewest = true
	return limited
}

// Accept returns the next connection. The connection is closed unless Admit is called for it within
// handshakeTimeout.
func (l *Listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}

	h := &pendingHandshake{conn: c, releasePoolEntry: l.handshakePool.Add(c)}
	l.connsByAddr.Store(c.RemoteAddr(), h)
	h.timeoutTimer = time.AfterFunc(handshakeTimeout, func() {
		l.connsByAddr.Delete(c.RemoteAddr())
		h.releasePoolEntry()
		c.Close()
	})
	return c, nil
}

// Admit records that a connection has authenticated as the given peer. The connection counts against that peer's limit
// until RecordClosed is called. If the peer is already at its limit, Admit closes the connection.
func (l *Listener) Admit(remote net.Addr, peer string, limit int) {
	entry, _ := l.connsByAddr.Load(remote)
	handshake, isPending := entry.(*pendingHandshake)
	if !isPending {
		return
	}
	if stopped := handshake.timeoutTimer.Stop(); !stopped {
		return // the handshake has timed out
	}

	handshake.releasePoolEntry()
	l.connsByAddr.Store(remote, l.admittedPool.addForPeer(handshake.conn, peer, limit))
}

// RecordClosed records that a connection has ended.
func (l *Listener) RecordClosed(remote net.Addr) {
	entry, _ := l.connsByAddr.LoadAndDelete(remote)
	if release, ok := entry.(func()); ok {
		release()
	}
}
