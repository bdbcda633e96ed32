package coordinator

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// An operator drains the leader to replace it without waiting for a failure. The leader writes a log entry, waits until
// a standby has read that entry, and then exits. The standby takes over when gossip reports the exit.
//
// Waiting for the entry proves that the standby shares the leader's store. Comparing the log names is not enough,
// because the standby may be using a copy of the store, which has the same log name.

// standbyCatchUpTimeout is how long a standby may take to read the leader's latest entry.
const standbyCatchUpTimeout = 15 * time.Second

// DrainCoordinator ends this coordinator's process, provided that a standby has caught up with the log.
func (s *fleetService) DrainCoordinator(ctx context.Context, r *pb.DrainCoordinatorRequest) (*pb.DrainCoordinatorResponse, error) {
	if r.GetAddress() == "" || r.GetTerm() == 0 {
		return nil, rpc.InvalidFieldf("address", "the request names no leader: give the address and the term that DescribeCoordinator reports")
	}

	c := s.c
	// runOnEventLoopAsLeader also writes a log entry, which the standby must then read.
	peers, err := runOnEventLoopAsLeader(ctx, c, func(*leader) ([]string, error) { return c.loop.livePeerAddresses(), nil })
	if err != nil {
		return nil, err
	}
	own, err := c.confirmedLeaderStatus(ctx)
	if err != nil {
		return nil, err
	}

	// Drain only the leader that the request names, so that a repeated request doesn't drain its successor too.
	namesThisLeader := r.GetAddress() == own.GetAddress()
	switch {
	case !namesThisLeader && r.GetTerm() < own.GetTerm(): // the client is retrying, because the first response was lost
		return &pb.DrainCoordinatorResponse{Ends: r.GetAddress(), Next: own.GetAddress()}, nil
	case !namesThisLeader || r.GetTerm() != own.GetTerm():
		return nil, rpc.Errorf(api.Conflict, "the leader has changed: %s leads in term %d, and was not drained; check with millrace admin coordinators, and drain it if you still want to",
			own.GetAddress(), own.GetTerm())
	}

	next, err := c.findCaughtUpStandby(ctx, peers, own)
	if err != nil {
		return nil, err
	}
	c.config.Logger.Info("this coordinator is drained", "next", next)
	// OnDrained lets running calls finish, so the client still receives the response.
	c.config.OnDrained()
	return &pb.DrainCoordinatorResponse{Ends: own.GetAddress(), Next: next}, nil
}

// handoverStatus lets monitoring tell a drained leader from a dead one, since both leave the cluster with one standby
// fewer. No decision depends on it.
type handoverStatus struct {
	previousLeaderAddress string // the address of the leader that this coordinator last stood by for
	wasLastChangeHandover bool   // that leader's orderly exit is the latest change among the coordinators
}

// recordLeaderHandover updates loop.handover with a change that gossip reports. It compares m with the previous state,
// so it must be called before m is saved in loop.gossipMembers.
func (loop *eventLoop) recordLeaderHandover(m gossip.Member) {
	knownIncarnation := loop.gossipMembers[m.Name].Incarnation
	if m.Role != gossip.Coordinator || m.Incarnation < knownIncarnation {
		return
	}

	joined := m.State == gossip.Alive && m.Incarnation > knownIncarnation
	switch {
	case m.State == gossip.Left:
		loop.handover.wasLastChangeHandover = slices.Contains(m.GRPCAddresses, loop.handover.previousLeaderAddress)
	case joined && loop.leader != nil:
		loop.handover = handoverStatus{} // if the previous leader has returned, it is now an ordinary standby
	case joined || m.State == gossip.Dead:
		loop.handover.wasLastChangeHandover = false
	}
}

// livePeerAddresses returns the addresses of the other live coordinators.
func (loop *eventLoop) livePeerAddresses() (addresses []string) {
	for _, name := range slices.Sorted(maps.Keys(loop.gossipMembers)) {
		if m := loop.gossipMembers[name]; isLiveCoordinator(m) && !slices.Contains(m.GRPCAddresses, loop.c.config.Address) {
			addresses = append(addresses, m.GRPCAddresses[0])
		}
	}
	return addresses
}

func isLiveCoordinator(m gossip.Member) bool {
	return m.Role == gossip.Coordinator && m.State == gossip.Alive && len(m.GRPCAddresses) > 0
}

// findCaughtUpStandby returns the first peer that has caught up with the leader's log. If there is none, the error says
// for each peer why it can't take over.
func (c *Coordinator) findCaughtUpStandby(ctx context.Context, peers []string, leader *pb.DescribeCoordinatorResponse) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, standbyCatchUpTimeout)
	defer cancel()

	type verdict struct {
		address string
		err     error
	}
	verdicts := make(chan verdict, len(peers))
	for _, address := range peers {
		started := c.goroutines.tryGo(func() {
			verdicts <- verdict{address: address, err: c.awaitStandbyCatchUp(ctx, address, leader)}
		})
		if !started {
			return "", errStopped
		}
	}

	var reasons strings.Builder
	for range peers {
		select {
		case v := <-verdicts:
			if v.err == nil {
				return v.address, nil
			}
			fmt.Fprintf(&reasons, "; the one at %s %v", v.address, v.err)
		case <-c.loopStopped:
			return "", errStopped
		}
	}
	return "", rpc.Errorf(api.Conflict, "no other coordinator can take over%s: start one with the same store (--store, --join), or stop this one, and its jobs will wait until it restarts", &reasons)
}

// awaitStandbyCatchUp waits until the coordinator at an address has read the log as far as the leader has. The error's
// text has no subject ("does not answer"), so that the caller can put the coordinator's name in front of it.
func (c *Coordinator) awaitStandbyCatchUp(ctx context.Context, address string, leader *pb.DescribeCoordinatorResponse) error {
	conn, err := dialPeer(address, c.config.PeerDialOptions)
	if err != nil {
		return fmt.Errorf("has an invalid address (%w)", err)
	}
	defer conn.Close()

	lastErr := errors.New("does not answer")
	for {
		peer, err := pb.NewFleetServiceClient(conn).DescribeCoordinator(ctx, &pb.DescribeCoordinatorRequest{})
		hasOtherLog := peer.GetLog() != "" && peer.GetLog() != leader.GetLog()
		switch {
		// Check for the code Timeout too, because gRPC may notice the deadline before ctx does.
		case err != nil && ctx.Err() == nil && api.CodeOf(err) != api.Timeout:
			return fmt.Errorf("does not answer (%w)", api.AsError(err))
		case err != nil:
			return lastErr
		case peer.GetIsLeader() || hasOtherLog:
			return errors.New("uses a different store")
		case peer.GetTerm() == leader.GetTerm() && peer.GetEntry() >= leader.GetEntry():
			return nil
		default:
			lastErr = fmt.Errorf("has read the log to entry %d of %d, so its store is failing, or is a copy of the leader's", peer.GetEntry(), leader.GetEntry())
		}

		if err := sleep.For(ctx, peerPollInterval); err != nil {
			return lastErr
		}
	}
}
