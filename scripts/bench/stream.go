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
	"github.com/millrace/millrace/internal/cluster/gossip"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// startWithoutLog starts a cluster whose coordinator runs in this process and keeps its state only in
// memory.
func (b *bench) startWithoutLog() (*cluster, error) {
	var member *gossip.Gossip
	coord, err := coordinator.New(coordinator.Config{OnLeadershipChange: func(term uint64, log gossip.LogName) {
		member.AnnounceLeadership(term, log)
	}})
	if err != nil {
		return nil, err
	}
	c, err := b.serveHere(coord, func(server *grpc.Server) { coord.Register(server) })
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(context.Background())
	member, err = gossip.Start(ctx, gossip.Config{
		Name: "no-log", Role: gossip.Coordinator, BindAddress: "127.0.0.1:0", GRPCAddresses: []string{c.server}, Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		cancel()
		return nil, err
	}
	go member.Run(ctx)
	go coord.Run(ctx)
	stop := c.stopLocal
	c.gossip, c.stopLocal = member.AdvertisedAddress(), func() { cancel(); stop() }
	return c, nil
}

// startBareStreams starts three processes that exchange lease messages with this process over plain gRPC
// streams. With no coordinator or worker involved, this measures the cost of gRPC alone.
func (b *bench) startBareStreams() (*cluster, error) {
	coord, err := coordinator.New(coordinator.Config{}) // never run; it only provides the gRPC server options
	if err != nil {
		return nil, err
	}
	bare := &bareStream{}
	c, err := b.serveHere(coord, func(server *grpc.Server) { workpb.RegisterWorkerServiceServer(server, bare) })
	if err != nil {
		return nil, err
	}
	c.leased = func() (int64, error) { return bare.done.Load(), nil }
	for i := range 3 {
		cmd := exec.Command(b.program("baseline"), "stream", c.server)
		c.workers[strconv.Itoa(i)] = cmd
		err = errors.Join(err, cmd.Start())
	}
	return c, err
}

// serveHere starts a gRPC server in this process, on a free loopback port. It uses the server options of
// coord.
func (b *bench) serveHere(coord *coordinator.Coordinator, register func(*grpc.Server)) (*cluster, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	server := grpc.NewServer(coord.ServerOptions()...)
	register(server)
	go server.Serve(listener)
	c, err := b.newCluster()
	c.server = listener.Addr().String()
	c.stopLocal = server.Stop
	return c, err
}

// streamWindow is the number of unanswered leases that bareStream keeps on each stream. It equals the
// maximum length of a real worker's queue.
const streamWindow = 4096

// bareStream imitates a coordinator that grants leases without any scheduling or bookkeeping. It sends the same
// messages that a real coordinator sends for empty batches.
type bareStream struct {
	workpb.UnimplementedWorkerServiceServer
	done atomic.Int64
}

// Session grants one new lease for each lease that the client reports as done.
func (s *bareStream) Session(stream grpc.BidiStreamingServer[workpb.SessionRequest, workpb.SessionResponse]) error {
	var granted int64
	next := func(n int) (leases []*workpb.Lease) {
		for range n {
			leases = append(leases, emptyLease(granted))
			granted++
		}
		return leases
	}
	answer := &workpb.SessionResponse{Grants: next(streamWindow)}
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
		answer = &workpb.SessionResponse{Grants: next(len(outcomes))}
		for _, o := range outcomes {
			answer.Acks = append(answer.Acks, &workpb.OutcomeAck{Fence: o.GetFence()})
		}
	}
}

// digest stands in for the SHA-256 hash by which a lease refers to its job, so that messages have a
// realistic size.
const digest = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"

var source = &workpb.Fragment{Extent: emptyBatches}

// emptyLease returns the lease that a coordinator would grant for an empty batch.
func emptyLease(at int64) *workpb.Lease {
	return &workpb.Lease{
		Fence: &workpb.Fence{LogId: 1 << 60, Term: 1, LeaseNumber: uint64(at + 1)},
		Kind:  pb.LeaseKind_LEASE_KIND_PROCESS, ContextDigest: digest,
		Range:  &pb.Range{Job: 1, Stage: 1, From: at, To: at + 1},
		Splits: []*workpb.Split{{From: at, To: at + 1, Source: source}}, Batch: uint32(at + 1), Attempt: 1, Slots: 1,
	}
}
