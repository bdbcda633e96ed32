package ledger

import (
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/resources"
)

// A worker's slots divide its memory equally, so a lease obtains the memory that its stage declares by occupying
// several slots, as it does for --cpus. However, a process with too few cores is only slower, whereas one with too
// little memory is killed. The slots for memory are therefore never capped: the batch waits until it can have them all.

// slotsForDeclaredMemory returns how many of a worker's slots hold the memory that the group's stages declare, or 0 if
// they declare none. If the worker is too small, the result exceeds its slots.
func (g *workerGroup) slotsForDeclaredMemory(worker *workers.Worker) int {
	// One worker of an unknown size is assumed to have room for all leases.
	if worker.Slots == unknownWorkerCapacity {
		return 0
	}
	return resources.SlotsForMemory(g.needs.MemoryBytes, min(worker.MemoryBytes, g.maxMemoryBytes), worker.Slots)
}

// slotsPerLease returns how many of a worker's slots a lease needs for its cores and its memory.
func (g *workerGroup) slotsPerLease(worker *workers.Worker) int {
	return max(g.needs.SlotsForCPUs(worker.Slots), g.slotsForDeclaredMemory(worker))
}

// estimateSlotsPerLease is like slotsPerLease, for a lease whose worker is not chosen yet. It assumes the member on
// which the memory takes the fewest slots.
func (g *workerGroup) estimateSlotsPerLease() int {
	slots := max(g.needs.CPUs, 1)
	if g.needs.MemoryBytes == 0 || len(g.members) == 0 {
		return slots
	}
	best := slices.MinFunc(g.members, func(a, b *workers.Worker) int { return g.slotsForDeclaredMemory(a) - g.slotsForDeclaredMemory(b) })
	return max(slots, g.slotsForDeclaredMemory(best))
}

// checkSlotsForDeclaredMemory returns why the user's quota or the worker's streams deny a batch the slots for its
// memory, or placement.OK. Claiming the worker would not help in either case.
func (l *Ledger) checkSlotsForDeclaredMemory(batch *batch, worker *workers.Worker) placement.Reason {
	stage := batch.stage
	slots := stage.group.slotsForDeclaredMemory(worker)
	// A batch that runs in isolation evicts the streams, and takes all slots regardless of the quota.
	if slots <= 1 || batch.needsCrashIsolation() {
		return placement.Reason{}
	}

	// A job without leases may exceed the quota, or the user's other jobs would take each slot as it became free.
	user := stage.job.user
	exceedsQuota := user.slotQuota > 0 && user.leasedSlots+slots > user.slotQuota
	if exceedsQuota && stage.job.leaseCount > 0 {
		return placement.Reason{Kind: placement.MemoryOverQuota}
	}
	if slots > l.nonDriverSlots(worker) {
		return placement.Reason{Kind: placement.StreamsHoldMemory}
	}
	return placement.Reason{}
}

// nonDriverSlots returns the slots of a worker that no stream's driver occupies. Only these slots ever become free.
func (l *Ledger) nonDriverSlots(worker *workers.Worker) int {
	slots := worker.Slots
	if load := l.loadsByWorker[worker]; load != nil && load.streamDriverCount > 0 {
		for _, lease := range load.leases {
			if lease.isStreamDriver() {
				slots -= lease.slots
			}
		}
	}
	return max(slots, 0)
}
