package ledger

import (
	"slices"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A busy worker may have leases queued behind its running ones. To recall such a lease is to ask the worker to return
// it, so that its batch can run elsewhere. Only the worker knows whether the lease has started, so a recall is a
// request: the lease stays active until the worker reports that it has returned it. A lease that has started
// runs to its end, but a stream's driver brings that end forward.

// recallIntervalPerLease scales the time between two searches with the number of leases, or of workers if that is
// larger, so that searching takes a bounded fraction of the time.
const recallIntervalPerLease = 10 * time.Microsecond

// recallQueuedLeases takes back the leases that have been queued for too long, if a search is due.
func (l *Ledger) recallQueuedLeases() {
	dueAt := l.nextLeaseRecallAt
	if l.fleet.FreeSlots == 0 {
		dueAt = dueAt.Add(l.cfg.Fleet.HeartbeatInterval) // only PreemptAfter can apply, so there is no hurry
	}
	if len(l.backloggedWorkers) == 0 || l.now < dueAt {
		return
	}
	bySize := time.Duration(max(len(l.leasesByFence), len(l.loadsByWorker))) * recallIntervalPerLease
	l.nextLeaseRecallAt = l.now.Add(max(l.cfg.RecallQueuedLeaseAfter/2, bySize))
	l.scheduleTick(l.nextLeaseRecallAt)

	search := l.newFreeWorkerSearch()
	for _, worker := range l.backloggedWorkers {
		if worker.IsAttached {
			l.recallFromWorker(l.loadsByWorker[worker], search)
		}
	}
}

// recallFromWorker recalls a busy worker's queued leases, the newest first. A lease is recalled after
// RecallQueuedLeaseAfter if a suitable worker has a free slot. Once any lease has waited for PreemptAfter, all are
// recalled, because they may be behind batches that never end, and can trigger a preemption only at the coordinator.
func (l *Ledger) recallFromWorker(load *workerLoad, search freeWorkerSearch) {
	isStalled := slices.ContainsFunc(load.leases, func(lease *lease) bool {
		return !lease.hasSlot && l.now.Sub(lease.grantedAt) >= l.cfg.PreemptAfter
	})
	for _, lease := range slices.Backward(load.leases) {
		switch {
		case lease.hasSlot || !l.mayRecallLease(lease):
		case isStalled:
			load.isLeaseQueueingPaused = true
			l.recallLease(lease, "it has waited for a slot for too long")
		case l.now.Sub(lease.grantedAt) >= l.cfg.RecallQueuedLeaseAfter:
			if free := search.findWorker(lease.batch); free != nil {
				search.taken[free] = true
				load.isLeaseQueueingPaused = true
				l.recallLease(lease, "another worker is idle")
			}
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
