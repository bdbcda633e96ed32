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
func (l *Ledger) limitsOf(stage *stage) *pb.StepLimits {
	all := stage.job.limits
	limits := all.OfBatches(stage.plan)
	switch {
	case !l.cfg.OneWorker || !all.Uneven(stage.plan):
	// Slot sharers take no slots, so only this limit bounds the number of the stage's leases.
	case stage.plan.GetCalls().GetShared():
		limits.Concurrency = all.OfCalls(stage.plan).Concurrency
	default:
		limits.Concurrency = anyConcurrency
	}
	return limits
}

// maxAttempts returns the max_attempts setting that applies to the stage.
func (s *stage) maxAttempts() uint32 { return s.job.MaxAttempts(s.limits) }

// countedLeases returns the number of leases that count against the stage's concurrency limit.
func (s *stage) countedLeases() int {
	if len(s.steps) > 0 && s.role != roleStream || s.inPipeline() {
		return s.leases
	}
	return s.job.leases
}

// full reports whether the stage is at its concurrency limit.
func (s *stage) full() bool {
	limit := s.concurrency()
	return limit > 0 && s.countedLeases() >= limit
}

// fillsCores reports whether a stage without a concurrency limit already uses one slot for each of a worker's
// cores. The stage should get no more slots there, because the worker has extra slots only to satisfy the
// concurrency of another step.
func (l *Ledger) fillsCores(stage *stage, worker *workers.Worker) bool {
	hasAddedSlots := worker.Cores > 0 && worker.Cores < worker.Slots
	if !hasAddedSlots || stage.concurrency() > 0 || stage.needs.GPUs > 0 {
		return false
	}
	if !stage.inPipeline() && !slices.ContainsFunc(stage.job.limits, func(own *pb.StepLimits) bool { return own.GetConcurrency() > 0 }) {
		return false
	}
	taken := 0
	for _, lease := range l.loads[worker].leases {
		if lease.batch.stage == stage {
			taken += lease.slots
		}
	}
	return taken >= worker.Cores
}
