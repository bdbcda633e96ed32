package coordinator

import (
	"context"
	"errors"
	"net"
	"syscall"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/internal/base/sleep"
)

// When a worker's session breaks, the worker may be dead, or only briefly cut off. To find out, the leader dials
// the worker's gossip port. A refused connection proves that the process is gone, whereas a timeout proves
// nothing.

const (
	// portProbeTimeout is the timeout of one connection attempt.
	portProbeTimeout = time.Second
	// initialPortProbeBackoff is the pause before the second connection attempt. Each later pause is twice as long. One
	// attempt is not enough, because a dying process closes its sockets one by one.
	initialPortProbeBackoff = 50 * time.Millisecond
	// maxConcurrentPortProbes is how many workers are probed at one time.
	maxConcurrentPortProbes = 64
)

// startPortProbe checks whether a disconnected worker refuses connections. It stops after Config.LeaseDuration,
// because the worker's leases have expired by then.
func (l *leader) startPortProbe(s *session) {
	// Gossip must know the address of the same process that held the session.
	member := l.gossipMembers[string(s.worker)]
	if member.GossipAddress == "" || member.Incarnation != s.attachInfo.workerIncarnation {
		return
	}

	info := l.workerInfos.getOrCreate(s.worker)
	info.stopPortProbe()
	ctx, cancel := context.WithTimeout(l.leaderTermCtx, l.c.config.LeaseDuration)
	info.cancelPortProbe = cancel

	l.c.goroutines.tryGo(func() {
		defer cancel()
		if refused := l.c.dialUntilRefused(ctx, member.GossipAddress); !refused {
			return
		}
		l.enqueueUncancellable(func() {
			l.logger.Warn("worker refuses connections", "worker", string(s.worker), "session", uint64(s.id), "address", member.GossipAddress)
			l.applyEvent(ledger.WorkerPortClosed{Worker: s.worker, Session: s.id})
		})
	})
}

// dialUntilRefused dials an address until it refuses the connection. It returns false if the context
// ends first.
func (c *Coordinator) dialUntilRefused(ctx context.Context, address string) bool {
	return sleep.Until(ctx, initialPortProbeBackoff, c.config.LeaseDuration, func() bool {
		select {
		case c.portProbeSemaphore <- struct{}{}:
		case <-ctx.Done():
			return false
		}
		defer func() { <-c.portProbeSemaphore }()
		return isConnectionRefused(ctx, c.dialWorker, address)
	}) == nil
}

// dialFunc opens a connection.
type dialFunc func(ctx context.Context, network, address string) (net.Conn, error)

// isConnectionRefused dials an address once, and reports whether it got ECONNREFUSED.
func isConnectionRefused(ctx context.Context, dial dialFunc, address string) bool {
	ctx, cancel := context.WithTimeout(ctx, portProbeTimeout)
	defer cancel()
	conn, err := dial(ctx, "tcp", address)
	if err == nil {
		conn.Close()
	}
	return errors.Is(err, syscall.ECONNREFUSED) && ctx.Err() == nil
}
