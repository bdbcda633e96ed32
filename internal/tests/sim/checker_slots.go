package sim

import (
	"math/bits"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// This file checks that a slot is held, claimed or preempted only for work that can then start. It can't see the
// ledger's claims, so it infers them from the slots that stay free.

// maxLargeBatchWait is how long a large batch may wait if no item is longer than longItemDuration. It allows for other
// jobs' claims that come first.
const maxLargeBatchWait = 5 * longItemDuration

func (j *slotJob) needsManySlotsOrGPU() bool { return j.isPlanned && (j.cpus > 1 || j.gpus > 0) }

// maxClaims returns how many workers the job may keep other jobs off, apart from those on which long items stall it.
func (j *slotJob) maxClaims() int {
	if !j.needsManySlotsOrGPU() {
		return 0
	}
	return min(max(j.leaseCount, 1), j.unleasedItemCount)
}

// freeCapacity returns the slots and GPUs that are not taken by the items that began by the given moment.
func (k *slotWorker) freeCapacity(beganBy simTime) (slots, gpus int) {
	slots, gpus = k.Slots, k.GPUs
	for _, item := range k.items {
		if item.startedAt <= beganBy {
			slots -= int(item.Slots)
			gpus -= bits.OnesCount64(item.GpuMask)
		}
	}
	return slots, gpus
}

// hasCapacityFor reports whether a job's next item fits beside the items that began by the given moment.
func (k *slotWorker) hasCapacityFor(j *slotJob, beganBy simTime) bool {
	slots, gpus := k.freeCapacity(beganBy)
	if !j.isPlanned {
		return slots > 0
	}
	return slots >= min(j.cpus, k.Slots) && gpus >= j.gpus
}

func countMatches[T any](list []T, matches func(T) bool) (n int) {
	for _, x := range list {
		if matches(x) {
			n++
		}
	}
	return n
}

// hasUnclaimedCapacity reports whether more of the selected workers have capacity for a job than other jobs may claim.
func (s *slotWorld) hasUnclaimedCapacity(j *slotJob, selects func(*slotWorker) bool) bool {
	withRoom := countMatches(s.fleet, func(k *slotWorker) bool { return selects(k) && k.hasCapacityFor(j, s.now) })
	stalledWorkers := countMatches(s.fleet, func(k *slotWorker) bool { return selects(k) && s.hasRunLongItem(j, k) })
	for _, other := range s.jobs {
		if other != j {
			withRoom -= other.maxClaims() + min(other.maxClaims(), stalledWorkers, 1)
		}
	}
	return withRoom > 0
}

// hasRunLongItem reports whether one of a job's items has run on a worker for long enough to stall a claim.
func (s *slotWorld) hasRunLongItem(j *slotJob, k *slotWorker) bool {
	isLong := func(item *slotItem) bool {
		return item.job == j && s.now-item.startedAt >= s.params.ledger.PreemptAfter
	}
	return k.jobsThatRanLongItems[j] || slices.ContainsFunc(k.items, isLong)
}

// checkPlacement checks that a new item fits, and avoids workers with GPUs if it can.
func (s *slotWorld) checkPlacement(k *slotWorker, item *slotItem) {
	if !k.hasCapacityFor(item.job, s.now) {
		s.checker.reportViolation("job %d gets a lease on %s, which has no room for it", item.job.id, k.ID)
	}
	if k.GPUs > 0 && s.hasUnclaimedCapacity(item.job, func(k *slotWorker) bool { return k.GPUs == 0 }) {
		s.checker.reportViolation("job %d takes a slot on %s, although a worker without GPUs has room", item.job.id, k.ID)
	}
}

// checkPreemptionWasNeeded checks that the first item to start after a preemption may preempt every victim, and needs
// its slots or GPUs.
func (s *slotWorld) checkPreemptionWasNeeded(k *slotWorker, started *slotItem, victims []*slotItem) {
	free, freeGPUs := k.freeCapacity(s.now)
	for _, victim := range victims {
		mayPreempt := victim.job.priority <= started.job.priority-preemptingPriorityGap ||
			victim.job.user != started.job.user && victim.job.priority <= started.job.priority
		wasNeeded := free < int(victim.Slots) || freeGPUs < victim.job.gpus && victim.Kind != model.KindPlan
		if !mayPreempt || !wasNeeded {
			s.checker.reportViolation("job %d is preempted in vain: job %d starts, and leaves %d slots free", victim.job.id, started.job.id, free)
		}
	}
}

// checkJobSlotCount checks that a job has neither too many slots nor too few.
func (s *slotWorld) checkJobSlotCount(j *slotJob) {
	couldGrow := j.isPlanned && j.unleasedItemCount > 0 && s.hasUnclaimedCapacity(j, func(*slotWorker) bool { return true })
	switch {
	case j.rateLimit != "" && (j.leaseCount > 0 || !couldGrow):
		s.checkRateLimitedJobSlots(j, couldGrow)
	case couldGrow:
		s.checker.reportViolation("job %d waits beside more free workers than the waiting batches may claim", j.id)
	case j.isPlanned && j.unleasedItemCount > 0:
		s.checkStalledClaims(j)
		s.checkStarvation(j)
	}
}

// checkRateLimitedJobSlots checks that a job has at most one slot more than its longest calls need, and that it doesn't
// waste its rate while slots are free. For example, calls of 10 s at one call every 3 s need four slots.
func (s *slotWorld) checkRateLimitedJobSlots(j *slotJob, couldGrow bool) {
	interval := callIntervalByRateLimit[j.rateLimit]
	if needed := int(j.maxItemDuration/interval) + 1; j.leaseCount > needed+1 {
		s.checker.reportViolation("job %d holds %d slots, but its rate needs %d", j.id, j.leaseCount, needed)
	}
	if !couldGrow {
		j.rateUsedAt = s.now
	} else if unused := s.now - j.rateUsedAt; unused > interval+slotHeartbeatInterval+time.Second {
		s.checker.reportViolation("job %d has started no call for %v, although a slot is free", j.id, unused)
	}
}

// checkStalledClaims checks that a waiting job is kept off a free worker only by its own long items, or for a
// large batch that no long items hold up.
func (s *slotWorld) checkStalledClaims(j *slotJob) {
	longAgo := s.now - s.params.ledger.PreemptAfter
	for _, k := range s.fleet {
		startsSoon := func(other *slotJob) bool {
			return other != j && other.maxClaims() > 0 && k.hasCapacityFor(other, longAgo-slotHeartbeatInterval)
		}
		if k.hasCapacityFor(j, s.now) && !s.hasRunLongItem(j, k) && !slices.ContainsFunc(s.jobs, startsSoon) {
			s.checker.reportViolation("job %d waits while %s keeps slots free behind a long item", j.id, k.ID)
		}
	}
}

// checkStarvation checks that a large batch doesn't wait longer than maxLargeBatchWait. The limit applies only if the
// user has no other job, no other job has a higher priority or unbounded items, and at most one has long items.
func (s *slotWorld) checkStarvation(j *slotJob) {
	if j.maxClaims() == 0 || j.leaseCount > 0 || s.now-j.lastLeaseEndedAt <= maxLargeBatchWait {
		return
	}
	hasLongItems := func(other *slotJob) bool { return other != j && other.maxItemDuration > shortItemDuration }
	mayDelay := func(other *slotJob) bool {
		return other != j && (other.user == j.user || other.priority > j.priority || other.maxItemDuration > longItemDuration)
	}
	if countMatches(s.jobs, hasLongItems) <= 1 && !slices.ContainsFunc(s.jobs, mayDelay) {
		s.checker.reportViolation("job %d starves: its large batch has waited for %v", j.id, s.now-j.lastLeaseEndedAt)
	}
}
