package coordinator

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// A standby watches the leader's health service, and takes over when that service stops confirming the leadership.
// If the old leader is in fact alive, the store breaks the tie. Only one of the two coordinators can write the
// next log entry, and the other becomes the standby.

const (
	// takeoverDelay is how long a standby waits for the leader's confirmation before it takes over. The delay
	// doubles after each short term, up to maxTakeoverDelay.
	takeoverDelay, maxTakeoverDelay = 500 * time.Millisecond, 20 * time.Second
	// shortTerm is the duration below which a leader's term counts as short. Short terms suggest that coordinators
	// keep deposing each other.
	shortTerm = 30 * time.Second
)

// standby is what a coordinator knows about the leadership.
type standby struct {
	term          consensus.Term // the latest term in the log
	leader        string
	since         time.Time
	takeoverDelay time.Duration
	stop          context.CancelFunc // stops watching the leader; nil while none is watched
	suspected     chan struct{}      // holds a token when gossip reports that the watched leader is dead

	led   consensus.Term // the last term in which this process led
	asked consensus.Term // the highest term that this process has tried to take over
}

// led handles the news that a coordinator leads a term. It returns an error if another live coordinator uses this
// coordinator's address. Each of the two would mistake the other for its own dead predecessor, and depose it.
func (o *owner) led(n consensus.Led) error {
	s := &o.standby
	s.term = n.Term
	s.leader = n.Leader
	s.since = time.Now()
	s.takeoverDelay = max(s.takeoverDelay, takeoverDelay)
	switch {
	// This process was deposed and is rereading old log entries. Wait for the later term, which follows in the
	// log.
	case n.Term <= s.led:
		o.unwatch()
		o.c.route(nil, o.stalled)
	case n.Leader != o.c.config.Address:
		o.logger.Info("another coordinator leads", "leader", n.Leader, "term", uint64(n.Term))
		o.watch()
	case s.led > 0 && n.Term > s.asked:
		return errAddressTaken(n.Leader)
	// The leader was an earlier process at this same address. That process must be dead, so take over.
	default:
		o.takeOver()
	}
	return nil
}

// takeOver asks the log to begin the next term with this coordinator as the leader. Calls wait until the outcome
// is known, unless the store fails.
func (o *owner) takeOver() {
	o.unwatch()
	o.c.route(nil, o.stalled)
	o.standby.asked = max(o.standby.asked, o.standby.term+1)
	o.log.Lead(o.standby.term + 1)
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
	o.standby.suspected = make(chan struct{}, 1)
	s := o.standby
	o.c.work.run(func() {
		defer cancel()
		if o.c.waitForLeaderLoss(ctx, s) {
			o.c.post(func() { o.leaderLost(s.term, "it does not respond as the leader") })
		}
	})
}

// leaderLost takes over from the lost leader of the given term, unless a later term has already begun.
func (o *owner) leaderLost(term consensus.Term, why string) {
	s := &o.standby
	if s.stop == nil || s.term != term {
		return
	}
	o.logger.Info("the leader is lost: this coordinator tries to take over", "leader", s.leader, "term", uint64(term), "reason", why)
	s.takeoverDelay = min(2*s.takeoverDelay, maxTakeoverDelay)
	if time.Since(s.since) > shortTerm {
		s.takeoverDelay = takeoverDelay
	}
	o.takeOver()
}

// checkLeaderGossip takes over if gossip says that the leader has left. If gossip says that the leader is dead,
// the standby first checks with the leader itself, because gossip is often wrong on a busy machine.
func (o *owner) checkLeaderGossip(m gossip.Member) {
	if !slices.Contains(m.Addresses, o.standby.leader) || m.Incarnation < o.members[m.Name].Incarnation {
		return
	}
	switch m.State {
	case gossip.Left:
		o.leaderLost(o.standby.term, "gossip reports that it left")
	case gossip.Dead:
		token(o.standby.suspected)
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
		state.Reason = fmt.Sprintf("%s leads; it takes over when that one stops answering as the leader for %v", s.leader, s.takeoverDelay)
		if !o.gossipsWith(s.leader) {
			state.Reason += ". Gossip doesn't know the leader, so a frozen one is noticed late: connect them with --join"
		}
	}
	return state
}

// gossipsWith reports whether gossip knows a member at an address.
func (o *owner) gossipsWith(address string) bool {
	for _, m := range o.members {
		if slices.Contains(m.Addresses, address) {
			return true
		}
	}
	return false
}
