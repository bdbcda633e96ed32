package coordinator

import (
	"context"

	"github.com/millrace/millrace/internal/cluster/identity"
)

// callRouting says whether this coordinator currently serves calls, rejects them, or makes them wait.
type callRouting struct {
	leader *leader // nil unless this coordinator leads
	// rejectErr is the error that calls get if this coordinator doesn't lead. It is nil until the coordinator knows
	// who leads.
	rejectErr  error
	superseded chan struct{} // closed when a newer routing is set
}

// routeCalls sends future calls to l, or rejects them with the given error. If both are nil, calls wait.
func (c *Coordinator) routeCalls(l *leader, rejectErr error) {
	c.setHealth(leaderHealthService, l != nil)
	before := c.routing.Swap(&callRouting{l, rejectErr, make(chan struct{})})
	close(before.superseded)
}

// requireLeader returns the leader, or the error for calls if this coordinator doesn't lead. It waits
// until the leader is known.
func (c *Coordinator) requireLeader(ctx context.Context) (*leader, error) {
	for {
		s := c.routing.Load()
		if s.leader != nil || s.rejectErr != nil {
			// Check the bans on every call: the caller may have connected before this coordinator learned of its
			// ban.
			caller, _ := identity.PeerFromContext(ctx)
			if err := c.config.Bans.Check(caller); err != nil {
				return nil, err
			}
			return s.leader, s.rejectErr
		}
		select {
		case <-s.superseded:
		case <-ctx.Done():
			return nil, toClientError(context.Cause(ctx))
		}
	}
}
