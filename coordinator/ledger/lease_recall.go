package ledger

import (
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// updateCrowded updates the worker's membership in l.crowded, the list of workers that have queued leases.
func (l *Ledger) updateCrowded(worker *workers.Worker) {
	i, in := slices.BinarySearchFunc(
		l.crowded,
		worker,
		func(a, b *workers.Worker) int { return strings.Compare(string(a.ID), string(b.ID)) },
	)
	switch waits := worker.LeasedSlots > worker.Slots; {
	case waits && !in:
		l.crowded = slices.Insert(l.crowded, i, worker)
	case !waits && in:
		l.crowded = slices.Delete(l.crowded, i, i+1)
	}
}

// recall asks busy workers to return waiting leases that an idle worker could run. It searches at
// most twice per RecallAfter.
func (l *Ledger) recall() {
	if len(l.crowded) == 0 || l.now < l.recallAt {
		return
	}
	from := 0
	for worker := range l.fleet.WithAvailability(workers.Idle, workers.IdleWithGPU) {
		if l.recallAt <= l.now {
			l.recallAt = l.now.Add(l.cfg.RecallAfter/2 + 1)
			l.tickAt(l.recallAt)
		}
		for ; from < len(l.crowded); from++ {
			if l.recallFor(worker, l.crowded[from]) {
				from++
				break
			}
		}
		if from == len(l.crowded) {
			return
		}
	}
}

// recallFor tries to move work from a busy worker to an idle worker. It recalls the busy worker's newest lease,
// if that lease has been queued for a long time and could run on the idle worker.
func (l *Ledger) recallFor(worker, from *workers.Worker) bool {
	list := l.loads[from].leases
	for list[len(list)-1].isSlotSharer() {
		list = list[:len(list)-1]
	}
	lease := list[len(list)-1]
	if !l.mayRecall(lease) || l.now.Sub(lease.granted) < l.cfg.RecallAfter || l.fit(lease.batch, worker).Kind != placement.OK {
		return false
	}
	l.recallLease(lease, "another worker is idle")
	return true
}

func (l *Ledger) mayRecall(lease *lease) bool {
	return !lease.started && !lease.isSlotSharer() && l.now >= lease.recallAt
}

// recallLease asks a worker to return a lease, unless the lease has started. The request may have to be repeated
// later: it is lost if the session breaks, or if the grant is still waiting for the log.
func (l *Ledger) recallLease(lease *lease, reason string) {
	lease.recallAt = l.now.Add(l.cfg.Fleet.LeaseDuration)
	l.order(Revoke{lease.worker.ID, lease.worker.Session, lease.fence, true, reason})
}

// recallWaiting asks a worker to return all leases that it has not started.
func (l *Ledger) recallWaiting(worker *workers.Worker, reason string) {
	for _, lease := range l.loads[worker].leases {
		if l.mayRecall(lease) && worker.IsAttached {
			l.recallLease(lease, reason)
		}
	}
}
