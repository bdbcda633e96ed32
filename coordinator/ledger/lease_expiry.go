package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// deadline returns when a lease expires.
func (l *Ledger) deadline(lease *lease) model.Time {
	return max(lease.granted, lease.worker.LeasesRenewedAt, l.resumedAt).Add(l.cfg.Fleet.LeaseDuration)
}

// goneAt returns the time after which an absent worker is no longer expected to return. It returns Never for a
// worker that is not absent.
func (l *Ledger) goneAt(worker *workers.Worker) model.Time {
	if worker.IsAttached || !worker.IsExpected {
		return model.Never
	}
	return worker.DisconnectedAt.Add(l.cfg.Fleet.ReconnectTimeout)
}

// scheduleCheck sets a worker's timer to the next time at which the worker's state can change without any event,
// for example because a lease expires.
func (l *Ledger) scheduleCheck(worker *workers.Worker) {
	next := model.Never
	// Ignore a time that has passed, because checkLiveness has already handled it.
	if recheck := worker.NextLivenessCheckAt(); recheck > l.now {
		next = min(next, recheck)
	}
	load := l.loadOf(worker)
	if len(load.leases) > 0 {
		next = min(next, l.deadline(load.leases[0])) // the oldest lease expires first
	}
	// If that time has passed but the worker still has leases, the end of a lease triggers the next check.
	if gone := l.goneAt(worker); gone > l.now || worker.LeaseCount == 0 {
		next = min(next, gone)
	}
	if next < load.due {
		load.due = next
		l.schedule(next, func() { l.workerDue(worker) })
	}
}

// workerDue runs when a worker's timer fires. It expires overdue leases, and handles a worker that has been absent
// for too long.
func (l *Ledger) workerDue(worker *workers.Worker) {
	load := l.loads[worker]
	if load == nil {
		return
	}
	load.due = model.Never
	l.endAll(worker, func(lease *lease) bool { return l.deadline(lease) <= l.now }, func(lease *lease) {
		l.end(lease, expired, "the lease has run out")
		l.notifyWorker(worker)
	})
	if worker.NextLivenessCheckAt() <= l.now {
		l.checkLiveness(worker)
	}
	if l.goneAt(worker) <= l.now && worker.LeaseCount == 0 {
		l.noteVanished(worker)
		l.forgetWorker(worker)
		return
	}
	l.scheduleCheck(worker)
}
