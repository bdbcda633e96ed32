package ledger

import (
	"cmp"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Workers report how long each attempt has waited for a network link. That time says nothing about the batch or
// its worker, and a smaller batch or a second attempt would only send more bytes. So batch sizes, speculation and
// recuts are based on an attempt's own time: its total time minus the link time.

// linkDivisor sets the threshold for job.linksMatter: an attempt has spent a tenth of its time waiting for a link.
const linkDivisor = 10

// linkReport is the latest report about a lease's link.
type linkReport struct {
	wait *workpb.LinkWait // may be nil
	at   plan.Time
}

// noteLink stores the link report of a lease that has run for the duration ran.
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

// heldUp returns how much of a lease's age may have been spent waiting for a link. If the job's links matter, this
// includes the time since the latest report, up to two heartbeats.
func (x *lease) heldUp(at plan.Time) time.Duration {
	held := linkTime(x.link.wait)
	if x.task.work.job.linksMatter {
		held += min(at.Sub(cmp.Or(x.link.at, x.began, x.granted)), 2*x.worker.Heartbeat)
	}
	return min(held, x.age(at))
}

// ownTime returns the time since a lease's grant, minus the time that it may have spent waiting for a link.
func (x *lease) ownTime(at plan.Time) time.Duration {
	if x.task.work.job.linksMatter { // count from the start: a link may have delayed the slot's previous lease
		return x.age(at) - x.heldUp(at)
	}
	return at.Sub(x.granted) - x.heldUp(at)
}

// ownTimeOf is the workTime of an attempt without its time on a link.
func ownTimeOf(o *workpb.Outcome) time.Duration { return max(workTime(o)-linkTime(o.LinkWait), 0) }
