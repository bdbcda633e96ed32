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

// logEvery is the minimum time before the same warning is logged again.
const logEvery = time.Minute

// Pool holds a bounded number of connections. When the pool is full, it closes a connection of the peer with the
// most connections, so that one peer can't lock the others out.
type Pool struct {
	size        int
	log         *slog.Logger
	warning     string
	closeNewest bool // close a peer's newest connection instead of its oldest
	logged      rate.Sometimes

	mu     sync.Mutex
	peers  map[string][]*entry // each peer's connections, oldest first
	open   int
	serial uint64 // the serial number of the newest entry
}

type entry struct {
	conn   net.Conn
	peer   string
	serial uint64
}

// NewPool returns a pool for short-lived connections. When the pool overflows, it closes the oldest connection of
// the peer that has the most connections, and logs the given warning.
func NewPool(size int, log *slog.Logger, warning string) *Pool {
	return &Pool{size: size, log: log, warning: warning, logged: rate.Sometimes{Interval: logEvery}, peers: map[string][]*entry{}}
}

// Add adds a connection to the pool, and counts it against its remote host. The returned function removes the
// connection from the pool, and may be called more than once.
func (p *Pool) Add(c net.Conn) (release func()) { return p.add(c, Host(c.RemoteAddr()), p.size) }

// add counts a connection against a peer's limit.
func (p *Pool) add(c net.Conn, peer string, limit int) (release func()) {
	p.mu.Lock()
	p.open++
	p.serial++
	e := &entry{c, peer, p.serial}
	p.peers[peer] = append(p.peers[peer], e)
	victim := p.victim(peer, limit)
	if victim != nil {
		p.remove(victim)
	}
	p.mu.Unlock()
	if victim != nil && victim.conn.Close() == nil {
		p.logged.Do(func() {
			p.log.Warn(p.warning, "peer", victim.peer, "at", c.LocalAddr().String(), "limit", min(limit, p.size))
		})
	}
	return func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.remove(e)
	}
}

// victim chooses the connection to close, after the given peer has added a new connection. It returns nil if
// neither the peer's limit nor the pool's size is exceeded.
func (p *Pool) victim(peer string, limit int) *entry {
	largest := p.peers[peer]
	if len(largest) <= limit {
		if p.open <= p.size {
			return nil
		}
		for _, list := range p.peers {
			older := !p.closeNewest && list[0].serial < largest[0].serial
			if len(list) > len(largest) || len(list) == len(largest) && older {
				largest = list
			}
		}
	}
	if p.closeNewest {
		return largest[len(largest)-1]
	}
	return largest[0]
}

func (p *Pool) remove(e *entry) {
	list := p.peers[e.peer]
	i := slices.Index(list, e)
	if i < 0 {
		return
	}
	p.open--
	p.peers[e.peer] = slices.Delete(list, i, i+1)
	if len(list) == 1 {
		delete(p.peers, e.peer)
	}
}

// Host returns an address without its port.
func Host(a net.Addr) string {
	if host, _, err := net.SplitHostPort(a.String()); err == nil {
		return host
	}
	return a.String()
}
