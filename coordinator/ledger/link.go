package ledger

import (
	"cmp"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Workers report how long a network link has held up each attempt. That time says nothing about a batch or
// its worker, and a smaller batch or a second attempt would only send more bytes. So sizes, races and recuts
// go by an attempt's own time, which is the rest.

// linkDivisor says when a job's links matter: once one has held up a tenth of an attempt's time.
const linkDivisor = 10

// linkReport is the latest report about a lease's link.
type linkReport struct {
	wait *workpb.LinkWait // may be nil
	at   plan.Time
}

// noteLink keeps a report about the link of a lease that has run for some time.
func (l *Ledger) noteLink(x *lease, wait *workpb.LinkWait, ran time.Duration) {
	x.link = linkReport{wait, l.now}
	if waited := linkTime(wait); waited > 0 && waited >= ran/linkDivisor {
		x.task.work.job.linksMatter = true
	}
}

func linkTime(wait *workpb.LinkWait) time.Duration { return wait.GetTime().AsDuration() }

// sharedLinkTime is the time on a link that all workers share, which more workers can't shorten.
func sharedLinkTime(wait *workpb.LinkWait) time.Duration {
	if link := wait.GetLink(); link == workpb.Link_LINK_COORDINATOR || link == workpb.Link_LINK_ORIGIN {
		return linkTime(wait)
	}
	return 0
}

// heldUp returns the part of a lease's age that may have gone to a link. If the job's links matter, that includes
// the time since the latest report, until the next one is overdue.
func (x *lease) heldUp(at plan.Time) time.Duration {
	held := linkTime(x.link.wait)
	if x.task.work.job.linksMatter {
		held += min(at.Sub(cmp.Or(x.link.at, x.began, x.granted)), 2*x.worker.Heartbeat)
	}
	return min(held, x.age(at))
}

// ownTime returns the time since a lease's grant, without the time that may have gone to a link.
func (x *lease) ownTime(at plan.Time) time.Duration {
	if x.task.work.job.linksMatter { // a link may also have held up the lease before it in the slot
		return x.age(at) - x.heldUp(at)
	}
	return at.Sub(x.granted) - x.heldUp(at)
}

// ownTimeOf is the workTime of an attempt without its time on a link.
func ownTimeOf(o *workpb.Outcome) time.Duration { return max(workTime(o)-linkTime(o.LinkWait), 0) }
