package ledger

import (
	"cmp"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Workers report how long each attempt has waited for a network link. That time says nothing about the batch or
// its worker, and a smaller batch or a second attempt would only send more bytes. So batch sizes, speculation and
// rebalances are based on an attempt's total time minus its link wait.

// significantLinkWaitDivisor sets the threshold at which a job's network links matter (job.hasSignificantLinkWait): an
// attempt must have spent a tenth of its time waiting for a link.
const significantLinkWaitDivisor = 10

// linkWaitReport is the latest report of how long a lease has waited for a network link.
type linkWaitReport struct {
	total      *workpb.LinkWait // may be nil
	reportedAt model.Time
}

// recordLinkWait stores a lease's report of how long it has waited for a network link.
func (l *Ledger) recordLinkWait(lease *lease, wait *workpb.LinkWait, runningTime time.Duration) {
	lease.linkWait = linkWaitReport{total: wait, reportedAt: l.now}
	if waited := linkWaitTime(wait); waited > 0 && waited >= runningTime/significantLinkWaitDivisor {
		lease.batch.stage.job.hasSignificantLinkWait = true
	}
}

func linkWaitTime(wait *workpb.LinkWait) time.Duration { return wait.GetTime().AsDuration() }

// sharedLinkWaitTime returns the time spent waiting for a link that all workers share. Adding workers can't shorten
// this time.
func sharedLinkWaitTime(wait *workpb.LinkWait) time.Duration {
	if link := wait.GetLink(); link == workpb.Link_LINK_COORDINATOR || link == workpb.Link_LINK_ORIGIN {
		return linkWaitTime(wait)
	}
	return 0
}

// estimatedLinkWait returns an upper estimate of how long a lease has waited for a network link. If the job's attempts
// are known to wait for links, the estimate includes the time since the latest report, up to two heartbeats.
func (ls *lease) estimatedLinkWait(at model.Time) time.Duration {
	linkWait := linkWaitTime(ls.linkWait.total)
	if ls.batch.stage.job.hasSignificantLinkWait {
		unreportedSince := cmp.Or(ls.linkWait.reportedAt, ls.startedAt, ls.grantedAt)
		linkWait += min(at.Sub(unreportedSince), 2*ls.worker.HeartbeatInterval)
	}
	return min(linkWait, ls.runningTime(at))
}

// ageExcludingLinkWait returns a lease's age, minus the time that it may have spent waiting for a link. The age
// normally counts from the grant.
func (ls *lease) ageExcludingLinkWait(at model.Time) time.Duration {
	// If links are slow, count from the lease's start instead, because a link may have delayed the previous lease in
	// the same slot.
	if ls.batch.stage.job.hasSignificantLinkWait {
		return ls.runningTime(at) - ls.estimatedLinkWait(at)
	}
	return at.Sub(ls.grantedAt) - ls.estimatedLinkWait(at)
}

// elapsedExcludingOverhead returns an attempt's duration without the time spent loading code or waiting for a link.
func elapsedExcludingOverhead(o *workpb.Outcome) time.Duration {
	return max(elapsedExcludingLoading(o)-linkWaitTime(o.LinkWait), 0)
}
