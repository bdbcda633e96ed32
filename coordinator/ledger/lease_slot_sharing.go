package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// If a function spends most of its time waiting, all its calls on a worker share one process, which takes one
// slot. The lease that holds this slot is called the slot owner. While the slot owner runs, the worker gets further
// leases of the same stage. These leases are called slot sharers, and take no slot. When the slot owner ends, the usual
// rules decide which job gets the slot.

// callsPerSlotOwner is the number of concurrent calls per process. A stage with a higher concurrency gets more
// processes, if there are other workers.
const callsPerSlotOwner = 64

// maxSharedCalls limits the number of leases in a stage whose calls share a process. Such a stage needs its own
// limit, because slot sharers use neither slots nor credit.
const maxSharedCalls = 10_000

// slotSharerSlots is the slot count that identifies a lease as a slot sharer.
const slotSharerSlots = 0

// sharesSlots reports whether the stage's leases on a worker share a slot.
func (s *stage) sharesSlots() bool {
	return s.userCallTraits().GetShared() && s.hasRecordBasedPositions()
}

// concurrencyLimit returns the maximum number of leases that the stage may have at once, or 0 for no limit.
func (s *stage) concurrencyLimit() int {
	limit := int(s.limits.GetConcurrency())
	if s.sharesSlots() {
		return min(cmp.Or(limit, jobspec.DefaultAsyncConcurrency), maxSharedCalls)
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

// sharesSlot reports whether the lease has no slot of its own, and runs in the slot of another lease (its slot
// owner).
func (ls *lease) sharesSlot() bool { return ls.slots == slotSharerSlots }

// shouldShareExistingSlot reports whether a batch should run as a slot sharer instead of taking a slot on a worker.
// That is the case if the worker already has a slot owner that can take the batch, or if the stage has enough such slot
// owners elsewhere.
func (l *Ledger) shouldShareExistingSlot(batch *batch, worker *workers.Worker) bool {
	if !batch.mayShareSlot() {
		return false
	}

	stage := batch.stage
	ownersElsewhere := 0
	for _, owner := range stage.slotOwnerLeases {
		if !l.canShareSlot(owner, batch) {
			continue
		}
		if owner.worker == worker {
			return true
		}
		ownersElsewhere++
	}

	// Another process would not speed up a stage that is waiting for its rate limit.
	return ownersElsewhere >= stage.maxUsableSlots() || (ownersElsewhere > 0 && stage.isThrottledByRateLimit())
}

// canShareSlot reports whether a batch may run as the slot sharer of a slot owner.
func (l *Ledger) canShareSlot(slotOwner *lease, batch *batch) bool {
	worker := slotOwner.worker
	if !slotOwner.hasSlot || !worker.IsReady() || !batch.mayShareSlot() {
		return false
	}
	wouldDelayClaim := l.loadsByWorker[worker].wholeWorkerClaim() != nil && l.isClaimedForOtherBatch(worker, batch)
	return !wouldDelayClaim && l.checkSuitabilityAndTime(batch, worker).Kind == placement.OK
}

// addSlotOwner registers a lease that has a slot, so that slot sharers can share the slot.
func (l *Ledger) addSlotOwner(lease *lease) {
	stage := lease.batch.stage
	stage.slotOwnerLeases = append(stage.slotOwnerLeases, lease)
	if len(stage.slotOwnerLeases) == 1 {
		l.slotSharingStages = append(l.slotSharingStages, stage)
	}
}

// removeSlotOwner unregisters an ended lease. It does nothing if the lease is not a slot owner.
func (l *Ledger) removeSlotOwner(lease *lease) {
	stage := lease.batch.stage
	if !slices.Contains(stage.slotOwnerLeases, lease) {
		return
	}
	stage.slotOwnerLeases = removeElement(stage.slotOwnerLeases, lease)
	if len(stage.slotOwnerLeases) == 0 {
		l.slotSharingStages = removeElement(l.slotSharingStages, stage)
	}
	l.needsOfferToAllWorkers = true
}

// grantSlotSharingLeases offers work to each stage's slot owners in round-robin order, until all of them in a row have
// declined, or the job has nothing left to lease.
func (l *Ledger) grantSlotSharingLeases() {
	for _, stage := range l.slotSharingStages {
		declinedInARow := 0
		for declinedInARow < len(stage.slotOwnerLeases) && stage.job.queue != nil {
			slotOwner := stage.slotOwnerLeases[0]
			stage.slotOwnerLeases = append(stage.slotOwnerLeases[1:], slotOwner)

			batch := l.pickBatchToShareSlot(slotOwner)
			if batch == nil {
				declinedInARow++
				continue
			}
			l.issueLease(batch, slotOwner.worker, slotSharerSlots)
			declinedInARow = 0
		}
	}
}

// pickBatchToShareSlot returns a batch that may run in the slot of the given owner, or nil. If no ready batch can, it
// cuts a new one.
func (l *Ledger) pickBatchToShareSlot(slotOwner *lease) *batch {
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
