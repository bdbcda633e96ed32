package coordinator

import (
	"context"
	"fmt"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/election"
	"github.com/millrace/millrace/internal/cluster/identity"
)

// DescribeCoordinator returns this coordinator's state, whether it leads or not.
func (s *fleetService) DescribeCoordinator(ctx context.Context, r *pb.DescribeCoordinatorRequest) (*pb.DescribeCoordinatorResponse, error) {
	caller, _ := identity.PeerFromContext(ctx)
	if err := s.c.config.Bans.Check(caller); err != nil {
		return nil, err
	}

	if r.GetLeader() {
		return s.c.confirmedLeaderStatus(ctx)
	}

	// A hung event loop would never run the call, so respond without it.
	if l := s.c.callRouting.Load().leader; l != nil && s.c.watchdog.hangDetected.Load() {
		return &pb.DescribeCoordinatorResponse{
			IsLeader: true,
			Term:     uint64(l.leaderTermFence.Term),
			Reason:   errEventLoopHung.Message,
			Version:  s.c.config.Version,
			Address:  s.c.config.Address,
		}, nil
	}

	status, err := runOnEventLoopInAnyRole(ctx, s.c, (*eventLoop).coordinatorStatus)
	return status, toClientError(err)
}

// confirmedLeaderStatus returns this coordinator's state once the log has confirmed that it leads, and an error
// otherwise. The confirmation is needed because an idle leader may be deposed without knowing it.
func (c *Coordinator) confirmedLeaderStatus(ctx context.Context) (*pb.DescribeCoordinatorResponse, error) {
	return runOnEventLoopAsLeader(ctx, c, func(*leader) (*pb.DescribeCoordinatorResponse, error) {
		return c.loop.coordinatorStatus(), nil
	})
}

// coordinatorStatus returns this coordinator's state: whether it leads, and if not, why it doesn't take over.
func (loop *eventLoop) coordinatorStatus() *pb.DescribeCoordinatorResponse {
	s := &loop.election
	status := &pb.DescribeCoordinatorResponse{
		IsLeader: loop.leader != nil,
		Term:     uint64(s.highestKnownTerm()),
		Version:  loop.c.config.Version,
		Address:  loop.c.config.Address,
	}
	if log, entry := loop.logPosition(); entry > 0 {
		status.Log = log.String()
		status.Entry = uint64(entry)
	}

	switch {
	case loop.storeOutageErr != nil:
		status.Reason = api.AsError(loop.storeOutageErr).Message
	case loop.leader != nil:
		// A healthy leader has nothing to explain.
	case !s.isWatchingLeader():
		status.Reason = "it is reading the log, and takes over unless another coordinator leads"
	default:
		status.Reason = fmt.Sprintf("%s leads; this standby takes over if the leader is silent for %v", s.leaderAddress, election.LeaderSilenceTimeout)
		if !loop.standbyReplica.State.LeaderLiveness.HasStandby {
			status.Reason += ". The leader has not noticed this standby: connect them with --join"
		}
	}
	return status
}
