package coordinator

import (
	"context"
	"errors"
	"net"
	"syscall"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
)

// A worker whose session broke may be dead, or cut off for a moment. When where
// it gossips then refuses connections, no process listens there any more: that is
// a second witness of its death. Silence is none.

// Probing.
const (
	// probeTimeout is how long an address may take to answer or refuse.
	probeTimeout = time.Second
	// firstProbe is how soon an address that still answers is tried again: a
	// process that is dying closes one of its sockets after the other. The time
	// doubles from try to try.
	firstProbe = 50 * time.Millisecond
	// maxProbes is how many workers are probed at one time.
	maxProbes = 64
)

// probe looks whether a worker whose session broke refuses connections, for the
// time of a lease at most: after that nothing depends on it any more.
func (l *leader) probe(s *session) {
	member := l.members[string(s.worker)]
	if member.Gossip == "" || member.Incarnation != s.intro.incarnation {
		return
	}
	k := l.fleet.of(s.worker)
	k.stopProbe()
	ctx, cancel := context.WithTimeout(l.ctx, l.c.config.Lease)
	k.probe = cancel
	l.c.work.run(func() {
		defer cancel()
		if l.c.waitForRefusal(ctx, member.Gossip) {
			l.later(func() {
				l.logger.Warn("worker refuses connections", "worker", string(s.worker), "session", uint64(s.number), "address", member.Gossip)
				l.step(ledger.WorkerRefused{Worker: s.worker, Session: s.number})
			})
		}
	})
}

// refused tries an address again and again until it refuses, or the context ends.
func (c *Coordinator) waitForRefusal(ctx context.Context, address string) bool {
	for pause := firstProbe; ; pause *= 2 {
		select {
		case c.probes <- struct{}{}:
		case <-ctx.Done():
			return false
		}
		refused := connectionRefused(ctx, c.dial, address)
		<-c.probes
		if refused {
			return true
		}
		again := time.NewTimer(pause)
		select {
		case <-again.C:
		case <-ctx.Done():
			again.Stop()
			return false
		}
	}
}

// dialer opens a connection.
type dialer func(ctx context.Context, network, address string) (net.Conn, error)

// connectionRefused says whether an address refuses a connection.
func connectionRefused(ctx context.Context, dial dialer, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	conn, err := dial(ctx, "tcp", address)
	if err == nil {
		conn.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED) && ctx.Err() == nil
}
