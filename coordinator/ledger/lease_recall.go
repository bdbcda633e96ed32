package ledger

import (
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// recallLeasesForIdleWorkers asks busy workers to return waiting leases that an idle worker could run. It searches at
// most twice per RecallQueuedAfter.
func (l *Ledger) recallLeasesForIdleWorkers() {
	if len(l.backloggedWorkers) == 0 || l.now < l.nextRecallAt {
		return
	}
	from := 0
	for worker := range l.fleet.WithAvailability(workers.Idle, workers.IdleWithGPU) {
		if l.nextRecallAt <= l.now {
			l.nextRecallAt = l.now.Add(l.cfg.RecallQueuedAfter/2 + 1)
			l.scheduleTick(l.nextRecallAt)
		}
		for ; from < len(l.backloggedWorkers); from++ {
			if l.tryRecallForIdleWorker(worker, l.backloggedWorkers[from]) {
				from++
				break
			}
		}
		if from == len(l.backloggedWorkers) {
			return
		}
	}
}

// tryRecallForIdleWorker tries to move work from a busy worker to an idle worker. It recalls the busy worker's newest lease,
// if that lease has been queued for a long time and could run on the idle worker.
func (l *Ledger) tryRecallForIdleWorker(idle, busy *workers.Worker) bool {
	list := l.loadsByWorker[busy].leases
	for list[len(list)-1].isSlotSharer() {
		list = list[:len(list)-1]
	}
	lease := list[len(list)-1]
	if !l.mayRecallLease(lease) || l.now.Sub(lease.grantedAt) < l.cfg.RecallQueuedAfter || l.checkPlacement(lease.batch, idle).Kind != placement.OK {
		return false
	}
	l.recallLease(lease, "another worker is idle")
	return true
}

// recallStalledLeases takes back leases that have been queued at a worker for a long time, behind batches that may never
// end. The recalled batches then wait at the coordinator, where they can trigger a preemption.
func (l *Ledger) recallStalledLeases(worker *workers.Worker) {
	load := l.loadsByWorker[worker]
	maxQueueTime := l.cfg.PreemptAfter
	// Recall sooner if slots are free, because a new worker may have been started for these very leases.
	if l.fleet.FreeSlots > 0 {
		maxQueueTime = min(maxQueueTime, minWorkPerSlot)
	}
	stalled := func(lease *lease) bool { return !lease.hasSlot && l.now.Sub(lease.grantedAt) >= maxQueueTime }
	if slices.ContainsFunc(load.leases, stalled) {
		load.isQueueingPaused = true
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
	return !lease.isStartConfirmed && !lease.isSlotSharer() && l.now >= lease.nextRecallAt
}

// recallLease asks a worker to return a lease, unless the lease has started. The request may have to be repeated
// later: it is lost if the session breaks, or if the grant is still waiting for the log.
func (l *Ledger) recallLease(lease *lease, reason string) {
	lease.nextRecallAt = l.now.Add(l.cfg.Fleet.LeaseDuration)
	l.emit(Revoke{lease.worker.ID, lease.worker.Session, lease.fence, true, reason})
}

// updateBackloggedWorkers updates the worker's membership in l.crowded, the list of workers that have queued leases.
func (l *Ledger) updateBackloggedWorkers(worker *workers.Worker) {
	i, isListed := slices.BinarySearchFunc(
		l.backloggedWorkers,
		worker,
		func(a, b *workers.Worker) int { return strings.Compare(string(a.ID), string(b.ID)) },
	)
	switch hasBacklog := worker.LeasedSlots > worker.Slots; {
	case hasBacklog && !isListed:
		l.backloggedWorkers = slices.Insert(l.backloggedWorkers, i, worker)
	case !hasBacklog && isListed:
		l.backloggedWorkers = slices.Delete(l.backloggedWorkers, i, i+1)
	}
}
