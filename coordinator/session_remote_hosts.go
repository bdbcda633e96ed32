package coordinator

import (
	"context"
	"slices"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// RemoteHostService is like WorkerService, but serves the remote hosts that help the local worker named by
// Config.PlanningWorkerName. Hosts may not send a plan, because the local worker would then carry out that plan. The
// function check is called first for each request, and may refuse it.
func (c *Coordinator) RemoteHostService(check func(context.Context, *workpb.SessionRequest) error) workpb.WorkerServiceServer {
	return &remoteHostService{WorkerServiceServer: c.WorkerService(), checkRequest: check}
}

// AuthorizeHostStoreAccess authorizes a host's call to StoreService, by the same rules as a worker's call in a secured
// cluster.
func (c *Coordinator) AuthorizeHostStoreAccess(ctx context.Context, op remote.Op, object string, lease *workpb.LeaseProof) error {
	if isFromShufflePartner(lease) {
		return c.authorizeShufflePartner(ctx, op, object, lease)
	}
	if !c.signerForCaller(ctx, lease.GetWorker()).hasValidSignature(lease) {
		return rpc.Errorf(api.Forbidden, "a host needs a lease with a valid signature to %s %s", op, object)
	}
	l, err := c.requireLeader(ctx)
	if err != nil {
		return err
	}
	return l.authorizeStoreAccessByLease(ctx, lease, op, object)
}

// remoteHostService serves sessions like workerService, but filters each host's requests through a remoteHostStream.
type remoteHostService struct {
	workpb.WorkerServiceServer
	checkRequest func(context.Context, *workpb.SessionRequest) error
}

// Session serves a host's session.
func (h *remoteHostService) Session(stream workpb.WorkerService_SessionServer) error {
	return h.WorkerServiceServer.Session(remoteHostStream{
		WorkerService_SessionServer: stream,
		reassembler:                 &requestReassembler{sessionStream: stream},
		service:                     h,
	})
}

// remoteHostStream is a host's stream. It reassembles chunked requests itself, so that it can check their content.
type remoteHostStream struct {
	workpb.WorkerService_SessionServer
	reassembler *requestReassembler
	service     *remoteHostService
}

// Recv returns the next complete request. It fails if the request is not allowed for a host.
func (s remoteHostStream) Recv() (*workpb.SessionRequest, error) {
	request, err := s.reassembler.Recv()
	if err != nil {
		return nil, err
	}

	// Drop any chunk that is nested in the reassembled request, because its content would escape the checks.
	request.Chunk = nil

	hasPlan := func(o *workpb.Outcome) bool { return o.GetPlan() != nil }
	if slices.ContainsFunc(request.GetOutcomes(), hasPlan) || slices.ContainsFunc(request.GetAttach().GetOutcomes(), hasPlan) {
		return nil, rpc.Errorf(api.Forbidden, "a worker on an --ssh host may not send a job's plan")
	}
	return request, s.service.checkRequest(s.Context(), request)
}
