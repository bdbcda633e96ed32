package admission

import (
	"context"
	"path"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/identity"
)

// changing are the methods that change something.
var changing = map[string]bool{
	pb.JobService_SubmitJob_FullMethodName:          true,
	pb.JobService_StartJob_FullMethodName:           true,
	pb.JobService_CancelJob_FullMethodName:          true,
	pb.JobService_PauseJob_FullMethodName:           true,
	pb.JobService_ResumeJob_FullMethodName:          true,
	pb.JobService_RemoveJob_FullMethodName:          true,
	pb.JobService_DropDeadLetters_FullMethodName:    true,
	pb.JobService_RetryJob_FullMethodName:           true,
	pb.FleetService_DrainCoordinator_FullMethodName: true,
	pb.FleetService_DrainWorkers_FullMethodName:     true,
	pb.FleetService_CordonWorkers_FullMethodName:    true,
	pb.FleetService_UncordonWorkers_FullMethodName:  true,
	pb.FleetService_Ban_FullMethodName:              true,
	pb.IdentityService_CreateToken_FullMethodName:   true,
}

// maxAudited is how much of a request a line of the log has, in bytes.
const maxAudited = 200

// audit writes down who has changed something, or was refused: a line "audit" with who,
// call, what, from and result.
func (d *Gate) audit(ctx context.Context, method string, request, answer any, err error) {
	result := "OK"
	if err != nil {
		result = api.CodeOf(err).String()
	}
	who := "" // without TLS nobody knows
	if p, ok := identity.PeerOf(ctx); ok {
		who = p.Name
	}
	d.log.Info("audit", "who", who, "call", path.Base(method), "what", api.Clip(subject(request, answer), maxAudited), "from", origin(ctx), "result", result)
}

// subject is what a call was about: a job, workers, or a name.
func subject(request, answer any) string {
	if a, ok := answer.(*pb.SubmitJobResponse); ok && a != nil {
		return a.GetJob().GetId()
	}
	switch r := request.(type) {
	case *pb.BanRequest:
		if r.GetLift() {
			return "lift " + r.GetName()
		}
		return r.GetName()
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
