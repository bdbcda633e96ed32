package connlimit

import (
	"log/slog"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

type fakeConn struct {
	net.Conn
	from   net.Addr
	closed atomic.Bool
}

func (c *fakeConn) RemoteAddr() net.Addr { return c.from }
func (c *fakeConn) LocalAddr() net.Addr  { return &net.TCPAddr{} }
func (c *fakeConn) Close() error         { c.closed.Store(true); return nil }

type fakeListener struct {
	net.Listener
	next net.Conn
}

func (l *fakeListener) Accept() (net.Conn, error) { return l.next, nil }

// In each case, the first string lists the arriving connections. The letter names the host, and upper case means
// that the connection completes its handshake. The other two strings show the connections right afterwards and
// after handshakeTimeout, with a dot for a closed one. The limits are 3 handshakes, 4 admitted connections, and 3
// admitted connections per peer.
func TestListener_EvictsFromPeerWithMostConnections(t *testing.T) {
	for _, c := range []struct{ arrive, open, later string }{
		{"abbbb", "a..bb", "....."},
		{"abcd", ".bcd", "...."},
		{"aaaA", ".aaA", "...A"},
		{"Aaaaa", "A.aaa", "A...."},
		{"AAAA", "AAA.", "AAA."},
		{"AAABBB", "AA.BB.", "AA.BB."},
		{"ABCDE", "ABCD.", "ABCD."},
	} {
		synctest.Test(t, func(t *testing.T) {
			inner := &fakeListener{}
			l := Listen(inner, 3, 4, slog.New(slog.DiscardHandler))
			var conns []*fakeConn
			for _, host := range []byte(c.arrive) {
				conn := &fakeConn{from: &net.TCPAddr{IP: net.IPv4(10, 0, 0, host%32)}}
				inner.next, conns = conn, append(conns, conn)
				if _, err := l.Accept(); err != nil {
					t.Fatal(err)
				}
				if host <= 'Z' {
					l.Admit(conn.from, string(host), 3)
				}
			}
			for _, want := range []string{c.open, c.later} {
				for i, conn := range conns {
					if conn.closed.Load() != (want[i] == '.') {
						t.Errorf("%s: connection %d is not as in %s", c.arrive, i, want)
					}
				}
				time.Sleep(handshakeTimeout + time.Second)
			}
			for _, conn := range conns {
				l.RecordClosed(conn.from)
			}
			if l.admittedPool.openCount+l.handshakePool.openCount+len(l.admittedPool.connsByPeer)+len(l.handshakePool.connsByPeer) != 0 {
				t.Errorf("%s: closed connections still count", c.arrive)
			}
		})
	}
}
