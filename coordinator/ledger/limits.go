package ledger

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Each program or function in a job has its own limits, and the planner has assigned these limits to the stages
// that run it. All other stages use the job's limits, and share the job's concurrency limit.

// anyConcurrency stands for no concurrency limit. It is larger than the number of slots on any worker.
const anyConcurrency = 1 << 16

// limitsOf returns the limits of a stage's batches. If several steps run in the same batches, the lowest of their
// concurrencies applies. The exception is a cluster with only one worker, where the worker can enforce each step's
// concurrency exactly.
func (l *Ledger) limitsOf(k *stage) *pb.StepLimits {
	all := k.job.limits
	limits := all.OfBatches(k.plan)
	switch {
	case !l.cfg.OneWorker || !all.Uneven(k.plan):
	// Guest leases take no slots, so only this limit bounds the number of the stage's leases.
	case k.plan.GetCalls().GetShared():
		limits.Concurrency = all.OfCalls(k.plan).Concurrency
	default:
		limits.Concurrency = anyConcurrency
	}
	return limits
}

// maxAttempts returns the max_attempts setting that applies to the stage.
func (k *stage) maxAttempts() uint32 { return k.job.MaxAttempts(k.limits) }

// countedLeases returns the number of leases that count against the stage's concurrency limit.
func (k *stage) countedLeases() int {
	if len(k.steps) > 0 && k.role != roleStream || k.inPipeline() {
		return k.leases
	}
	return k.job.leases
}

// full reports whether the stage is at its concurrency limit.
func (k *stage) full() bool {
	limit := k.concurrency()
	return limit > 0 && k.countedLeases() >= limit
}

// fillsCores reports whether a stage without a concurrency limit already uses one slot for each of a worker's
// cores. The stage should get no more slots there, because the worker has extra slots only to satisfy the
// concurrency of another step.
func (l *Ledger) fillsCores(k *stage, w *workers.Worker) bool {
	hasAddedSlots := w.Cores > 0 && w.Cores < w.Slots
	if !hasAddedSlots || k.concurrency() > 0 || k.needs.GPUs > 0 {
		return false
	}
	if !k.inPipeline() && !slices.ContainsFunc(k.job.limits, func(own *pb.StepLimits) bool { return own.GetConcurrency() > 0 }) {
		return false
	}
	taken := 0
	for _, x := range l.loads[w].leases {
		if x.batch.stage == k {
			taken += x.slots
		}
	}
	return taken >= w.Cores
}
