package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A lease expires if its worker sends no heartbeat for the lease duration. Since a heartbeat renews all of a worker's
// leases at once, the ledger sets timers for workers rather than for leases. The same timer detects changes in the
// worker's liveness, and removes a disconnected worker that has not come back in time.

// leaseExpiresAt returns when a lease expires, unless it is renewed or the leader is paused before then.
func (l *Ledger) leaseExpiresAt(lease *lease) model.Time {
	renewedAt := max(lease.grantedAt, lease.worker.LeasesRenewedAt)
	return renewedAt.Add(l.cfg.Fleet.LeaseDuration).Add(l.pausedSince(renewedAt))
}

// reconnectDeadline returns the time after which an absent worker is no longer expected to return. It returns Never for
// a worker that is not absent.
func (l *Ledger) reconnectDeadline(worker *workers.Worker) model.Time {
	if worker.IsAttached || !worker.IsAttachedOrMayReturn {
		return model.Never
	}
	return worker.DisconnectedAt.Add(l.cfg.Fleet.ReconnectTimeout)
}

// scheduleWorkerCheck sets a worker's timer to the next time at which the worker's state can change without any event,
// for example because a lease expires.
func (l *Ledger) scheduleWorkerCheck(worker *workers.Worker) {
	next := model.Never
	// Ignore a time that has passed, because handleLivenessChange has already handled it.
	if recheck := worker.NextLivenessCheckAt(); recheck > l.now {
		next = min(next, recheck)
	}

	load := l.getOrCreateLoad(worker)
	if len(load.leases) > 0 {
		next = min(next, l.leaseExpiresAt(load.leases[0])) // the oldest lease expires first
	}

	// If the deadline has passed but the worker still has leases, the end of a lease triggers the next check.
	if deadline := l.reconnectDeadline(worker); deadline > l.now || worker.LeaseCount == 0 {
		next = min(next, deadline)
	}

	if next < load.nextTimerAt {
		load.nextTimerAt = next
		l.setTimer(next, func() { l.handleWorkerTimer(worker) })
	}
}

// handleWorkerTimer runs when a worker's timer fires. It expires overdue leases, and handles a worker that has been
// absent for too long.
func (l *Ledger) handleWorkerTimer(worker *workers.Worker) {
	load := l.loadsByWorker[worker]
	if load == nil {
		return
	}
	load.nextTimerAt = model.Never

	hasExpired := func(lease *lease) bool { return l.leaseExpiresAt(lease) <= l.now }
	l.endMatchingLeases(worker, hasExpired, func(lease *lease) {
		l.endLease(lease, endExpired, "the lease has run out")
		l.notifyWorkerChanged(worker)
	})

	if worker.NextLivenessCheckAt() <= l.now {
		l.handleLivenessChange(worker)
	}
	if l.reconnectDeadline(worker) <= l.now && worker.LeaseCount == 0 {
		l.recordVanishedWorker(worker)
		l.forgetWorker(worker)
		return
	}
	l.scheduleWorkerCheck(worker)
}
