package ledger

import (
	"cmp"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Workers report how long each attempt has waited for a network link. That time says nothing about the batch or
// its worker, and a smaller batch or a second attempt would only send more bytes. So batch sizes, speculation and
// rebalances are based on an attempt's own time: its total time minus the link time.

// linkDivisor sets the threshold at which a job's network links matter (job.linksMatter): an attempt must have
// spent a tenth of its time waiting for a link.
const linkDivisor = 10

// linkReport is the latest report of how long a lease has waited for a network link.
type linkReport struct {
	wait *workpb.LinkWait // may be nil
	at   model.Time
}

// noteLink stores a lease's report of how long it has waited for a network link. The argument ran is the lease's
// total running time.
func (l *Ledger) noteLink(lease *lease, wait *workpb.LinkWait, ran time.Duration) {
	lease.link = linkReport{wait, l.now}
	if waited := linkTime(wait); waited > 0 && waited >= ran/linkDivisor {
		lease.batch.stage.job.linksMatter = true
	}
}

func linkTime(wait *workpb.LinkWait) time.Duration { return wait.GetTime().AsDuration() }

// sharedLinkTime returns the time spent waiting for a link that all workers share. Adding workers can't shorten
// this time.
func sharedLinkTime(wait *workpb.LinkWait) time.Duration {
	if link := wait.GetLink(); link == workpb.Link_LINK_COORDINATOR || link == workpb.Link_LINK_ORIGIN {
		return linkTime(wait)
	}
	return 0
}

// heldUp returns an upper estimate of how long a lease has waited for a network link. If the job's attempts are
// known to wait for links, the estimate includes the time since the latest report, up to two heartbeats.
func (ls *lease) heldUp(at model.Time) time.Duration {
	held := linkTime(ls.link.wait)
	if ls.batch.stage.job.linksMatter {
		held += min(at.Sub(cmp.Or(ls.link.at, ls.began, ls.granted)), 2*ls.worker.HeartbeatInterval)
	}
	return min(held, ls.age(at))
}

// ownTime returns the time since a lease's grant, minus the time that it may have spent waiting for a link.
func (ls *lease) ownTime(at model.Time) time.Duration {
	// Count from the lease's start and not from its grant, because a slow link may have delayed the previous lease
	// in the same slot.
	if ls.batch.stage.job.linksMatter {
		return ls.age(at) - ls.heldUp(at)
	}
	return at.Sub(ls.granted) - ls.heldUp(at)
}

// ownTimeOf returns an attempt's workTime, minus the time that the attempt waited for a network link.
func ownTimeOf(o *workpb.Outcome) time.Duration { return max(workTime(o)-linkTime(o.LinkWait), 0) }
