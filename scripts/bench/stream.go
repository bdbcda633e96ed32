package main

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os/exec"
	"strconv"
	"sync/atomic"

	"google.golang.org/grpc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/gossip"
)

// newForgetful begins a fleet whose coordinator is a part of this process, and keeps
// no log.
func (b *bench) newForgetful() (*fleet, error) {
	var member *gossip.Gossip
	boss, err := coordinator.New(coordinator.Config{Leads: func(term uint64) { member.Lead(term) }})
	if err != nil {
		return nil, err
	}
	f, err := b.host(boss, func(server *grpc.Server) { boss.Register(server) })
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	member, err = gossip.Start(ctx, gossip.Config{
		Name: "forgetful", Role: gossip.Coordinator, Bind: "127.0.0.1:0", Addresses: []string{f.server}, Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		cancel()
		return nil, err
	}
	go member.Run(ctx)
	go boss.Run(ctx)
	stop := f.end
	f.gossip, f.end = member.Addr(), func() { cancel(); stop() }
	return f, nil
}

// newStreams begins one that has nothing but a bare stream to each of three processes.
func (b *bench) newStreams() (*fleet, error) {
	boss, err := coordinator.New(coordinator.Config{}) // for its options alone
	if err != nil {
		return nil, err
	}
	bare := &bareStream{}
	f, err := b.host(boss, func(server *grpc.Server) { pb.RegisterWorkerServiceServer(server, bare) })
	if err != nil {
		return nil, err
	}
	f.leased = func() (int64, error) { return bare.done.Load(), nil }
	for i := range 3 {
		cmd := exec.Command(b.program("baseline"), "stream", f.server)
		f.workers[strconv.Itoa(i)] = cmd
		err = errors.Join(err, cmd.Start())
	}
	return f, err
}

// host has this process serve a fleet on a free port of loopback.
func (b *bench) host(boss *coordinator.Coordinator, register func(*grpc.Server)) (*fleet, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	server := grpc.NewServer(boss.ServerOptions()...)
	register(server)
	go server.Serve(listener)
	f, err := b.fleet()
	f.server, f.end = listener.Addr().String(), server.Stop
	return f, err
}

// streamWindow is how many leases are under way on a bare stream: as many as wait
// at a worker at the most.
const streamWindow = 4096

// bareStream grants leases to whoever comes, without a thought: the messages are a
// session's, with all that a lease of an empty batch has in them, and nothing
// decides, remembers or runs anything.
type bareStream struct {
	pb.UnimplementedWorkerServiceServer
	done atomic.Int64
}

// Session answers outcomes by as many leases.
func (s *bareStream) Session(stream grpc.BidiStreamingServer[pb.SessionRequest, pb.SessionResponse]) error {
	var granted int64
	next := func(n int) (leases []*pb.Lease) {
		for range n {
			leases = append(leases, emptyLease(granted))
			granted++
		}
		return leases
	}
	answer := &pb.SessionResponse{Grants: next(streamWindow)}
	for {
		if err := stream.Send(answer); err != nil {
			return err
		}
		request, err := stream.Recv()
		if err != nil {
			return err
		}
		outcomes := request.GetOutcomes()
		s.done.Add(int64(len(outcomes)))
		answer = &pb.SessionResponse{Grants: next(len(outcomes))}
		for _, o := range outcomes {
			answer.Acks = append(answer.Acks, &pb.OutcomeAck{Fence: o.GetFence()})
		}
	}
}

// digest is as long as a context's.
const digest = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"

var source = &pb.Fragment{Extent: emptyBatches}

// emptyLease is a lease of an empty batch, as the coordinator grants it.
func emptyLease(at int64) *pb.Lease {
	return &pb.Lease{
		Fence: &pb.Fence{Log: 1 << 60, Term: 1, Lease: uint64(at + 1)}, Kind: pb.LeaseKind_LEASE_KIND_PROCESS, Context: digest,
		Range:  &pb.Range{Job: 1, Stage: 1, From: at, To: at + 1},
		Splits: []*pb.Split{{From: at, To: at + 1, Source: source}}, Batch: uint32(at + 1), Attempt: 1, Slots: 1,
	}
}
