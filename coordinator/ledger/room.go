package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/needs"
)

// This file places the leases that need GPUs or several slots. The use of a worker's GPUs is always computed from
// the worker's leases. Workers report their leases when they attach, so a failover loses no information about
// GPUs.

// awaited is a reservation of a worker's slots or GPUs for a job that has no lease yet. Without it, smaller
// batches would take each slot or share of a GPU as it becomes free, and the job would starve.
type awaited struct {
	stage *stage   // the stage that waits; nil if nothing is reserved
	lacks why.Kind // what the stage lacks: FewSlots or GPUsTaken
}

// bars reports whether the reservation forbids the stage k to use the reserved slots or GPUs.
func (a awaited) bars(k *stage) bool {
	return a.stage != nil && a.stage != k && (a.lacks == why.FewSlots || k.needs.GPUs > 0)
}

// await reserves a worker's slots or GPUs for a stage, if they are all that the stage lacks to run there. The
// reservation lasts until the worker is next offered leases.
func (l *Ledger) await(k *stage, w *workers.Worker) {
	h := l.loads[w]
	fitsAnySlot := k.needs.CPUs <= 1 && k.needs.GPUs == 0
	if h.awaited.stage != nil || k.job.leases > 0 || fitsAnySlot {
		return
	}
	t := l.next(k)
	if t == nil {
		return
	}
	endless := func(x *lease) bool { return x.gpus != 0 && x.keeps() }
	if lacks := l.fit(t, w).Kind; lacks == why.FewSlots || lacks == why.GPUsTaken && !slices.ContainsFunc(h.leases, endless) {
		h.awaited = awaited{k, lacks}
	}
}

// lacksRoom checks whether a worker has enough free GPUs and slots for a stage's next lease. It returns what is
// missing, or why.Nothing.
func (l *Ledger) lacksRoom(k *stage, w *workers.Worker) why.Reason {
	switch {
	case k.needs.GPUs > 0 && l.freeGPUs(k, w) == 0:
		return why.Reason{Kind: why.GPUsTaken, Name: k.needs.GPUs.String()}
	case l.loads[w].awaited.bars(k):
		return why.Reason{Kind: why.Awaited}
	// Wait for more slots only if the worker runs ordinary batches, because streams' keepers never free their
	// slots.
	case k.needs.CPUs > 1 && w.Free() < k.needs.Slots(w.Slots) && l.occupied(w):
		return why.Reason{Kind: why.FewSlots}
	}
	return why.Reason{}
}

// slotsOn returns the slots for a stage's next lease on a worker.
func (k *stage) slotsOn(w *workers.Worker) int {
	free := w.Free()
	if u := k.job.user; u.quota > 0 {
		free = min(free, u.quota-u.slots)
	}
	return k.needs.Slots(free)
}

// freeGPUs returns the GPUs for a stage's next lease on a worker. The result is empty if the GPUs are taken or the
// stage needs none. It prefers the GPUs of an idle process of the stage, and then the least used GPUs.
func (l *Ledger) freeGPUs(k *stage, w *workers.Worker) (chosen needs.Devices) {
	share := k.needs.GPUs
	if share == 0 || share.Devices() > w.GPUs {
		return 0
	}
	h := l.loads[w]
	used, shared := h.gpuUsage()
	if gpus := shared[k]; gpus != 0 {
		return gpus
	}
	var kept needs.Usage
	for _, p := range h.idle {
		if p.stage == k && p.gpus != 0 && used.Lacking(p.gpus, share) == 0 {
			return p.gpus
		}
		kept.Add(p.gpus, p.stage.needs.GPUs)
	}
	order := slices.Collect(allGPUs(w).All())
	slices.SortStableFunc(order, func(a, b int) int { return cmp.Or(cmp.Compare(used[a], used[b]), cmp.Compare(kept[a], kept[b])) })
	for _, i := range order[:share.Devices()] {
		chosen |= 1 << i
	}
	if used.Lacking(chosen, share) != 0 {
		return 0
	}
	return chosen
}

func allGPUs(w *workers.Worker) needs.Devices { return 1<<w.GPUs - 1 }

// gpuUsage returns how much of each GPU the worker's leases use. If a stage's leases share a process, their GPUs
// are counted only once. The second result lists the GPUs of each such stage.
func (h *workerLoad) gpuUsage() (used needs.Usage, shared map[*stage]needs.Devices) {
	shared = map[*stage]needs.Devices{}
	for _, x := range h.leases {
		k := x.batch.stage
		used.Add(x.gpus&^shared[k], k.needs.GPUs)
		if k.plan.GetCalls().GetShared() {
			shared[k] = x.gpus
		}
	}
	return used, shared
}

// leasesAtOnce returns how many leases with the group's requirements a worker can run at the same time.
func (p *group) leasesAtOnce(w *workers.Worker) int {
	n := w.Slots / p.needs.Slots(w.Slots)
	if p.needs.GPUs > 0 {
		return min(n, p.needs.GPUs.FitsInto(w.GPUs))
	}
	return n
}
