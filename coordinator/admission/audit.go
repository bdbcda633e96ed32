package admission

import (
	"context"
	"fmt"
	"path"
	"strings"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/cluster/telemetry"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// isMutatingMethod is the set of methods that change the state of a cluster. They are audited.
var isMutatingMethod = map[string]bool{
	pb.JobService_SubmitJob_FullMethodName:          true,
	pb.JobService_SubmitLargeJob_FullMethodName:     true,
	pb.JobService_StartJob_FullMethodName:           true,
	pb.JobService_CancelJob_FullMethodName:          true,
	pb.JobService_PauseJob_FullMethodName:           true,
	pb.JobService_ResumeJob_FullMethodName:          true,
	pb.JobService_UpdateJob_FullMethodName:          true,
	pb.JobService_RemoveJob_FullMethodName:          true,
	pb.JobService_ConfirmResult_FullMethodName:      true,
	pb.JobService_RemoveBookmark_FullMethodName:     true,
	pb.JobService_DropDeadLetters_FullMethodName:    true,
	pb.JobService_RetryJob_FullMethodName:           true,
	pb.FleetService_DrainCoordinator_FullMethodName: true,
	pb.FleetService_DrainWorkers_FullMethodName:     true,
	pb.FleetService_CordonWorkers_FullMethodName:    true,
	pb.FleetService_UncordonWorkers_FullMethodName:  true,
	pb.FleetService_ScalePool_FullMethodName:        true,
	pb.FleetService_Ban_FullMethodName:              true,
	pb.IdentityService_CreateToken_FullMethodName:   true,
}

// IsReadOnlyCall reports whether ctx belongs to a call that doesn't change the cluster's state.
func IsReadOnlyCall(ctx context.Context) bool {
	method, isCall := grpc.Method(ctx)
	return isCall && !isMutatingMethod[method]
}

// maxAuditSubjectBytes limits the length of the subject in a line of the audit log, in bytes.
const maxAuditSubjectBytes = 200

// writeAuditLog logs a call that changes something, whether it succeeded or not.
func (g *Gate) writeAuditLog(ctx context.Context, method string, request, response any, err error) {
	// Like its appends, a stream's confirmations are part of its flow of data, and would flood the log.
	if r, ok := request.(*pb.ConfirmResultRequest); ok && len(r.GetResumeToken()) > 0 && err == nil {
		return
	}

	result := "OK"
	if err != nil {
		result = api.CodeOf(err).String()
	}
	caller := "" // stays empty without TLS, because the caller is then unknown
	if p, ok := identity.PeerFromContext(ctx); ok {
		caller = p.Name
	}
	subject := protocol.Truncate(formatAuditSubject(request, response), maxAuditSubjectBytes)

	g.logger.Info(telemetry.AuditMessage,
		"who", caller, "call", path.Base(method), "what", subject, "from", remoteAddress(ctx), "result", result)
}

// AuditWaitingSubmission logs an accepted submission whose call goes on to wait for its job, in place of the line at the
// end of the call. The job continues if the call breaks or the leader dies, and that line would then lack the job's ID,
// or never be written. The call may have ended already.
func (g *Gate) AuditWaitingSubmission(ctx context.Context, jobID string) {
	if call, ok := ctx.Value(admittedCallKey{}).(*admittedCall); ok {
		call.isAudited.Store(true)
	}
	g.writeAuditLog(ctx, pb.JobService_SubmitJob_FullMethodName, nil, &pb.SubmitJobResponse{Job: &pb.Job{Id: jobID}}, nil)
}

// auditedStream is a stream that keeps its response for the audit log.
type auditedStream struct {
	grpc.ServerStream
	response any
}

// SendMsg records and sends the response.
func (s *auditedStream) SendMsg(m any) error {
	s.response = m
	return s.ServerStream.SendMsg(m)
}

// formatAuditSubject returns the subject of a call for the audit log: the job, the workers, the pool or the name that
// it affects.
func formatAuditSubject(request, response any) string {
	// Prefer the response, which has the ID of a new job and the resulting size of a pool.
	switch r := response.(type) {
	case *pb.ScalePoolResponse:
		if p := r.GetPool(); p != nil {
			return fmt.Sprintf("%s min=%d max=%d", p.GetName(), p.GetRequested().GetMin(), p.GetRequested().GetMax())
		}
	case *pb.SubmitJobResponse:
		return r.GetJob().GetId()
	case *pb.SubmitLargeJobResponse:
		return r.GetJob().GetId()
	}

	switch r := request.(type) {
	case *pb.BanRequest:
		if r.GetLift() {
			return "lift " + r.GetName()
		}
		return r.GetName()
	case *pb.ScalePoolRequest:
		return r.GetPool()
	case *pb.UpdateJobRequest:
		return r.GetId() + " " + strings.Join(jobspec.UpdatedPaths(r), ",")
	case *pb.CreateTokenRequest:
		return r.GetName() + " as " + strings.Join(r.GetRoles(), ",")
	case interface{ GetId() string }:
		return r.GetId()
	case interface{ GetWorkers() *pb.WorkerSelector }:
		names := r.GetWorkers().GetNames()
		for key, value := range r.GetWorkers().GetLabels() {
			names = append(names, key+"="+value)
		}
		return strings.Join(names, " ")
	}
	return ""
}
