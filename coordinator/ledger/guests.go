package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/jobspec"
)

// If a function mostly waits, its calls on a worker share one process, which takes one slot. One lease, the
// anchor, holds that slot. While the anchor runs, the worker gets further leases of the stage as guests, which
// take no slot. When the anchor ends, the usual rules decide which job gets the slot.

// callsPerAnchor is the number of concurrent calls per process. A stage with a higher concurrency gets more
// processes, if there are other workers.
const callsPerAnchor = 64

// maxSharedCalls limits the leases of a stage whose calls share a process. Neither slots nor credit limit its
// guests.
const maxSharedCalls = 10_000

// shared reports whether the stage's leases on a worker share a slot.
func (k *work) shared() bool { return k.calls().GetShared() && k.hasRecords() }

// concurrency is the most leases that the stage may have at once; 0 for no limit.
func (k *work) concurrency() int {
	limit := int(k.limits.GetConcurrency())
	if k.shared() {
		return min(cmp.Or(limit, jobspec.DefaultSharedCalls), maxSharedCalls)
	}
	return limit
}

// mostSlots is the most slots that the stage can use; 0 for no limit.
func (k *work) mostSlots() int {
	if k.shared() {
		return (k.concurrency()-1)/callsPerAnchor + 1
	}
	return k.concurrency()
}

// mayShare reports whether the task's lease is an anchor or a guest.
func (t *task) mayShare() bool { return t.work.shared() && !t.wantsAll() }

// guest reports whether the lease runs in the slot of an anchor.
func (x *lease) guest() bool { return x.slots == 0 }

// needsNoSlot reports whether the stage already has enough anchors for a task, so that the task needs no slot on
// w.
func (l *Ledger) needsNoSlot(t *task, w *workers.Worker) bool {
	if !t.mayShare() {
		return false
	}
	anchors := 0
	for _, x := range t.work.anchors {
		if l.welcomes(x, t) {
			if anchors++; x.worker == w {
				return true
			}
		}
	}
	return anchors >= t.work.mostSlots()
}

// welcomes reports whether a task may run as the guest of an anchor.
func (l *Ledger) welcomes(anchor *lease, t *task) bool {
	w := anchor.worker
	if !anchor.running || !w.Ready() || !t.mayShare() {
		return false
	}
	return l.canFinish(t, w).Kind == why.Nothing && !l.reservedForOthers(w, t)
}

// addAnchor notes a lease that has a slot and may have guests.
func (l *Ledger) addAnchor(x *lease) {
	k := x.task.work
	if k.anchors = append(k.anchors, x); len(k.anchors) == 1 {
		l.anchored = append(l.anchored, k)
	}
}

// removeAnchor notes the end of a lease, which may be an anchor.
func (l *Ledger) removeAnchor(x *lease) {
	k := x.task.work
	if !slices.Contains(k.anchors, x) {
		return
	}
	if k.anchors = without(k.anchors, x); len(k.anchors) == 0 {
		l.anchored = without(l.anchored, k)
	}
	l.newWork = true
}

// inviteGuests grants guest leases to the anchors in turn, until each stage reaches its concurrency.
func (l *Ledger) inviteGuests() {
	for _, k := range l.anchored {
		for refused := 0; refused < len(k.anchors) && k.job.queue != nil; refused++ {
			anchor := k.anchors[0]
			k.anchors = append(k.anchors[1:], anchor)
			if t := l.nextGuest(anchor); t != nil {
				l.grantSlots(t, anchor.worker, 0)
				refused = -1
			}
		}
	}
}

// nextGuest returns a ready or new task that an anchor welcomes, or nil.
func (l *Ledger) nextGuest(anchor *lease) *task {
	k := anchor.task.work
	if l.stageBlocked(k).Kind != why.Nothing {
		return nil
	}
	for _, t := range k.ready {
		if l.leasable(t) && l.welcomes(anchor, t) {
			return t
		}
	}
	from, to, ok := l.uncut(k)
	if !ok {
		return nil
	}
	if next := l.cutFor(k, anchor.worker, from, to); l.welcomes(anchor, &next) {
		return l.addTask(k, next.from, next.to)
	}
	return nil
}
