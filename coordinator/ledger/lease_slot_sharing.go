package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// If a function spends most of its time waiting, all its calls on a worker share one process, which takes one
// slot. The lease that holds this slot is called the slot owner. While the slot owner runs, the worker gets further leases
// of the same stage. These leases are called slot sharers, and take no slot. When the slot owner ends, the usual rules
// decide which job gets the slot.

// callsPerSlotOwner is the number of concurrent calls per process. A stage with a higher concurrency gets more
// processes, if there are other workers.
const callsPerSlotOwner = 64

// maxSharedCalls limits the number of leases in a stage whose calls share a process. Such a stage needs its own
// limit, because slot sharers use neither slots nor credit.
const maxSharedCalls = 10_000

// sharesSlots reports whether the stage's leases on a worker share a slot.
func (s *stage) sharesSlots() bool { return s.callPlan().GetShared() && s.hasRecordLayout() }

// concurrencyLimit returns the maximum number of leases that the stage may have at once, or 0 for no limit.
func (s *stage) concurrencyLimit() int {
	limit := int(s.limits.GetConcurrency())
	if s.sharesSlots() {
		return min(cmp.Or(limit, jobspec.DefaultSharedCalls), maxSharedCalls)
	}
	return limit
}

// maxUsableSlots returns the maximum number of slots that the stage can use, or 0 for no limit.
func (s *stage) maxUsableSlots() int {
	if s.sharesSlots() {
		return (s.concurrencyLimit()-1)/callsPerSlotOwner + 1
	}
	return s.concurrencyLimit()
}

// mayShareSlot reports whether the batch's lease may share a slot with other leases, as its owner or as a sharer.
func (b *batch) mayShareSlot() bool { return b.stage.sharesSlots() && !b.needsWholeWorker() }

// isSlotSharer reports whether the lease has no slot of its own, and runs in the slot of another lease (its slot owner).
func (ls *lease) isSlotSharer() bool { return ls.slots == 0 }

// shouldRunAsSlotSharer reports whether a batch should run as a slot sharer instead of taking a slot on a worker. That is the case if the worker
// already has a slot owner that can take the batch, or if the stage has enough such slot owners elsewhere.
func (l *Ledger) shouldRunAsSlotSharer(batch *batch, worker *workers.Worker) bool {
	if !batch.mayShareSlot() {
		return false
	}
	slotOwners := 0
	for _, lease := range batch.stage.slotOwners {
		if l.canShareSlot(lease, batch) {
			slotOwners++
			if lease.worker == worker {
				return true
			}
		}
	}
	return slotOwners >= batch.stage.maxUsableSlots() || slotOwners > 0 && batch.stage.isThrottled()
}

// canShareSlot reports whether a batch may run as the slot sharer of a slot owner.
func (l *Ledger) canShareSlot(slotOwner *lease, batch *batch) bool {
	worker := slotOwner.worker
	if !slotOwner.hasSlot || !worker.IsReady() || !batch.mayShareSlot() {
		return false
	}
	isBarred := l.loadsByWorker[worker].isBeingEmptied() && l.isReservedForOtherBatch(worker, batch)
	return !isBarred && l.checkSuitabilityAndTime(batch, worker).Kind == placement.OK
}

// addSlotOwner registers a lease that has a slot, so that slot sharers can share the slot.
func (l *Ledger) addSlotOwner(lease *lease) {
	stage := lease.batch.stage
	stage.slotOwners = append(stage.slotOwners, lease)
	if len(stage.slotOwners) == 1 {
		l.slotSharingStages = append(l.slotSharingStages, stage)
	}
}

// removeSlotOwner notes the end of a lease, which may be a slot owner.
func (l *Ledger) removeSlotOwner(lease *lease) {
	stage := lease.batch.stage
	if !slices.Contains(stage.slotOwners, lease) {
		return
	}
	stage.slotOwners = removeElement(stage.slotOwners, lease)
	if len(stage.slotOwners) == 0 {
		l.slotSharingStages = removeElement(l.slotSharingStages, stage)
	}
	l.needsFleetPass = true
}

// grantSlotSharers grants slot sharers, which share the slot of a running lease (a slot owner). It takes the slot owners in
// turn, until each stage reaches its concurrency limit.
func (l *Ledger) grantSlotSharers() {
	for _, stage := range l.slotSharingStages {
		for refused := 0; refused < len(stage.slotOwners) && stage.job.queue != nil; refused++ {
			slotOwner := stage.slotOwners[0]
			stage.slotOwners = append(stage.slotOwners[1:], slotOwner)
			if batch := l.pickSlotSharerBatch(slotOwner); batch != nil {
				l.issueLease(batch, slotOwner.worker, 0)
				refused = -1
			}
		}
	}
}

// pickSlotSharerBatch returns a ready or new batch that may run in the slot of the given owner, or nil.
func (l *Ledger) pickSlotSharerBatch(slotOwner *lease) *batch {
	stage := slotOwner.batch.stage
	if l.checkStageLeasable(stage).Kind != placement.OK {
		return nil
	}
	for _, batch := range stage.readyBatches {
		if l.inLeasableRange(batch) && l.canShareSlot(slotOwner, batch) {
			return batch
		}
	}
	from, to, ok := l.firstFreeRange(stage)
	if !ok {
		return nil
	}
	if next := l.batchSizedForWorker(stage, slotOwner.worker, from, to); l.canShareSlot(slotOwner, &next) {
		return l.addBatch(stage, next.from, next.to)
	}
	return nil
}
