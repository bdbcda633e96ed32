// Package connlimit bounds the connections that a process accepts, so that one peer can't take
// all of its files or memory. It decides which connection is closed when there are too many. It
// doesn't authenticate peers: the server reports who they are.
package connlimit

import (
	"log/slog"
	"net"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

// logRepeatInterval is the minimum time before the same warning is logged again.
const logRepeatInterval = time.Minute

// Pool holds a bounded number of connections. When the pool is full, it closes a connection of the peer with the
// most connections, so that one peer can't lock the others out.
type Pool struct {
	capacity        int
	log             *slog.Logger
	overflowWarning string
	evictsNewest    bool // close a peer's newest connection instead of its oldest
	warningLimiter  rate.Sometimes

	mu           sync.Mutex
	connsByPeer  map[string][]*pooledConn // each peer's connections, oldest first
	openCount    int
	lastSequence uint64 // the sequence number of the newest connection
}

type pooledConn struct {
	conn     net.Conn
	peer     string
	sequence uint64
}

// NewPool returns a pool for short-lived connections. When the pool overflows, it closes the oldest connection of
// the peer that has the most connections, and logs the given warning.
func NewPool(size int, log *slog.Logger, warning string) *Pool {
	return &Pool{
		capacity:        size,
		log:             log,
		overflowWarning: warning,
		warningLimiter:  rate.Sometimes{Interval: logRepeatInterval},
		connsByPeer:     map[string][]*pooledConn{},
	}
}

// Add adds a connection to the pool, and counts it against its remote host. The returned function removes the
// connection from the pool, and may be called more than once.
func (p *Pool) Add(c net.Conn) (release func()) {
	return p.addForPeer(c, HostWithoutPort(c.RemoteAddr()), p.capacity)
}

// addForPeer counts a connection against a peer's limit. If that exceeds the limit or the pool's capacity, it closes
// one connection, which may be the new one.
func (p *Pool) addForPeer(c net.Conn, peer string, limit int) (release func()) {
	p.mu.Lock()
	p.openCount++
	p.lastSequence++
	added := &pooledConn{c, peer, p.lastSequence}
	p.connsByPeer[peer] = append(p.connsByPeer[peer], added)
	victim := p.chooseConnToEvict(peer, limit)
	if victim != nil {
		p.remove(victim)
	}
	p.mu.Unlock()

	if victim != nil {
		// Close fails if the server has already closed the connection, which is no reason to warn.
		if err := victim.conn.Close(); err == nil {
			p.warningLimiter.Do(func() {
				p.log.Warn(p.overflowWarning, "peer", victim.peer, "at", c.LocalAddr().String(), "limit", min(limit, p.capacity))
			})
		}
	}

	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.remove(added)
	}
}

// chooseConnToEvict chooses the connection to close, after the given peer has added a new connection. It returns nil if
// neither the peer's limit nor the pool's capacity is exceeded. A peer above its own limit loses a connection itself.
// Otherwise the peer with the most connections does, and the oldest connection breaks a tie unless evictsNewest is set.
func (p *Pool) chooseConnToEvict(peer string, limit int) *pooledConn {
	largest := p.connsByPeer[peer]
	if len(largest) <= limit {
		if p.openCount <= p.capacity {
			return nil
		}
		for _, list := range p.connsByPeer {
			older := !p.evictsNewest && list[0].sequence < largest[0].sequence
			if len(list) > len(largest) || len(list) == len(largest) && older {
				largest = list
			}
		}
	}

	if p.evictsNewest {
		return largest[len(largest)-1]
	}
	return largest[0]
}

// remove removes a connection if it is still in the pool. The caller holds p.mu.
func (p *Pool) remove(c *pooledConn) {
	list := p.connsByPeer[c.peer]
	i := slices.Index(list, c)
	if i < 0 {
		return
	}

	p.openCount--
	p.connsByPeer[c.peer] = slices.Delete(list, i, i+1)
	if len(list) == 1 {
		delete(p.connsByPeer, c.peer)
	}
}

// HostWithoutPort returns an address without its port.
func HostWithoutPort(a net.Addr) string {
	if host, _, err := net.SplitHostPort(a.String()); err == nil {
		return host
	}
	return a.String()
}
