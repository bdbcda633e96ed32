package ledger

import (
	"cmp"
	"math/bits"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/resources"
)

// This file places the leases that need GPUs or several slots. The use of a worker's GPUs is always computed from
// the worker's leases. Workers report their leases when they attach, so a failover loses no information about
// GPUs.

// slotsNeeded returns how many of a worker's slots a batch waits for.
func (b *batch) slotsNeeded(worker *workers.Worker) int {
	if b.needsWholeWorker() {
		return worker.Slots
	}
	return b.stage.group.slotsPerLease(worker)
}

// batchFitsBesideLeases reports whether a worker would have the slots and GPUs for a batch if only some of its leases
// stayed.
func (l *Ledger) batchFitsBesideLeases(batch *batch, worker *workers.Worker, stays func(*lease) bool) bool {
	var remaining workerLoad
	freeSlots := worker.Slots
	onlyDrivers := true
	for _, lease := range l.loadsByWorker[worker].leases {
		if stays(lease) {
			remaining.leases = append(remaining.leases, lease)
			freeSlots -= lease.slots
			onlyDrivers = onlyDrivers && lease.isStreamDriver()
		}
	}

	if share := batch.stage.needs.GPUs; share > 0 {
		used, shared := remaining.gpuUsage()
		takenGPUs := bits.OnesCount64(uint64(used.DevicesWithoutCapacity(allGPUs(worker), share)))
		if shared[batch.stage] == 0 && worker.GPUs-takenGPUs < share.DeviceCount() {
			return false
		}
	}

	switch {
	case batch.needsCrashIsolation():
		return len(remaining.leases) == 0
	case onlyDrivers: // as in checkFreeSlotsAndGPUs, the batch takes the slots that the streams leave
		return freeSlots >= max(batch.stage.group.slotsForDeclaredMemory(worker), 1)
	}
	return !batch.needsWholeWorker() && freeSlots >= batch.slotsNeeded(worker)
}

// checkFreeSlotsAndGPUs checks whether a worker has enough free GPUs and slots for a stage's next lease. It returns
// what is missing, or placement.OK.
func (l *Ledger) checkFreeSlotsAndGPUs(stage *stage, worker *workers.Worker) placement.Reason {
	switch {
	case l.lacksGPUs(stage, worker):
		return placement.Reason{Kind: placement.GPUsInUse, Detail: stage.needs.GPUs.String()}
	// Wait for more slots only if the worker runs ordinary batches, because streams' drivers never free their
	// slots.
	case stage.needs.CPUs > 1 && worker.FreeSlots() < stage.needs.SlotsForCPUs(worker.Slots) && l.hasNonDriverLeases(worker):
		return placement.Reason{Kind: placement.TooFewFreeSlots}
	case stage.group.slotsForDeclaredMemory(worker) > max(worker.FreeSlots(), 1):
		return placement.Reason{Kind: placement.TooFewFreeSlots}
	}
	return placement.Reason{}
}

func (s *stage) slotsForNextLease(worker *workers.Worker) int {
	free := worker.FreeSlots()
	if u := s.job.user; u.slotQuota > 0 {
		free = min(free, u.slotQuota-u.leasedSlots)
	}
	return max(s.needs.SlotsForCPUs(free), s.group.slotsForDeclaredMemory(worker))
}

// lacksGPUs reports whether a stage needs GPUs that are not free on a worker.
func (l *Ledger) lacksGPUs(stage *stage, worker *workers.Worker) bool {
	return stage.needs.GPUs > 0 && l.chooseGPUs(stage, worker) == 0
}

// chooseGPUs returns the GPUs for a stage's next lease on a worker. The result is empty if the GPUs are taken or the
// stage needs none. It prefers the GPUs of an idle process of the stage, and then the least used GPUs.
func (l *Ledger) chooseGPUs(stage *stage, worker *workers.Worker) (chosen resources.GPUSet) {
	share := stage.needs.GPUs
	if share == 0 || share.DeviceCount() > worker.GPUs {
		return 0
	}

	load := l.loadsByWorker[worker]
	used, shared := load.gpuUsage()
	if gpus := shared[stage]; gpus != 0 {
		return gpus
	}
	var heldByIdle resources.GPUUsage
	for _, process := range load.idleProcesses {
		if process.stage == stage && process.gpus != 0 && used.DevicesWithoutCapacity(process.gpus, share) == 0 {
			return process.gpus
		}
		heldByIdle.Add(process.gpus, process.stage.needs.GPUs)
	}

	leastUsedFirst := slices.Collect(allGPUs(worker).All())
	slices.SortStableFunc(leastUsedFirst, func(a, b int) int {
		return cmp.Or(cmp.Compare(used[a], used[b]), cmp.Compare(heldByIdle[a], heldByIdle[b]))
	})
	for _, i := range leastUsedFirst[:share.DeviceCount()] {
		chosen |= 1 << i
	}
	if used.DevicesWithoutCapacity(chosen, share) != 0 {
		return 0
	}
	return chosen
}

// allGPUs returns the set of a worker's GPUs, which has one bit for each.
func allGPUs(worker *workers.Worker) resources.GPUSet { return 1<<worker.GPUs - 1 }

// gpuUsage returns how much of each GPU the worker's leases use. If a stage's leases share a process, their GPUs
// are counted only once. The second result lists the GPUs of each such stage.
func (load *workerLoad) gpuUsage() (used resources.GPUUsage, shared map[*stage]resources.GPUSet) {
	shared = map[*stage]resources.GPUSet{}
	for _, lease := range load.leases {
		stage := lease.batch.stage
		used.Add(lease.gpus&^shared[stage], stage.needs.GPUs)
		if stage.plan.GetCalls().GetShared() {
			shared[stage] = lease.gpus
		}
	}
	return used, shared
}

// maxConcurrentLeases returns how many leases with the group's requirements a worker can run at the same time.
func (g *workerGroup) maxConcurrentLeases(worker *workers.Worker) int {
	n := worker.Slots / g.slotsPerLease(worker)
	if g.needs.GPUs > 0 {
		return min(n, g.needs.GPUs.CountFittingOn(worker.GPUs))
	}
	return n
}
