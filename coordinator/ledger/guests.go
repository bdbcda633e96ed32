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
func (stage *stage) shared() bool { return stage.calls().GetShared() && stage.hasRecords() }

// concurrency returns the maximum number of leases that the stage may have at once, or 0 for no limit.
func (stage *stage) concurrency() int {
	limit := int(stage.limits.GetConcurrency())
	if stage.shared() {
		return min(cmp.Or(limit, jobspec.DefaultSharedCalls), maxSharedCalls)
	}
	return limit
}

// mostSlots returns the maximum number of slots that the stage can use, or 0 for no limit.
func (stage *stage) mostSlots() int {
	if stage.shared() {
		return (stage.concurrency()-1)/callsPerAnchor + 1
	}
	return stage.concurrency()
}

// mayShare reports whether the batch's lease may share a slot with other leases, as an anchor or as a guest.
func (batch *batch) mayShare() bool { return batch.stage.shared() && !batch.wantsAll() }

// guest reports whether the lease has no slot of its own, and runs in the slot of another lease (its anchor).
func (lease *lease) guest() bool { return lease.slots == 0 }

// needsNoSlot reports whether a batch should run as a guest instead of taking a slot on a worker. That is the case if the worker
// already has an anchor that can take the batch, or if the stage has enough such anchors elsewhere.
func (l *Ledger) needsNoSlot(batch *batch, worker *workers.Worker) bool {
	if !batch.mayShare() {
		return false
	}
	anchors := 0
	for _, lease := range batch.stage.anchors {
		if l.welcomes(lease, batch) {
			if anchors++; lease.worker == worker {
				return true
			}
		}
	}
	return anchors >= batch.stage.mostSlots()
}

// welcomes reports whether a batch may run as the guest of an anchor.
func (l *Ledger) welcomes(anchor *lease, batch *batch) bool {
	worker := anchor.worker
	if !anchor.running || !worker.Ready() || !batch.mayShare() {
		return false
	}
	return l.canFinish(batch, worker).Kind == why.Nothing && !l.reservedForOthers(worker, batch)
}

// addAnchor registers a lease that has a slot, so that guest leases can share the slot.
func (l *Ledger) addAnchor(lease *lease) {
	stage := lease.batch.stage
	if stage.anchors = append(stage.anchors, lease); len(stage.anchors) == 1 {
		l.anchored = append(l.anchored, stage)
	}
}

// removeAnchor notes the end of a lease, which may be an anchor.
func (l *Ledger) removeAnchor(lease *lease) {
	stage := lease.batch.stage
	if !slices.Contains(stage.anchors, lease) {
		return
	}
	if stage.anchors = without(stage.anchors, lease); len(stage.anchors) == 0 {
		l.anchored = without(l.anchored, stage)
	}
	l.newWork = true
}

// inviteGuests grants guest leases, which share the slot of a running lease (an anchor). It takes the anchors in
// turn, until each stage reaches its concurrency limit.
func (l *Ledger) inviteGuests() {
	for _, stage := range l.anchored {
		for refused := 0; refused < len(stage.anchors) && stage.job.queue != nil; refused++ {
			anchor := stage.anchors[0]
			stage.anchors = append(stage.anchors[1:], anchor)
			if batch := l.nextGuest(anchor); batch != nil {
				l.grantSlots(batch, anchor.worker, 0)
				refused = -1
			}
		}
	}
}

// nextGuest returns a ready or new batch that may run in the slot of the given anchor lease, or nil.
func (l *Ledger) nextGuest(anchor *lease) *batch {
	stage := anchor.batch.stage
	if l.stageBlocked(stage).Kind != why.Nothing {
		return nil
	}
	for _, batch := range stage.ready {
		if l.leasable(batch) && l.welcomes(anchor, batch) {
			return batch
		}
	}
	from, to, ok := l.uncut(stage)
	if !ok {
		return nil
	}
	if next := l.cutFor(stage, anchor.worker, from, to); l.welcomes(anchor, &next) {
		return l.addBatch(stage, next.from, next.to)
	}
	return nil
}
