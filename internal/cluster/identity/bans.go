package identity

import (
	"net"
	"net/http"
	"slices"
	"sync"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/base/mtls"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// Bans holds the banned names. It also tracks a server's open connections, so that a new ban
// closes them. The zero value bans no name. It is safe for concurrent use.
type Bans struct {
	mu          sync.RWMutex
	sortedNames []string
	openConns   map[*bannableConn]bool
}

// SetBannedNames replaces the banned names, which must be sorted. It closes the connections of banned peers, and
// returns how many connections it closed.
func (b *Bans) SetBannedNames(names []string) (closed int) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if slices.Equal(names, b.sortedNames) {
		return 0
	}

	b.sortedNames = slices.Clone(names)
	for c := range b.openConns {
		if err := b.checkLocked(c.peer); err != nil {
			delete(b.openConns, c)
			closed++
			go c.Close() // close in the background, because a TLS close writes to the peer and can block
		}
	}
	return closed
}

// Check returns an *api.Error with the code Forbidden if the peer is banned.
func (b *Bans) Check(p Peer) error {
	b.mu.RLock()
	defer b.mu.RUnlock()
	return b.checkLocked(p)
}

func (b *Bans) checkLocked(p Peer) error {
	if slices.Equal(p.Roles, []Role{Coordinator}) {
		// A coordinator is never banned. A banned standby couldn't reach the leader, and would take over from it.
		return nil
	}
	for _, name := range p.BannableNames() {
		if _, banned := slices.BinarySearch(b.sortedNames, name); banned {
			return rpc.Errorf(api.Forbidden, "%s is banned; an operator can lift the ban (millrace admin unban)", name)
		}
	}
	return nil
}

// RejectBannedPeers rejects the HTTPS requests of banned peers, even on connections that were opened before the ban.
func (b *Bans) RejectBannedPeers(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if err := b.Check(mtls.PeerFromCertificate(r.TLS.PeerCertificates[0])); err != nil {
			w.Header().Set("Connection", "close")
			http.Error(w, err.Error(), http.StatusForbidden)
			return
		}
		next.ServeHTTP(w, r)
	})
}

// registerBannableConn remembers a connection until it is closed. It fails if the peer was banned
// during the handshake.
func (b *Bans) registerBannableConn(c net.Conn, p Peer) (net.Conn, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if err := b.checkLocked(p); err != nil {
		return nil, err
	}

	if b.openConns == nil {
		b.openConns = map[*bannableConn]bool{}
	}
	tracked := &bannableConn{Conn: c, peer: p, bans: b}
	b.openConns[tracked] = true
	return tracked, nil
}

// bannableConn is a server's connection to an authenticated peer, which Bans closes if the peer is banned.
type bannableConn struct {
	net.Conn
	peer Peer
	bans *Bans
}

// Close closes the connection and stops tracking it.
func (c *bannableConn) Close() error {
	c.bans.mu.Lock()
	delete(c.bans.openConns, c)
	c.bans.mu.Unlock()
	return c.Conn.Close()
}
