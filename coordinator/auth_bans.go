package coordinator

import (
	"context"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A ban locks out every caller whose credentials carry a certain name. The ledger logs the banned names, so that they
// survive a failover. The leader also copies them to Config.Bans, against which calls are checked, and sends them to
// the workers.

// maxBans is how many names can be banned at a time.
const maxBans = 10_000

// Ban bans a name, or lifts the ban. Standbys read the change from the log.
func (s *fleetService) Ban(ctx context.Context, r *pb.BanRequest) (*pb.BanResponse, error) {
	name := r.GetName()
	caller, usesTLS := identity.PeerFromContext(ctx)
	switch {
	case name == "" || len(name) > maxNameBytes:
		return nil, rpc.InvalidFieldf("name", "the name has %d bytes; it must have 1 to %d", len(name), maxNameBytes)
	case !usesTLS:
		return nil, rpc.Errorf(api.Conflict, "bans need certificates, and this coordinator has none: start it with --pki")
	case !r.GetLift() && slices.Contains(caller.BannableNames(), name):
		return nil, rpc.Errorf(api.Conflict, "banning %s would lock you out: use another operator's certificate", name)
	}

	return runOnEventLoopAsLeader(ctx, s.c, func(l *leader) (*pb.BanResponse, error) {
		banned := l.ledger.State().BannedCredentials
		switch {
		case r.GetLift() && !slices.Contains(banned, name):
			return nil, rpc.Errorf(api.NotFound, "%s is not banned; millrace admin ban --list shows the banned names", name)
		case !r.GetLift() && len(banned) >= maxBans:
			return nil, rpc.Errorf(api.Full, "%d names are banned already: unban names whose certificates have expired", maxBans)
		}

		l.applyEvent(ledger.NameBanned{Name: name, Banned: !r.GetLift()})
		bans := l.buildBansMessage()
		for _, attached := range l.sessions {
			l.getOrCreatePendingMessage(attached.worker, attached.id).Bans = bans
		}
		closedCount := s.c.config.Bans.SetBannedNames(l.ledger.State().BannedCredentials) // closes the connections of banned callers
		return &pb.BanResponse{Closed: uint32(closedCount)}, nil
	})
}

// buildBansMessage returns the message that makes workers end the kept processes of banned users.
func (l *leader) buildBansMessage() *workpb.Bans {
	return &workpb.Bans{Names: slices.Clone(l.ledger.State().BannedCredentials)}
}

// ListBans returns the banned names.
func (s *fleetService) ListBans(ctx context.Context, _ *pb.ListBansRequest) (*pb.ListBansResponse, error) {
	return runOnEventLoopAsLeader(ctx, s.c, func(l *leader) (*pb.ListBansResponse, error) {
		return &pb.ListBansResponse{Names: slices.Clone(l.ledger.State().BannedCredentials)}, nil
	})
}

// CheckLeaderAndBans returns nil if this coordinator is the leader and the caller is not banned. Services outside this
// package use it to check their callers. A standby can't make this check, because it may not know the latest bans.
func (c *Coordinator) CheckLeaderAndBans(ctx context.Context) error {
	_, err := c.requireLeader(ctx)
	return err
}
