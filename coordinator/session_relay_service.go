package coordinator

import (
	"context"
	"fmt"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/cluster/relay"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// relayPairMemoryBytes is the memory needed for a pair of relay calls: an executor's call and the matching call
	// from the stream's driver.
	relayPairMemoryBytes = 2 * (streamWindowBytes + relay.MemoryBytesPerCall)
	// relayLeaseCheckInterval is how often an executor's lease is checked. So an executor may still receive records for
	// this long after its lease has ended.
	relayLeaseCheckInterval = 5 * time.Second
)

// relayService connects the driver of a stream, which reads its input, with the executors that process the records.
// Each side makes a Relay call, whose first message proves that the caller holds a lease of the stream. The relayed
// records don't pass through the event loop.
type relayService struct {
	workpb.UnimplementedRelayServiceServer
	c *Coordinator
}

// Relay serves one relay call. If the call is still open when the leader's term ends, it ends too.
func (s *relayService) Relay(stream workpb.RelayService_RelayServer) error {
	ctx, end := context.WithCancelCause(stream.Context())
	defer end(nil)
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return err
	}
	stopWatchingTerm := context.AfterFunc(l.leaderTermCtx, func() { end(context.Cause(l.leaderTermCtx)) })
	defer stopWatchingTerm()

	first, err := stream.Recv()
	if err != nil {
		return err
	}
	lease := first.GetProof()
	if !s.c.signerForCaller(ctx, lease.GetWorker()).hasValidSignature(lease) {
		return rpc.Errorf(api.Forbidden, "the relay needs a lease with a valid signature; all coordinators must have the same --lease-key-file")
	}
	if err := l.authorizeRelay(ctx, lease); err != nil {
		return err
	}

	// Reserve the memory for both the executor's and the driver's call when the executor calls. Otherwise waiting
	// executors could use up the memory that their driver needs.
	if lease.GetKind() == pb.LeaseKind_LEASE_KIND_EXECUTE {
		payer := fmt.Sprint("stream ", lease.GetRange().GetJob())
		if err := s.c.dataTransferMemory.Acquire(ctx, payer, relayPairMemoryBytes); err != nil {
			return toClientError(err)
		}
		defer s.c.dataTransferMemory.Release(payer, relayPairMemoryBytes)
		s.c.goroutines.tryGo(func() { end(l.awaitLeaseEnd(ctx, lease)) })
	}

	return toClientError(l.relayServer.Serve(ctx, lease, stream))
}

// authorizeRelay returns an error unless the given lease belongs to a stream, and the worker currently holds it.
func (l *leader) authorizeRelay(ctx context.Context, lease *workpb.LeaseProof) error {
	return l.checkOnEventLoop(ctx, func() error {
		job, kind, held := l.ledger.LookupStreamLease(model.WorkerID(lease.GetWorker()), model.FenceFromProto(lease.GetFence()))
		if !held || uint64(job) != lease.GetRange().GetJob() || kind != lease.GetKind() {
			return rpc.Errorf(api.NotFound, "the lease has ended, or does not belong to a streaming job")
		}
		return nil
	})
}

// awaitLeaseEnd blocks until an executor's lease ends or ctx is cancelled, and then returns an error.
func (l *leader) awaitLeaseEnd(ctx context.Context, lease *workpb.LeaseProof) error {
	for {
		if err := sleep.For(ctx, relayLeaseCheckInterval); err != nil {
			return err
		}
		if err := l.authorizeRelay(ctx, lease); err != nil {
			return err
		}
	}
}
