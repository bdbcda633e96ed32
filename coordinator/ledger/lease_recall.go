package ledger

import (
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A busy worker may have leases queued behind its running ones. To recall such a lease is to ask the worker to return
// it, so that its batch can run elsewhere. Only the worker knows whether the lease has started, so a recall is a
// request: the lease stays active until the worker reports that it has returned it.

// recallLeasesForIdleWorkers asks busy workers to return queued leases that an idle worker could run. It searches at
// most twice per RecallQueuedLeaseAfter, and each search visits a busy worker at most once.
func (l *Ledger) recallLeasesForIdleWorkers() {
	if len(l.backloggedWorkers) == 0 || l.now < l.nextLeaseRecallAt {
		return
	}

	unvisited := l.backloggedWorkers
	for idle := range l.fleet.WorkersWithAvailability(workers.Idle, workers.IdleWithGPU) {
		// The interval starts only if there is an idle worker. The extra nanosecond keeps it from being empty.
		if l.nextLeaseRecallAt <= l.now {
			l.nextLeaseRecallAt = l.now.Add(l.cfg.RecallQueuedLeaseAfter/2 + time.Nanosecond)
			l.scheduleTick(l.nextLeaseRecallAt)
		}

		for len(unvisited) > 0 {
			busy := unvisited[0]
			unvisited = unvisited[1:]
			if recalled := l.tryRecallForIdleWorker(idle, busy); recalled {
				break
			}
		}
		if len(unvisited) == 0 {
			return
		}
	}
}

// tryRecallForIdleWorker tries to move work from a busy worker to an idle worker. It recalls the busy worker's newest
// lease, if that lease has been queued for a long time and could run on the idle worker.
func (l *Ledger) tryRecallForIdleWorker(idle, busy *workers.Worker) bool {
	// Skip the leases that share a slot, since they never queue. A backlogged worker always has another lease.
	leases := l.loadsByWorker[busy].leases
	for leases[len(leases)-1].sharesSlot() {
		leases = leases[:len(leases)-1]
	}
	newest := leases[len(leases)-1]

	if !l.mayRecallLease(newest) || l.now.Sub(newest.grantedAt) < l.cfg.RecallQueuedLeaseAfter {
		return false
	}
	if l.checkPlacement(newest.batch, idle).Kind != placement.OK {
		return false
	}
	l.recallLease(newest, "another worker is idle")
	return true
}

// recallStalledLeases takes back leases that have been queued at a worker for a long time, behind batches that may
// never end. The recalled batches then wait at the coordinator, where they can trigger a preemption.
func (l *Ledger) recallStalledLeases(worker *workers.Worker) {
	load := l.loadsByWorker[worker]
	maxQueueTime := l.cfg.PreemptAfter
	// Recall sooner if slots are free, because a new worker may have been started for these very leases.
	if l.fleet.FreeSlots > 0 {
		maxQueueTime = min(maxQueueTime, minWorkPerSlot)
	}
	stalled := func(lease *lease) bool { return !lease.hasSlot && l.now.Sub(lease.grantedAt) >= maxQueueTime }
	if slices.ContainsFunc(load.leases, stalled) {
		load.isLeaseQueueingPaused = true
		l.recallQueuedLeases(worker, "it has waited for a slot for too long")
	}
}

// recallQueuedLeases asks a worker to return all leases that it has not started.
func (l *Ledger) recallQueuedLeases(worker *workers.Worker, reason string) {
	for _, lease := range l.loadsByWorker[worker].leases {
		if l.mayRecallLease(lease) && worker.IsAttached {
			l.recallLease(lease, reason)
		}
	}
}

func (l *Ledger) mayRecallLease(lease *lease) bool {
	return !lease.isStartConfirmed && !lease.sharesSlot() && l.now >= lease.nextRecallAt
}

// recallLease asks a worker to return a lease, unless the lease has started. The request may have to be repeated
// later: it is lost if the session breaks, or if the grant is still waiting for the log.
func (l *Ledger) recallLease(lease *lease, reason string) {
	lease.nextRecallAt = l.now.Add(l.cfg.Fleet.LeaseDuration)
	l.emit(Revoke{Worker: lease.worker.ID, Session: lease.worker.Session, Fence: lease.fence, OnlyIfQueued: true, Reason: reason})
}

// updateBackloggedWorkers adds the worker to l.backloggedWorkers if it has queued leases, and otherwise removes it.
func (l *Ledger) updateBackloggedWorkers(worker *workers.Worker) {
	byID := func(a, b *workers.Worker) int { return strings.Compare(string(a.ID), string(b.ID)) }
	i, isListed := slices.BinarySearchFunc(l.backloggedWorkers, worker, byID)
	switch hasBacklog := worker.LeasedSlots > worker.Slots; {
	case hasBacklog && !isListed:
		l.backloggedWorkers = slices.Insert(l.backloggedWorkers, i, worker)
	case !hasBacklog && isListed:
		l.backloggedWorkers = slices.Delete(l.backloggedWorkers, i, i+1)
	}
}
