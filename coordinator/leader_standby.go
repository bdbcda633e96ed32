package coordinator

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/election"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// This file is the shell around package election, which explains when a standby takes over.

// electionState is what a coordinator knows about the leadership.
type electionState struct {
	latestTerm      consensus.Term // the latest term in the log
	leaderAddress   string
	termSeenAt      time.Time // when this coordinator learned of that term
	failureDetector election.FailureDetector
	stopWatching    context.CancelFunc // stops watching the leader; nil while none is watched
	peerChange      election.PeerChange

	lastLedTerm         consensus.Term // the last term in which this process led
	highestCampaignTerm consensus.Term // the highest term that this process has tried to take over
}

// handleTermStarted handles the news that a coordinator leads a term. It returns an error if another live coordinator uses this
// coordinator's address. Each of the two would mistake the other for its own dead predecessor, and depose it.
func (loop *eventLoop) handleTermStarted(n consensus.LeaderChanged) error {
	s := &loop.election
	s.latestTerm = n.Term
	s.leaderAddress = n.Leader
	s.termSeenAt = time.Now()
	s.failureDetector = election.FailureDetector{}
	switch {
	// This process was deposed and is rereading old log entries. Wait for the later term, which follows in the
	// log.
	case n.Term <= s.lastLedTerm:
		loop.stopWatchingLeader()
		loop.c.routeCalls(nil, loop.stallErr)
	case n.Leader != loop.c.config.Address:
		loop.logger.Info("another coordinator leads", "leader", n.Leader, "term", uint64(n.Term))
		if s.lastLedTerm > 0 || s.peerChange == election.LastPeerLeft { // that coordinator has won against this process
			s.peerChange = election.PeerDiscovered
		}
		loop.startWatchingLeader()
	case s.lastLedTerm > 0 && n.Term > s.highestCampaignTerm:
		return addressTakenError(n.Leader)
	// The leader was an earlier process at this same address. That process must be dead, so take over.
	default:
		loop.claimNextTerm()
	}
	return nil
}

// claimNextTerm asks the log to begin the next term with this coordinator as the leader.
func (loop *eventLoop) claimNextTerm() {
	loop.becomeCandidate()
	loop.log.RequestLeadership(loop.election.latestTerm + 1)
}

// becomeCandidate makes calls wait until the outcome of a campaign is known, unless the store fails.
func (loop *eventLoop) becomeCandidate() {
	loop.stopWatchingLeader()
	loop.c.routeCalls(nil, loop.stallErr)
	loop.election.highestCampaignTerm = max(loop.election.highestCampaignTerm, loop.election.latestTerm+1)
}

func (loop *eventLoop) stopWatchingLeader() {
	if loop.election.stopWatching != nil {
		loop.election.stopWatching()
		loop.election.stopWatching = nil
	}
}

// startWatchingLeader redirects calls to the leader, and starts a goroutine that watches the leader's health.
func (loop *eventLoop) startWatchingLeader() {
	loop.stopWatchingLeader()
	loop.c.routeCalls(nil, &api.Error{
		Code: api.NotLeader, Leader: loop.election.leaderAddress, Message: "this coordinator stands by; the one at " + loop.election.leaderAddress + " leads: ask that one",
	})
	ctx, cancel := context.WithCancel(context.Background())
	loop.handover.previousLeaderAddress = loop.election.leaderAddress
	loop.election.stopWatching = cancel

	address := loop.election.leaderAddress
	report := func(passed bool) {
		loop.c.enqueueInAnyTerm(func() {
			if ctx.Err() == nil {
				loop.election.failureDetector.RecordHealthCheck(time.Since(loop.election.termSeenAt), passed)
				loop.campaignIfLeaderLost()
			}
		})
	}
	loop.c.goroutines.tryGo(func() { loop.c.pollLeaderHealth(ctx, address, report) })
}

// recordWorkerAttachAttempt records that a worker has tried to attach while this coordinator stood by.
func (loop *eventLoop) recordWorkerAttachAttempt() {
	loop.election.failureDetector.RecordWorkerCall(time.Since(loop.election.termSeenAt), loop.replica.State.LeaderLiveness)
}

// campaignIfLeaderLost starts a campaign if the watched leader is silent or isolated.
func (loop *eventLoop) campaignIfLeaderLost() {
	s := &loop.election
	verdict := s.failureDetector.JudgeLeader(time.Since(s.termSeenAt), loop.log.LeaderSilence(), loop.replica.State.LeaderLiveness)
	if s.stopWatching == nil || verdict == election.LeaderHealthy {
		return
	}
	loop.logger.Info("the leader is lost: this coordinator tries to take over", "leader", s.leaderAddress, "term", uint64(s.latestTerm), "reason", string(verdict))
	loop.becomeCandidate()
	loop.log.ChallengeLeader()
}

// recordLiveness brings the leader's heartbeats, and what the log says about the leader, up to date.
func (loop *eventLoop) recordLiveness() {
	l := loop.leader
	if l == nil || loop.log == nil {
		return
	}
	l.advanceClock()
	logged := l.ledger.State().LeaderLiveness
	next := election.NextLiveness(logged, loop.election.peerChange, l.ledger.HasHeartbeatingWorker(l.now))
	loop.log.SetHeartbeats(next.HasStandby)
	if next != logged {
		l.applyEvent(ledger.LivenessChanged{LeaderLiveness: next})
	}
}

// handleCoordinatorGossip handles gossip about another coordinator, and takes over if the leader has left. It ignores a
// reported death, because this coordinator may be the one that is cut off.
func (loop *eventLoop) handleCoordinatorGossip(m gossip.Member) {
	if m.Incarnation < loop.gossipMembers[m.Name].Incarnation {
		return
	}
	s := &loop.election
	hasLeaderLeft := m.State == gossip.Left && s.stopWatching != nil && slices.Contains(m.GRPCAddresses, s.leaderAddress)
	hasStandbyLeft := m.State == gossip.Left && loop.leader != nil

	switch {
	case isLiveCoordinator(m) && m.Term == 0:
		s.peerChange = election.PeerDiscovered
	case (hasLeaderLeft || hasStandbyLeft) && len(loop.livePeerAddresses()) == 0:
		s.peerChange = election.LastPeerLeft
	}
	loop.recordLiveness()

	if hasLeaderLeft {
		loop.logger.Info("the leader has left: this coordinator tries to take over", "leader", s.leaderAddress, "term", uint64(s.latestTerm))
		loop.claimNextTerm()
	}
}

// DescribeCoordinator returns this coordinator's state, whether it leads or not.
func (s *fleetService) DescribeCoordinator(ctx context.Context, r *pb.DescribeCoordinatorRequest) (*pb.DescribeCoordinatorResponse, error) {
	caller, _ := identity.PeerFromContext(ctx)
	if err := s.c.config.Bans.Check(caller); err != nil {
		return nil, err
	}
	if r.GetLeader() {
		return s.c.confirmedLeaderStatus(ctx)
	}
	if l := s.c.routing.Load().leader; l != nil && s.c.watchdog.hangDetected.Load() {
		c := &s.c.config
		return &pb.DescribeCoordinatorResponse{
			IsLeader: true,
			Term:     uint64(l.termFence.Term),
			Reason:   errEventLoopHung.Message,
			Version:  c.Version,
			Address:  c.Address,
		}, nil
	}
	state, err := callInAnyTerm(ctx, s.c, (*eventLoop).coordinatorStatus)
	return state, toClientError(err)
}

// confirmedLeaderStatus returns this coordinator's state once the log has confirmed that it leads, and an error
// otherwise. The confirmation is needed because an idle leader may be deposed without knowing it.
func (c *Coordinator) confirmedLeaderStatus(ctx context.Context) (*pb.DescribeCoordinatorResponse, error) {
	return callLoopAsLeader(ctx, c, func(*leader) (*pb.DescribeCoordinatorResponse, error) { return c.loop.coordinatorStatus(), nil })
}

// coordinatorStatus returns this coordinator's state: whether it leads, and if not, why it doesn't take over.
func (loop *eventLoop) coordinatorStatus() *pb.DescribeCoordinatorResponse {
	s := &loop.election
	state := &pb.DescribeCoordinatorResponse{
		IsLeader: loop.leader != nil,
		Term:     uint64(max(s.latestTerm, s.lastLedTerm)),
		Version:  loop.c.config.Version,
		Address:  loop.c.config.Address,
	}
	if log, entry := loop.logPosition(); entry > 0 {
		state.Log = log.String()
		state.Entry = uint64(entry)
	}
	switch {
	case loop.stallErr != nil:
		state.Reason = api.AsError(loop.stallErr).Message
	case loop.leader != nil:
	case s.stopWatching == nil:
		state.Reason = "it is reading the log, and takes over unless another coordinator leads"
	default:
		state.Reason = fmt.Sprintf("%s leads; this standby takes over if the leader is silent for %v", s.leaderAddress, election.LeaderSilenceTimeout)
		if !loop.replica.State.LeaderLiveness.HasStandby {
			state.Reason += ". The leader has not noticed this standby: connect them with --join"
		}
	}
	return state
}
