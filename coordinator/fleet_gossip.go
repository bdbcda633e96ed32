package coordinator

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/cluster/gossip"
)

// Gossip reports which processes of the cluster are alive, independently of their sessions. The event loop keeps the
// latest report about each member. Reports about coordinators affect the election, and those about workers become
// events for the ledger. A member's incarnation increases when its process restarts.

// ObserveMember passes gossip's current view of a member to the coordinator. Call it for every change, in order. It may
// block.
func (c *Coordinator) ObserveMember(m gossip.Member) {
	c.enqueueInAnyRole(func() { c.loop.handleMemberUpdate(m) })
}

func (loop *eventLoop) handleMemberUpdate(m gossip.Member) {
	loop.recordLeaderHandover(m)
	isLatestProcess := m.Incarnation >= loop.gossipMembers[m.Name].Incarnation
	switch {
	case isLatestProcess && m.State == gossip.Unknown:
		delete(loop.gossipMembers, m.Name)
	case isLatestProcess:
		loop.gossipMembers[m.Name] = m
	}

	if m.Role == gossip.Coordinator {
		loop.handleCoordinatorGossip(m)
		loop.recheckLeadership()
	}
	if loop.leader != nil {
		loop.leader.handleGossip(m)
	}
}

// handleGossip handles gossip's report about a member. For a worker, it passes the gossip state to the ledger. For a
// coordinator that leads with a different store, it logs a warning.
func (l *leader) handleGossip(m gossip.Member) {
	if l.isLeaderOfOtherStore(m) {
		// Wait for the log to confirm that this coordinator still leads; see isLeaderOfOtherStore.
		l.dispatcher.WhenDurable(func() {
			l.logger.Warn("another coordinator of this cluster uses a different store: jobs and workers are split between the two; "+
				"stop one of them and restart its workers, or give both the same --store", "name", m.Name, "addresses", m.GRPCAddresses)
		})
	}
	if m.Role == gossip.Worker {
		state := gossipStateToProto[m.State]
		l.applyEvent(ledger.GossipStateChanged{Worker: model.WorkerID(m.Name), Incarnation: m.Incarnation, State: state})
	}
}

// isLeaderOfOtherStore reports whether a member is the leader of a different store. Usually the log names differ, but a
// copy of this store has the same log name. The leader of a copy is recognized by its term: in the same store, an
// equal or higher term would have deposed this leader. So the answer is reliable only after the log has confirmed
// that this coordinator still leads.
func (l *leader) isLeaderOfOtherStore(m gossip.Member) bool {
	isLeader := isLiveCoordinator(m) && m.LeaderTerm > 0
	return isLeader && (m.LeaderLogName != l.logName || m.LeaderTerm >= uint64(l.leaderTermFence.Term))
}

// gossipStateToProto maps the gossip states of a member to the enum that the ledger uses.
var gossipStateToProto = map[gossip.State]pb.GossipState{
	gossip.Alive:   pb.GossipState_GOSSIP_STATE_ALIVE,
	gossip.Suspect: pb.GossipState_GOSSIP_STATE_SUSPECT,
	gossip.Dead:    pb.GossipState_GOSSIP_STATE_DEAD,
	gossip.Left:    pb.GossipState_GOSSIP_STATE_LEFT,
}

// otherLeaderHint returns a hint for the user that a live worker may be attached to another leader. It returns "" if
// gossip knows no other leader.
func (l *leader) otherLeaderHint() string {
	var addresses []string
	for _, name := range slices.Sorted(maps.Keys(l.gossipMembers)) {
		if m := l.gossipMembers[name]; l.isLeaderOfOtherStore(m) {
			addresses = append(addresses, m.GRPCAddresses...)
		}
	}
	if len(addresses) == 0 {
		return ""
	}
	return fmt.Sprintf("it may be attached to the coordinator at %s, which is in this cluster but uses a different store: stop one of the two, and restart its workers", strings.Join(addresses, ", "))
}
