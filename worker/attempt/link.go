package attempt

import (
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/internal/linkwait"
	workpb "github.com/millrace/millrace/internal/workv1"
)

var links = map[linkwait.Link]workpb.Link{
	linkwait.Coordinator: workpb.Link_LINK_COORDINATOR,
	linkwait.Store:       workpb.Link_LINK_STORE,
	linkwait.Origin:      workpb.Link_LINK_ORIGIN,
	linkwait.Bucket:      workpb.Link_LINK_BUCKET,
	linkwait.Worker:      workpb.Link_LINK_WORKER,
}

// linkWait returns how long links have held up the attempt so far; nil if they haven't.
func (l *Live) linkWait() *workpb.LinkWait {
	waited, link := l.link.Waited()
	if waited == 0 {
		return nil
	}
	return &workpb.LinkWait{Time: durationpb.New(waited), Link: links[link]}
}
