package ledger

import (
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// updateCrowded updates the worker's membership in l.crowded, the list of workers that have queued leases.
func (l *Ledger) updateCrowded(w *workers.Worker) {
	i, in := slices.BinarySearchFunc(l.crowded, w, func(a, b *workers.Worker) int { return strings.Compare(string(a.Worker), string(b.Worker)) })
	switch waits := w.Taken > w.Slots; {
	case waits && !in:
		l.crowded = slices.Insert(l.crowded, i, w)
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
	for w := range l.fleet.WithDemand(workers.Idle) {
		if l.recallAt <= l.now {
			l.recallAt = l.now.Add(l.cfg.RecallAfter/2 + 1)
			l.tickAt(l.recallAt)
		}
		for ; from < len(l.crowded); from++ {
			if l.recallFor(w, l.crowded[from]) {
				from++
				break
			}
		}
		if from == len(l.crowded) {
			return
		}
	}
}

// recallFor tries to move work from a busy worker to the idle worker w. It recalls the busy worker's newest lease,
// if that lease has been queued for a long time and could run on w.
func (l *Ledger) recallFor(w, from *workers.Worker) bool {
	list := l.loads[from].leases
	for list[len(list)-1].guest() {
		list = list[:len(list)-1]
	}
	x := list[len(list)-1]
	if !l.mayRecall(x) || l.now.Sub(x.granted) < l.cfg.RecallAfter || l.fit(x.batch, w).Kind != why.Nothing {
		return false
	}
	l.recallLease(x, "another worker is idle")
	return true
}

func (l *Ledger) mayRecall(x *lease) bool { return !x.started && !x.guest() && l.now >= x.recallAt }

// recallLease asks a worker to return a lease, unless the lease has started. The request may have to be repeated
// later: it is lost if the session breaks, or if the grant is still waiting for the log.
func (l *Ledger) recallLease(x *lease, reason string) {
	x.recallAt = l.now.Add(l.cfg.Fleet.Lease)
	l.order(Revoke{x.worker.Worker, x.worker.Session, x.fence, true, reason})
}
