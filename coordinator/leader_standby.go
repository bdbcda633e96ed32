package coordinator

import (
	"context"
	"slices"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/election"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/cluster/gossip"
)

// A standby follows the log, redirects calls to the leader, and takes over when the leader is lost. Package election
// decides when that is the case, and this file supplies its inputs and acts on its verdicts. A coordinator that does
// not lead is in one of two states:
//
//   - It is watching: the log names another leader, whose health it polls (startWatchingLeader).
//   - It is a candidate: it has asked the log for the next term, and calls wait for the outcome (becomeCandidate).
//
// A standby becomes a candidate if the leader is silent or isolated, has left the cluster, or was an earlier process at
// the standby's own address.

// electionState is what a coordinator knows about the leadership.
type electionState struct {
	latestTerm         consensus.Term // the latest term in the log
	leaderAddress      string
	latestTermSeenAt   time.Time // when this coordinator learned of that term
	failureDetector    election.FailureDetector
	stopWatchingLeader context.CancelFunc // stops watching the leader; nil while none is watched
	lastPeerChange     election.CoordinatorPeerChange
	hasHeardLeader     bool // some leader has answered a check-in of this process

	lastTermAsLeader    consensus.Term // the last term in which this process led
	highestCampaignTerm consensus.Term // the highest term that this process has tried to take over
}

func (s *electionState) isWatchingLeader() bool { return s.stopWatchingLeader != nil }

func (s *electionState) highestKnownTerm() consensus.Term {
	return max(s.latestTerm, s.lastTermAsLeader)
}

// handleTermStarted handles a log entry that begins a term. It returns an error if another live coordinator uses this
// coordinator's address. Each of the two would mistake the other for its own dead predecessor, and depose it.
func (loop *eventLoop) handleTermStarted(n consensus.LeaderChanged) error {
	s := &loop.election
	s.latestTerm = n.Term
	s.leaderAddress = n.Leader
	s.latestTermSeenAt = time.Now()
	s.failureDetector = election.FailureDetector{}

	switch {
	// This process was deposed and is rereading old log entries. Wait for the later term, which follows in the
	// log.
	case n.Term <= s.lastTermAsLeader:
		loop.stopWatchingLeader()
		loop.c.routeCalls(nil, loop.storeOutageErr)
	case n.Leader != loop.c.config.Address:
		loop.logger.Info("another coordinator leads", "leader", n.Leader, "term", uint64(n.Term))
		if s.lastTermAsLeader > 0 || s.lastPeerChange == election.LastPeerLeft { // that coordinator has won against this process
			s.lastPeerChange = election.PeerDiscovered
		}
		// Gossip may never have reported the winner. An old term that is read during the start proves nothing, however.
		if s.lastTermAsLeader > 0 || s.hasHeardLeader {
			loop.c.checkIns.expectCheckIns(n.Leader)
		}
		loop.startWatchingLeader()
	// The term was begun at this address, but not by this process, which has been running since before then.
	case s.lastTermAsLeader > 0 && n.Term > s.highestCampaignTerm:
		return addressTakenError(n.Leader)
	// The leader was an earlier process at this same address. That process must be dead, so take over.
	default:
		loop.claimNextLeaderTerm()
	}
	return nil
}

// claimNextLeaderTerm asks the log to begin the next term with this coordinator as the leader.
func (loop *eventLoop) claimNextLeaderTerm() {
	loop.becomeCandidate()
	loop.durableLog.RequestLeadership(loop.election.latestTerm + 1)
}

// becomeCandidate makes calls wait until the outcome of a campaign is known, unless the store fails.
func (loop *eventLoop) becomeCandidate() {
	loop.stopWatchingLeader()
	loop.c.routeCalls(nil, loop.storeOutageErr)
	loop.election.highestCampaignTerm = max(loop.election.highestCampaignTerm, loop.election.latestTerm+1)
}

func (loop *eventLoop) stopWatchingLeader() {
	if loop.election.isWatchingLeader() {
		loop.election.stopWatchingLeader()
		loop.election.stopWatchingLeader = nil
	}
}

// startWatchingLeader redirects calls to the leader, and starts a goroutine that watches the leader's health.
func (loop *eventLoop) startWatchingLeader() {
	loop.stopWatchingLeader()
	address := loop.election.leaderAddress
	loop.c.routeCalls(nil, redirectToLeaderError(address))
	loop.handover.previousLeaderAddress = address

	ctx, cancel := context.WithCancel(context.Background())
	loop.election.stopWatchingLeader = cancel
	report := func(passed bool, lastEntry consensus.EntryNumber) {
		loop.c.enqueueInAnyRole(func() {
			if ctx.Err() == nil { // ignore a late result about an earlier leader
				liveness := loop.standbyReplica.State.LeaderLiveness
				loop.election.failureDetector.RecordHealthCheck(time.Since(loop.election.latestTermSeenAt), passed, liveness)
				if lastEntry > 0 {
					loop.election.hasHeardLeader = true
					loop.durableLog.HearLeader(lastEntry)
				}
				loop.routeCallsAfterHealthCheck(passed)
				loop.campaignIfLeaderLost()
			}
		})
	}
	loop.c.goroutines.tryGo(func() { loop.c.pollLeaderHealth(ctx, address, report) })
}

// routeCallsAfterHealthCheck decides how a standby responds to calls. A failed check alone doesn't stop it from
// redirecting them, because the standby may be the one that is cut off. However, if no worker reaches the leader either,
// a client would probably wait for that address in vain. With a damaged log the standby can't take over, so unless
// another coordinator leads, it reports the damage instead of letting clients wait.
func (loop *eventLoop) routeCallsAfterHealthCheck(passed bool) {
	s := &loop.election
	switch {
	case loop.isLogDamaged && !passed && loop.newerLeaderAddress() == "":
		loop.c.routeCalls(nil, loop.storeOutageErr)
	case s.failureDetector.SuspectsIsolation(time.Since(s.latestTermSeenAt), loop.standbyReplica.State.LeaderLiveness):
		loop.c.routeCalls(nil, isolatedLeaderError{s.leaderAddress})
	default:
		loop.c.routeCalls(nil, redirectToLeaderError(s.leaderAddress))
	}
}

// isolatedLeaderError is a standby's refusal of a call while its leader seems isolated. It redirects the client nowhere.
type isolatedLeaderError struct{ leaderAddress string }

func (e isolatedLeaderError) Error() string {
	return "this coordinator is a standby, and neither it nor any worker reaches the leader at " + e.leaderAddress +
		"; try another coordinator, or try again after the takeover"
}

func (e isolatedLeaderError) Unwrap() error {
	return &api.Error{Code: api.NotLeader, Message: e.Error()}
}

func redirectToLeaderError(address string) error {
	return &api.Error{Code: api.NotLeader, Leader: address, Message: "this coordinator is a standby; connect to the leader at " + address}
}

// recordWorkerAttachAttempt records that a worker has tried to attach while this coordinator stood by.
func (loop *eventLoop) recordWorkerAttachAttempt(worker string) {
	s := &loop.election
	s.failureDetector.RecordWorkerAttachAttempt(time.Since(s.latestTermSeenAt), worker)
}

// campaignIfLeaderLost starts a campaign if the watched leader is silent or isolated.
func (loop *eventLoop) campaignIfLeaderLost() {
	s := &loop.election
	verdict := s.failureDetector.JudgeLeader(time.Since(s.latestTermSeenAt), loop.durableLog.LeaderSilence())
	if !s.isWatchingLeader() || verdict == election.LeaderHealthy {
		return
	}

	loop.logger.Info("the leader is lost: this coordinator tries to take over", "leader", s.leaderAddress, "term", uint64(s.latestTerm), "reason", string(verdict))
	loop.becomeCandidate()
	loop.durableLog.TakeOverIfLogUnchanged()
}

// updateLeaderLivenessFact logs the facts by which standbys judge this leader, if they have changed. It also turns the
// log's heartbeats on or off, because they are needed only while there is a standby.
func (loop *eventLoop) updateLeaderLivenessFact() {
	l := loop.leader
	if l == nil || loop.durableLog == nil {
		return
	}

	l.advanceClock()
	// Counting visits every worker, and each new count is logged, so count only as often as the log has heartbeats.
	if l.now.Sub(l.workersCountedAt) >= consensus.HeartbeatInterval {
		l.heardWorkers = l.ledger.CountHeartbeatingWorkers(l.now)
		l.workersCountedAt = l.now
	}
	logged := l.ledger.State().LeaderLiveness
	next := election.ComputeLeaderLiveness(logged, loop.election.lastPeerChange, l.heardWorkers)
	loop.durableLog.SetHeartbeats(next.HasStandby)
	if next != logged {
		l.applyEvent(ledger.LivenessChanged{LeaderLiveness: next})
	}
	if election.ShouldLeaveGap(next, len(l.ledger.State().KnownWorkers), l.now.Sub(max(l.lastGapAt, l.termStartedAt))) {
		l.lastGapAt = l.now
		loop.durableLog.LeaveGap()
	}
}

// handleCoordinatorGossip handles gossip about another coordinator, and takes over if the leader has left. It ignores a
// reported death, because this coordinator may be the one that is cut off.
func (loop *eventLoop) handleCoordinatorGossip(m gossip.Member) {
	if m.Incarnation < loop.gossipMembers[m.Name].Incarnation {
		return
	}

	if !slices.Contains(m.GRPCAddresses, loop.c.config.Address) {
		loop.c.checkIns.trackPeer(m)
	}

	s := &loop.election
	hasLeaderLeft := m.State == gossip.Left && s.isWatchingLeader() && slices.Contains(m.GRPCAddresses, s.leaderAddress)
	hasStandbyLeft := m.State == gossip.Left && loop.leader != nil

	switch {
	case isLiveCoordinator(m) && m.LeaderTerm == 0:
		s.lastPeerChange = election.PeerDiscovered
	case (hasLeaderLeft || hasStandbyLeft) && len(loop.livePeerAddresses()) == 0:
		s.lastPeerChange = election.LastPeerLeft
	}
	loop.updateLeaderLivenessFact()

	if hasLeaderLeft {
		loop.logger.Info("the leader has left: this coordinator tries to take over", "leader", s.leaderAddress, "term", uint64(s.latestTerm))
		loop.claimNextLeaderTerm()
	}
}
