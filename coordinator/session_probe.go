package coordinator

import (
	"context"
	"errors"
	"net"
	"syscall"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
)

// When a worker's session breaks, the worker may be dead, or only briefly cut off. To find out, the leader dials
// the worker's gossip port. A refused connection proves that the process is gone, whereas a timeout proves
// nothing.

const (
	// probeTimeout is the timeout of one connection attempt.
	probeTimeout = time.Second
	// firstProbe is the pause before the second connection attempt. Each later pause is twice as long. One attempt
	// is not enough, because a dying process closes its sockets one by one.
	firstProbe = 50 * time.Millisecond
	// maxProbes is how many workers are probed at one time.
	maxProbes = 64
)

// probe checks whether a disconnected worker refuses connections. It stops after one lease time,
// because the worker's leases have expired by then.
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
				l.step(ledger.WorkerPortClosed{Worker: s.worker, Session: s.number})
			})
		}
	})
}

// waitForRefusal dials an address until it refuses the connection. It returns false if the context
// ends first.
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
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return false
		}
	}
}

// dialer opens a connection.
type dialer func(ctx context.Context, network, address string) (net.Conn, error)

// connectionRefused dials an address once, and reports whether it got ECONNREFUSED.
func connectionRefused(ctx context.Context, dial dialer, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	conn, err := dial(ctx, "tcp", address)
	if err == nil {
		conn.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED) && ctx.Err() == nil
}
