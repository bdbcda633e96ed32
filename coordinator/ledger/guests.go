package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/jobspec"
)

// If a function spends most of its time waiting, all its calls on a worker share one process, which takes one
// slot. The lease that holds this slot is called the anchor. While the anchor runs, the worker gets further leases
// of the same stage. These leases are called guests, and take no slot. When the anchor ends, the usual rules
// decide which job gets the slot.

// callsPerAnchor is the number of concurrent calls per process. A stage with a higher concurrency gets more
// processes, if there are other workers.
const callsPerAnchor = 64

// maxSharedCalls limits the number of leases in a stage whose calls share a process. Such a stage needs its own
// limit, because guest leases use neither slots nor credit.
const maxSharedCalls = 10_000

// shared reports whether the stage's leases on a worker share a slot.
func (k *stage) shared() bool { return k.calls().GetShared() && k.hasRecords() }

// concurrency returns the maximum number of leases that the stage may have at once, or 0 for no limit.
func (k *stage) concurrency() int {
	limit := int(k.limits.GetConcurrency())
	if k.shared() {
		return min(cmp.Or(limit, jobspec.DefaultSharedCalls), maxSharedCalls)
	}
	return limit
}

// mostSlots returns the maximum number of slots that the stage can use, or 0 for no limit.
func (k *stage) mostSlots() int {
	if k.shared() {
		return (k.concurrency()-1)/callsPerAnchor + 1
	}
	return k.concurrency()
}

// mayShare reports whether the batch's lease may share a slot with other leases, as an anchor or as a guest.
func (t *batch) mayShare() bool { return t.stage.shared() && !t.wantsAll() }

// guest reports whether the lease has no slot of its own, and runs in the slot of another lease (its anchor).
func (x *lease) guest() bool { return x.slots == 0 }

// needsNoSlot reports whether a batch should run as a guest instead of taking a slot on w. That is the case if w
// already has an anchor that can take the batch, or if the stage has enough such anchors elsewhere.
func (l *Ledger) needsNoSlot(t *batch, w *workers.Worker) bool {
	if !t.mayShare() {
		return false
	}
	anchors := 0
	for _, x := range t.stage.anchors {
		if l.welcomes(x, t) {
			if anchors++; x.worker == w {
				return true
			}
		}
	}
	return anchors >= t.stage.mostSlots()
}

// welcomes reports whether a batch may run as the guest of an anchor.
func (l *Ledger) welcomes(anchor *lease, t *batch) bool {
	w := anchor.worker
	if !anchor.running || !w.Ready() || !t.mayShare() {
		return false
	}
	return l.canFinish(t, w).Kind == why.Nothing && !l.reservedForOthers(w, t)
}

// addAnchor registers a lease that has a slot, so that guest leases can share the slot.
func (l *Ledger) addAnchor(x *lease) {
	k := x.batch.stage
	if k.anchors = append(k.anchors, x); len(k.anchors) == 1 {
		l.anchored = append(l.anchored, k)
	}
}

// removeAnchor notes the end of a lease, which may be an anchor.
func (l *Ledger) removeAnchor(x *lease) {
	k := x.batch.stage
	if !slices.Contains(k.anchors, x) {
		return
	}
	if k.anchors = without(k.anchors, x); len(k.anchors) == 0 {
		l.anchored = without(l.anchored, k)
	}
	l.newWork = true
}

// inviteGuests grants guest leases, which share the slot of a running lease (an anchor). It takes the anchors in
// turn, until each stage reaches its concurrency limit.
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

// nextGuest returns a ready or new batch that may run in the slot of the given anchor lease, or nil.
func (l *Ledger) nextGuest(anchor *lease) *batch {
	k := anchor.batch.stage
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
		return l.addBatch(k, next.from, next.to)
	}
	return nil
}
