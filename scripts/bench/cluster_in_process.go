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

// This file provides the two reference points of the benchmark "leases". A coordinator that keeps its state in memory
// shows what the log costs, and a fake coordinator that only exchanges the same messages shows what gRPC costs.

// startInMemoryCluster starts a cluster whose coordinator runs in this process and keeps its state only in
// memory.
func (b *bench) startInMemoryCluster() (*cluster, error) {
	var member *gossip.Gossip
	coord, err := coordinator.New(coordinator.Config{OnLeadershipChange: func(term uint64, log gossip.LogName) {
		member.AnnounceLeadership(term, log)
	}})
	if err != nil {
		return nil, err
	}

	c, err := b.serveInProcess(coord, func(server *grpc.Server) { coord.Register(server) })
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithCancel(context.Background())
	member, err = gossip.Start(ctx, gossip.Config{
		Name: "no-log", Role: gossip.Coordinator, BindAddress: "127.0.0.1:0", GRPCAddresses: []string{c.serverAddress}, Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		cancel()
		return nil, err
	}

	go member.Run(ctx)
	go coord.Run(ctx)
	stop := c.stopInProcessParts
	c.gossipAddress, c.stopInProcessParts = member.AdvertisedAddress(), func() { cancel(); stop() }
	return c, nil
}

// startGRPCBaseline starts three processes that exchange lease messages with this process over plain gRPC
// streams. With no coordinator or worker involved, this measures the cost of gRPC alone.
func (b *bench) startGRPCBaseline() (*cluster, error) {
	coord, err := coordinator.New(coordinator.Config{}) // never run; it only provides the gRPC server options
	if err != nil {
		return nil, err
	}

	bare := &fakeCoordinator{}
	c, err := b.serveInProcess(coord, func(server *grpc.Server) { workpb.RegisterWorkerServiceServer(server, bare) })
	if err != nil {
		return nil, err
	}

	c.countFinishedLeases = func() (int64, error) { return bare.finishedLeases.Load(), nil }
	for i := range 3 {
		cmd := exec.Command(b.binaryPath("baseline"), "stream", c.serverAddress)
		c.workersByName[strconv.Itoa(i)] = cmd
		err = errors.Join(err, cmd.Start())
	}
	return c, err
}

// serveInProcess starts a gRPC server in this process, on a free loopback port. It uses the server options of
// coord.
func (b *bench) serveInProcess(coord *coordinator.Coordinator, register func(*grpc.Server)) (*cluster, error) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	server := grpc.NewServer(append(coord.ServerOptions(), coord.CredentialsOption(nil))...)
	register(server)
	go server.Serve(listener)
	c, err := b.newCluster()
	c.serverAddress = listener.Addr().String()
	c.stopInProcessParts = server.Stop
	return c, err
}

// maxOutstandingLeases is the number of unanswered leases that fakeCoordinator keeps on each stream. It equals the
// maximum length of a real worker's queue.
const maxOutstandingLeases = 4096

// fakeCoordinator imitates a coordinator that grants leases without any scheduling or bookkeeping. It sends the same
// messages that a real coordinator sends for empty batches.
type fakeCoordinator struct {
	workpb.UnimplementedWorkerServiceServer
	finishedLeases atomic.Int64
}

// Session grants one new lease for each lease that the client reports as done.
func (s *fakeCoordinator) Session(stream grpc.BidiStreamingServer[workpb.SessionRequest, workpb.SessionResponse]) error {
	var granted int64
	next := func(n int) (leases []*workpb.Lease) {
		for range n {
			leases = append(leases, emptyBatchLease(granted))
			granted++
		}
		return leases
	}
	response := &workpb.SessionResponse{Grants: next(maxOutstandingLeases)}
	for {
		if err := stream.Send(response); err != nil {
			return err
		}
		request, err := stream.Recv()
		if err != nil {
			return err
		}
		outcomes := request.GetOutcomes()
		s.finishedLeases.Add(int64(len(outcomes)))
		response = &workpb.SessionResponse{Grants: next(len(outcomes))}
		for _, o := range outcomes {
			response.Acks = append(response.Acks, &workpb.OutcomeAck{Fence: o.GetFence()})
		}
	}
}

// fakeJobDigest stands in for the SHA-256 hash by which a lease refers to its job, so that messages have a
// realistic size.
const fakeJobDigest = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"

var fakeFragment = &workpb.Fragment{Extent: emptyBatchCount}

// emptyBatchLease returns the lease that a coordinator would grant for an empty batch.
func emptyBatchLease(at int64) *workpb.Lease {
	return &workpb.Lease{
		Fence: &workpb.Fence{LogId: 1 << 60, Term: 1, LeaseNumber: uint64(at + 1)},
		Kind:  pb.LeaseKind_LEASE_KIND_PROCESS, ContextDigest: fakeJobDigest,
		Range:  &pb.Range{Job: 1, Stage: 1, From: at, To: at + 1},
		Splits: []*workpb.Split{{From: at, To: at + 1, Source: fakeFragment}}, Batch: uint32(at + 1), Attempt: 1, Slots: 1,
	}
}
