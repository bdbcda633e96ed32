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

// standby is what a coordinator knows about the leadership.
type standby struct {
	term     consensus.Term // the latest term in the log
	leader   string
	since    time.Time // when this coordinator learned of that term
	detector election.FailureDetector
	stop     context.CancelFunc // stops watching the leader; nil while none is watched
	peerNews election.PeerChange

	led   consensus.Term // the last term in which this process led
	asked consensus.Term // the highest term that this process has tried to take over
}

// led handles the news that a coordinator leads a term. It returns an error if another live coordinator uses this
// coordinator's address. Each of the two would mistake the other for its own dead predecessor, and depose it.
func (o *owner) led(n consensus.LeaderChanged) error {
	s := &o.standby
	s.term = n.Term
	s.leader = n.Leader
	s.since = time.Now()
	s.detector = election.FailureDetector{}
	switch {
	// This process was deposed and is rereading old log entries. Wait for the later term, which follows in the
	// log.
	case n.Term <= s.led:
		o.unwatch()
		o.c.route(nil, o.stalled)
	case n.Leader != o.c.config.Address:
		o.logger.Info("another coordinator leads", "leader", n.Leader, "term", uint64(n.Term))
		if s.led > 0 || s.peerNews == election.LastPeerLeft { // that coordinator has won against this process
			s.peerNews = election.PeerDiscovered
		}
		o.watch()
	case s.led > 0 && n.Term > s.asked:
		return errAddressTaken(n.Leader)
	// The leader was an earlier process at this same address. That process must be dead, so take over.
	default:
		o.takeOver()
	}
	return nil
}

// takeOver asks the log to begin the next term with this coordinator as the leader.
func (o *owner) takeOver() {
	o.becomeCandidate()
	o.log.RequestLeadership(o.standby.term + 1)
}

// becomeCandidate makes calls wait until the outcome of a campaign is known, unless the store fails.
func (o *owner) becomeCandidate() {
	o.unwatch()
	o.c.route(nil, o.stalled)
	o.standby.asked = max(o.standby.asked, o.standby.term+1)
}

func (o *owner) unwatch() {
	if o.standby.stop != nil {
		o.standby.stop()
		o.standby.stop = nil
	}
}

// watch redirects calls to the leader, and starts a goroutine that watches the leader's health.
func (o *owner) watch() {
	o.unwatch()
	o.c.route(nil, &api.Error{
		Code: api.NotLeader, Leader: o.standby.leader, Message: "this coordinator stands by; the one at " + o.standby.leader + " leads: ask that one",
	})
	ctx, cancel := context.WithCancel(context.Background())
	o.handover.from = o.standby.leader
	o.standby.stop = cancel

	address := o.standby.leader
	report := func(passed bool) {
		o.c.post(func() {
			if ctx.Err() == nil {
				o.standby.detector.RecordHealthCheck(time.Since(o.standby.since), passed)
				o.challengeLostLeader()
			}
		})
	}
	o.c.work.run(func() { o.c.checkLeaderHealth(ctx, address, report) })
}

// recordWorkerCall records that a worker has tried to attach while this coordinator stood by.
func (o *owner) recordWorkerCall() {
	o.standby.detector.RecordWorkerCall(time.Since(o.standby.since), o.replica.State.LeaderLiveness)
}

// challengeLostLeader starts a campaign if the watched leader is silent or isolated.
func (o *owner) challengeLostLeader() {
	s := &o.standby
	verdict := s.detector.JudgeLeader(time.Since(s.since), o.log.LeaderSilence(), o.replica.State.LeaderLiveness)
	if s.stop == nil || verdict == election.LeaderHealthy {
		return
	}
	o.logger.Info("the leader is lost: this coordinator tries to take over", "leader", s.leader, "term", uint64(s.term), "reason", string(verdict))
	o.becomeCandidate()
	o.log.ChallengeLeader()
}

// recordLiveness brings the leader's heartbeats, and what the log says about the leader, up to date.
func (o *owner) recordLiveness() {
	l := o.leader
	if l == nil || o.log == nil {
		return
	}
	l.tick()
	logged := l.ledger.State().LeaderLiveness
	next := election.NextLiveness(logged, o.standby.peerNews, l.ledger.HasHeartbeatingWorker(l.now))
	o.log.SetHeartbeats(next.HasStandby)
	if next != logged {
		l.step(ledger.LivenessChanged{LeaderLiveness: next})
	}
}

// observeCoordinator handles gossip about another coordinator, and takes over if the leader has left. It ignores a
// reported death, because this coordinator may be the one that is cut off.
func (o *owner) observeCoordinator(m gossip.Member) {
	if m.Incarnation < o.members[m.Name].Incarnation {
		return
	}
	s := &o.standby
	hasLeaderLeft := m.State == gossip.Left && s.stop != nil && slices.Contains(m.Addresses, s.leader)
	hasStandbyLeft := m.State == gossip.Left && o.leader != nil

	switch {
	case isLiveCoordinator(m) && m.Term == 0:
		s.peerNews = election.PeerDiscovered
	case (hasLeaderLeft || hasStandbyLeft) && len(o.peers()) == 0:
		s.peerNews = election.LastPeerLeft
	}
	o.recordLiveness()

	if hasLeaderLeft {
		o.logger.Info("the leader has left: this coordinator tries to take over", "leader", s.leader, "term", uint64(s.term))
		o.takeOver()
	}
}

// DescribeCoordinator returns this coordinator's state, whether it leads or not.
func (s *fleetService) DescribeCoordinator(ctx context.Context, r *pb.DescribeCoordinatorRequest) (*pb.DescribeCoordinatorResponse, error) {
	caller, _ := identity.PeerOf(ctx)
	if err := s.c.config.Bans.Check(caller); err != nil {
		return nil, err
	}
	if r.GetLeader() {
		return s.c.describeLeader(ctx)
	}
	if l := s.c.routing.Load().leader; l != nil && s.c.watchdog.expired.Load() {
		c := &s.c.config
		return &pb.DescribeCoordinatorResponse{
			IsLeader: true,
			Term:     uint64(l.fence.Term),
			Reason:   errHung.Message,
			Version:  c.Version,
			Address:  c.Address,
		}, nil
	}
	state, err := inspect(ctx, s.c, (*owner).describe)
	return state, clientError(err)
}

// describeLeader returns this coordinator's state once the log has confirmed that it leads, and an error
// otherwise. The confirmation is needed because an idle leader may be deposed without knowing it.
func (c *Coordinator) describeLeader(ctx context.Context) (*pb.DescribeCoordinatorResponse, error) {
	return askLeader(ctx, c, func(*leader) (*pb.DescribeCoordinatorResponse, error) { return c.owner.describe(), nil })
}

// describe returns this coordinator's state: whether it leads, and if not, why it doesn't take over.
func (o *owner) describe() *pb.DescribeCoordinatorResponse {
	s := &o.standby
	state := &pb.DescribeCoordinatorResponse{
		IsLeader: o.leader != nil,
		Term:     uint64(max(s.term, s.led)),
		Version:  o.c.config.Version,
		Address:  o.c.config.Address,
	}
	if log, entry := o.position(); entry > 0 {
		state.Log = log.String()
		state.Entry = uint64(entry)
	}
	switch {
	case o.stalled != nil:
		state.Reason = api.AsError(o.stalled).Message
	case o.leader != nil:
	case s.stop == nil:
		state.Reason = "it is reading the log, and takes over unless another coordinator leads"
	default:
		state.Reason = fmt.Sprintf("%s leads; this standby takes over if the leader is silent for %v", s.leader, election.LeaderSilenceTimeout)
		if !o.replica.State.LeaderLiveness.HasStandby {
			state.Reason += ". The leader has not noticed this standby: connect them with --join"
		}
	}
	return state
}
