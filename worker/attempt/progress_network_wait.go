package attempt

import (
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/internal/base/netwait"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// linkToProto translates the kinds of network path for which an attempt can wait. The coordinator uses these waits to
// explain why a job is slow.
var linkToProto = map[netwait.Destination]workpb.Link{
	netwait.Coordinator: workpb.Link_LINK_COORDINATOR,
	netwait.Store:       workpb.Link_LINK_STORE,
	netwait.SSHClient:   workpb.Link_LINK_ORIGIN,
	netwait.Bucket:      workpb.Link_LINK_BUCKET,
	netwait.Worker:      workpb.Link_LINK_WORKER,
}

// networkWaitProto returns how long the attempt has waited for the network so far, or nil if it hasn't waited.
func (p *ProgressTracker) networkWaitProto() *workpb.NetworkWait {
	waited, link := p.networkWaitMeter.TotalWait()
	if waited == 0 {
		return nil
	}
	return &workpb.NetworkWait{Time: durationpb.New(waited), Link: linkToProto[link]}
}
