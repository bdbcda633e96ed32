package ledger

import (
	"cmp"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Workers report how long each attempt has waited for a network link. That time says nothing about the batch or
// its worker, and a smaller batch or a second attempt would only send more bytes. So batch sizes, speculation and
// rebalances are based on an attempt's total time minus its network wait.

// significantNetworkWaitDivisor sets the threshold at which a job's network links matter
// (job.hasSignificantNetworkWait): an attempt must have spent a tenth of its time waiting for a link.
const significantNetworkWaitDivisor = 10

// networkWaitReport is the latest report of how long a lease has waited for a network link.
type networkWaitReport struct {
	total      *workpb.NetworkWait // may be nil
	reportedAt model.Time
}

// recordNetworkWait stores a lease's report of how long it has waited for a network link.
func (l *Ledger) recordNetworkWait(lease *lease, wait *workpb.NetworkWait, runningTime time.Duration) {
	lease.networkWait = networkWaitReport{total: wait, reportedAt: l.now}
	if waited := networkWaitTime(wait); waited > 0 && waited >= runningTime/significantNetworkWaitDivisor {
		lease.batch.stage.job.hasSignificantNetworkWait = true
	}
}

func networkWaitTime(wait *workpb.NetworkWait) time.Duration { return wait.GetTime().AsDuration() }

// sharedNetworkWaitTime returns the time spent waiting for a link that all workers share. Adding workers can't shorten
// this time.
func sharedNetworkWaitTime(wait *workpb.NetworkWait) time.Duration {
	if link := wait.GetLink(); link == workpb.Link_LINK_COORDINATOR || link == workpb.Link_LINK_ORIGIN {
		return networkWaitTime(wait)
	}
	return 0
}

// estimatedNetworkWait returns an upper estimate of how long a lease has waited for a network link. If the job's
// attempts are known to wait for links, the estimate includes the time since the latest report, up to two heartbeats.
func (ls *lease) estimatedNetworkWait(at model.Time) time.Duration {
	waited := networkWaitTime(ls.networkWait.total)
	if ls.batch.stage.job.hasSignificantNetworkWait {
		unreportedSince := cmp.Or(ls.networkWait.reportedAt, ls.startedAt, ls.grantedAt)
		waited += min(at.Sub(unreportedSince), 2*ls.worker.HeartbeatInterval)
	}
	return min(waited, ls.runningTime(at))
}

// ageExcludingNetworkWait returns a lease's age, minus the time that it may have spent waiting for a link. The age
// normally counts from the grant.
func (ls *lease) ageExcludingNetworkWait(at model.Time) time.Duration {
	// If links are slow, count from the lease's start instead, because a link may have delayed the previous lease in
	// the same slot.
	if ls.batch.stage.job.hasSignificantNetworkWait {
		return ls.runningTime(at) - ls.estimatedNetworkWait(at)
	}
	return at.Sub(ls.grantedAt) - ls.estimatedNetworkWait(at)
}

// elapsedExcludingOverhead returns an attempt's duration without the time spent loading code or waiting for a link.
func elapsedExcludingOverhead(o *workpb.Outcome) time.Duration {
	return max(elapsedExcludingProcessStart(o)-networkWaitTime(o.NetworkWait), 0)
}
