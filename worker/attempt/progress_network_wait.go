package attempt

import (
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/internal/base/linkwait"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// linkToProto translates the kinds of network path for which an attempt can wait. The coordinator uses these waits to
// explain why a job is slow.
var linkToProto = map[linkwait.Destination]workpb.Link{
	linkwait.Coordinator: workpb.Link_LINK_COORDINATOR,
	linkwait.Store:       workpb.Link_LINK_STORE,
	linkwait.SSHClient:   workpb.Link_LINK_ORIGIN,
	linkwait.Bucket:      workpb.Link_LINK_BUCKET,
	linkwait.Worker:      workpb.Link_LINK_WORKER,
}

// networkWaitProto returns how long the attempt has waited for the network so far, or nil if it hasn't waited.
func (p *ProgressTracker) networkWaitProto() *workpb.NetworkWait {
	waited, link := p.networkWaitMeter.TotalWait()
	if waited == 0 {
		return nil
	}
	return &workpb.NetworkWait{Time: durationpb.New(waited), Link: linkToProto[link]}
}
