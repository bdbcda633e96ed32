package coordinator

import (
	"context"

	"github.com/millrace/millrace/internal/cluster/identity"
)

// Most calls can be served only by the leader, so their handlers begin with requireLeader. The event loop publishes
// its current role with routeCalls, which lets a handler find the leader without queueing in the inbox. While the role
// is unknown, for example during startup or an election, calls wait rather than fail.

// callRouting says whether this coordinator currently serves calls, rejects them, or makes them wait.
type callRouting struct {
	leader *leader // nil unless this coordinator leads
	// rejectErr is the error that calls get if this coordinator doesn't lead. It is nil until the coordinator knows
	// who leads.
	rejectErr      error
	routingChanged chan struct{} // closed when a newer routing is set
}

// routeCalls sends future calls to l, or rejects them with the given error. If both are nil, calls wait.
func (c *Coordinator) routeCalls(l *leader, rejectErr error) {
	c.setHealth(leaderHealthService, l != nil)
	previous := c.callRouting.Swap(&callRouting{leader: l, rejectErr: rejectErr, routingChanged: make(chan struct{})})
	close(previous.routingChanged)
}

// requireLeader returns the leader, or the error for calls if this coordinator doesn't lead. It waits
// until the leader is known.
func (c *Coordinator) requireLeader(ctx context.Context) (*leader, error) {
	for {
		routing := c.callRouting.Load()
		if routing.leader != nil || routing.rejectErr != nil {
			// Check the bans on every call: the caller may have connected before this coordinator learned of its ban.
			caller, _ := identity.PeerFromContext(ctx)
			if err := c.config.Bans.Check(caller); err != nil {
				return nil, err
			}
			return routing.leader, routing.rejectErr
		}

		select {
		case <-routing.routingChanged:
		case <-ctx.Done():
			return nil, toClientError(context.Cause(ctx))
		}
	}
}
