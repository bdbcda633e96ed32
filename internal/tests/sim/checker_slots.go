package sim

import (
	"math/bits"
	"slices"
	"time"
)

// This file checks that a slot is held, reserved or preempted only for work that can then start. It can't see the
// ledger's reservations, so it infers them from the slots that stay free.

// starvationTime is how long a large batch may wait if no item is longer than longItem. It allows the reservation to
// move twice.
const starvationTime = 5 * longItem

func (j *slotJob) isLarge() bool { return j.isPlanned && (j.cpus > 1 || j.gpus > 0) }

// mayReserve reports whether the job may keep other jobs off one worker.
func (j *slotJob) mayReserve() bool { return j.isLarge() && j.unleased > 0 && j.leases == 0 }

// freeBeside returns the slots and GPUs that are not taken by the items that began by the given moment.
func (k *slotWorker) freeBeside(beganBy moment) (slots, gpus int) {
	slots, gpus = k.Slots, k.GPUs
	for _, item := range k.items {
		if item.began <= beganBy {
			slots -= int(item.Slots)
			gpus -= bits.OnesCount64(item.GpuMask)
		}
	}
	return slots, gpus
}

// hasRoom reports whether a job's next item fits beside the items that began by the given moment.
func (k *slotWorker) hasRoom(j *slotJob, beganBy moment) bool {
	slots, gpus := k.freeBeside(beganBy)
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

// hasUnreservedRoom reports whether more of the selected workers have room for a job than other jobs may reserve.
func (s *slotWorld) hasUnreservedRoom(j *slotJob, selects func(*slotWorker) bool) bool {
	withRoom := countMatches(s.fleet, func(k *slotWorker) bool { return selects(k) && k.hasRoom(j, s.now) })
	return withRoom > countMatches(s.jobs, func(other *slotJob) bool { return other != j && other.mayReserve() })
}

// checkPlacement checks that a new item fits, and avoids workers with GPUs if it can.
func (s *slotWorld) checkPlacement(k *slotWorker, item *slotItem) {
	if !k.hasRoom(item.job, s.now) {
		s.checker.fail("job %d gets a lease on %s, which has no room for it", item.job.id, k.ID)
	}
	if k.GPUs > 0 && s.hasUnreservedRoom(item.job, func(k *slotWorker) bool { return k.GPUs == 0 }) {
		s.checker.fail("job %d takes a slot on %s, although a worker without GPUs has room", item.job.id, k.ID)
	}
}

// checkVictims checks that the first item to start after a preemption needs the slots of every victim.
func (s *slotWorld) checkVictims(k *slotWorker, started *slotItem, victims []*slotItem) {
	free, _ := k.freeBeside(s.now)
	for _, victim := range victims {
		if victim.job.user == started.job.user || free >= int(victim.Slots) {
			s.checker.fail("job %d is preempted in vain: job %d starts, and leaves %d slots free", victim.job.id, started.job.id, free)
		}
	}
}

// checkSlotsOf checks that a job has neither too many slots nor too few.
func (s *slotWorld) checkSlotsOf(j *slotJob) {
	couldGrow := j.isPlanned && j.unleased > 0 && s.hasUnreservedRoom(j, func(*slotWorker) bool { return true })
	switch {
	case j.rate != "" && (j.leases > 0 || !couldGrow):
		s.checkRateSlots(j, couldGrow)
	case couldGrow:
		s.checker.fail("job %d waits beside more free workers than the waiting batches may reserve", j.id)
	case j.isPlanned && j.unleased > 0:
		s.checkStalledReservations(j)
		s.checkStarvation(j)
	}
}

// checkRateSlots checks that a job has at most one slot more than its longest calls need, and that it doesn't waste
// its rate while slots are free.
func (s *slotWorld) checkRateSlots(j *slotJob, couldGrow bool) {
	interval := rates[j.rate]
	if needed := int(j.itemTime/interval) + 1; j.leases > needed+1 {
		s.checker.fail("job %d holds %d slots, but its rate needs %d", j.id, j.leases, needed)
	}
	if !couldGrow {
		j.rateUsedAt = s.now
	} else if unused := s.now - j.rateUsedAt; unused > interval+slotHeartbeat+time.Second {
		s.checker.fail("job %d has started no call for %v, although a slot is free", j.id, unused)
	}
}

// checkStalledReservations checks that a waiting job is kept off a free worker only by its own long items, or for a
// large batch that no long items hold up.
func (s *slotWorld) checkStalledReservations(j *slotJob) {
	longAgo := s.now - s.params.ledger.PreemptAfter
	for _, k := range s.fleet {
		isOwnLongItem := func(item *slotItem) bool { return item.job == j && item.began <= longAgo }
		startsSoon := func(other *slotJob) bool {
			return other != j && other.mayReserve() && k.hasRoom(other, longAgo-slotHeartbeat)
		}
		mayBeBarred := k.hadLongItem[j] || slices.ContainsFunc(k.items, isOwnLongItem)
		if k.hasRoom(j, s.now) && !mayBeBarred && !slices.ContainsFunc(s.jobs, startsSoon) {
			s.checker.fail("job %d waits while %s keeps slots free behind a long item", j.id, k.ID)
		}
	}
}

// checkStarvation checks that a user's only job starts behind any number of short items, and one job's long ones.
func (s *slotWorld) checkStarvation(j *slotJob) {
	if !j.mayReserve() || s.now-j.idleSince <= starvationTime {
		return
	}
	hasLongItems := func(other *slotJob) bool { return other != j && other.itemTime > shortItem }
	mayDelay := func(other *slotJob) bool { return other != j && (other.user == j.user || other.itemTime > longItem) }
	if countMatches(s.jobs, hasLongItems) <= 1 && !slices.ContainsFunc(s.jobs, mayDelay) {
		s.checker.fail("job %d starves: its large batch has waited for %v", j.id, s.now-j.idleSince)
	}
}
