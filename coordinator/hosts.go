package coordinator

import (
	"context"
	"slices"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
)

// HostService is WorkerService for the hosts that help Config.Planner. A host can't change a plan, which the
// planner would carry out. Check sees each request first, and may refuse it.
func (c *Coordinator) HostService(check func(context.Context, *pb.SessionRequest) error) pb.WorkerServiceServer {
	return &hostService{c.WorkerService(), check}
}

type hostService struct {
	pb.WorkerServiceServer
	check func(context.Context, *pb.SessionRequest) error
}

// Session serves a host's session.
func (h *hostService) Session(stream pb.WorkerService_SessionServer) error {
	return h.WorkerServiceServer.Session(hostStream{stream, h})
}

type hostStream struct {
	pb.WorkerService_SessionServer
	service *hostService
}

// Recv returns the next whole request, if a host may send it.
func (s hostStream) Recv() (*pb.SessionRequest, error) {
	request, err := receiveWhole(s.WorkerService_SessionServer)
	if err != nil {
		return nil, err
	}
	request.Piece = nil // pieces within pieces would escape the checks
	hasPlan := func(o *pb.Outcome) bool { return o.GetPlan() != nil }
	if slices.ContainsFunc(request.GetOutcomes(), hasPlan) || slices.ContainsFunc(request.GetAttach().GetOutcomes(), hasPlan) {
		return nil, api.Errorf(api.Forbidden, "a host may not plan")
	}
	return request, s.service.check(s.Context(), request)
}
