package ledger

import (
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Each program or function in a job has its own limits, and the planner has assigned these limits to the stages
// that run it. All other stages use the job's limits, and share the job's concurrency limit.

// unlimitedConcurrency stands for no concurrency limit. It is larger than the number of slots on any worker.
const unlimitedConcurrency = 1 << 16

// stageBatchLimits returns the limits of a stage's batches. If several steps run in the same batches, the lowest of
// their concurrencies applies. The exception is a cluster with only one worker, where the worker can enforce each
// step's concurrency exactly.
func (l *Ledger) stageBatchLimits(stage *stage) *pb.StepLimits {
	stepLimits := stage.job.stepLimits
	limits := stepLimits.CombinedForBatch(stage.plan)
	if !l.cfg.SingleWorker || !stepLimits.HasMixedConcurrency(stage.plan) {
		return limits
	}
	if stage.plan.GetCalls().GetShared() {
		// Slot sharers take no slots, so only this limit bounds the number of the stage's leases.
		limits.Concurrency = stepLimits.ForFirstCallingStep(stage.plan).Concurrency
	} else {
		limits.Concurrency = unlimitedConcurrency
	}
	return limits
}

// configuredMaxAttempts returns the max_attempts setting that applies to the stage.
func (s *stage) configuredMaxAttempts() uint32 { return s.job.MaxAttempts(s.limits) }

// concurrencyLimitedLeaseCount returns the number of leases that count against the stage's concurrency limit.
func (s *stage) concurrencyLimitedLeaseCount() int {
	hasOwnLimit := (len(s.userSteps) > 0 && s.role != roleStream) || s.inPipeline()
	if hasOwnLimit {
		return s.leaseCount
	}
	return s.job.leaseCount
}

func (s *stage) isAtConcurrencyLimit() bool {
	limit := s.concurrencyLimit()
	return limit > 0 && s.concurrencyLimitedLeaseCount() >= limit
}

// usesAllCores reports whether a stage without a concurrency limit already uses one slot for each of a worker's
// cores. The stage should get no more slots there, because the worker has extra slots only to satisfy the
// concurrency of another step.
func (l *Ledger) usesAllCores(stage *stage, worker *workers.Worker) bool {
	hasAddedSlots := worker.Cores > 0 && worker.Cores < worker.Slots
	if !hasAddedSlots || stage.concurrencyLimit() > 0 || stage.needs.GPUs > 0 {
		return false
	}
	setsConcurrency := func(limits *pb.StepLimits) bool { return limits.GetConcurrency() > 0 }
	if !stage.inPipeline() && !slices.ContainsFunc(stage.job.stepLimits, setsConcurrency) {
		return false
	}

	slotsInUse := 0
	for _, lease := range l.loadsByWorker[worker].leases {
		if lease.batch.stage == stage {
			slotsInUse += lease.slots
		}
	}
	return slotsInUse >= worker.Cores
}
