package pool

import (
	"slices"
	"time"
)

// This file decides how a pool replaces outdated workers, which were started with settings that have changed since.
// Waiting for them to become idle is not enough, because a busy worker would keep an old image, or access to a data
// root that has been withdrawn, for as long as there is work.
//
// The pool drains one outdated worker, and then requires a *trial*: a new worker must attach, and stay for the probation
// period. Only then is the next worker drained, so settings that don't work cost the pool one worker. The pool starts the
// trial worker even if the jobs don't need it. Otherwise a dip in demand would either stall the update, or let it drain
// all workers without any evidence that the new ones work.

const (
	// capacityTimeout is how long the first drain waits for pending workers. After that, the pool assumes that the
	// cluster has no capacity left, so that new workers can start only in place of outdated ones.
	capacityTimeout = 5 * time.Minute
	// drainRepeatInterval is how often the order to drain a worker is repeated, in case a failover has lost it.
	drainRepeatInterval = time.Minute
)

// rollingUpdate is the progress of replacing a pool's outdated workers.
type rollingUpdate struct {
	beganAt time.Time
	// draining is the allocation that was drained last, or nil. It may have ended.
	draining       *liveAllocation
	drainOrderedAt time.Time
	// trialBeganAt is the time after which the trial worker must attach. It is zero once the trial has succeeded.
	trialBeganAt time.Time
}

// advanceRollingUpdate returns the name of the outdated worker to drain now, or "".
func (s *scalingState) advanceRollingUpdate(now time.Time) string {
	if s.outdatedCount() == 0 {
		s.update = nil
		return ""
	}
	if s.update == nil {
		s.update = &rollingUpdate{beganAt: now}
	}
	u := s.update

	hasPassedTrial := func(alloc *liveAllocation) bool {
		return !alloc.IsOutdated && s.isHealthy(alloc) && alloc.firstAttachedAt.After(u.trialBeganAt)
	}
	if slices.ContainsFunc(s.allocations, hasPassedTrial) {
		u.trialBeganAt = time.Time{}
	}

	if !slices.Contains(s.allocations, u.draining) {
		// A worker that is not attached can't be drained, but it exits by itself after its idle timeout.
		next := slices.IndexFunc(s.allocations, func(alloc *liveAllocation) bool { return alloc.IsOutdated && s.isAttached(alloc) })
		awaitsPending := u.draining == nil && s.pendingCount() > 0 && now.Sub(u.beganAt) < capacityTimeout
		if next < 0 || awaitsPending || s.awaitsTrial(now) {
			return ""
		}
		u.draining = s.allocations[next]
		u.trialBeganAt = now
	} else if now.Sub(u.drainOrderedAt) < drainRepeatInterval {
		return ""
	}

	u.drainOrderedAt = now
	return s.attachedBySuffix[randomSuffix(u.draining.WorkerName)]
}

// awaitsTrial reports whether a new worker must succeed before the rolling update may drain another outdated one.
func (s *scalingState) awaitsTrial(now time.Time) bool {
	return !s.update.trialBeganAt.IsZero() || len(s.startFailureMessages(now)) > 0
}

// workersWantedForTrial returns the size at which the pool has room for a trial worker, or 0 if it needs none.
func (s *scalingState) workersWantedForTrial(now time.Time) int {
	isWaiting := func(alloc *liveAllocation) bool { return alloc.IsOutdated && alloc != s.update.draining }
	if s.update == nil || !s.awaitsTrial(now) || !slices.ContainsFunc(s.allocations, isWaiting) {
		return 0
	}
	return min(s.countAllocations(s.isHealthy)+1, s.maxWorkers)
}

// isHealthy reports whether a worker is attached, and has been for the probation period. Unlike isOnProbation, this
// doesn't excuse a worker after an outage of the coordinator, which is part of most upgrades.
func (s *scalingState) isHealthy(alloc *liveAllocation) bool {
	return s.isAttached(alloc) && alloc.lastAttachedAt.Sub(alloc.firstAttachedAt) >= s.probationPeriod
}

func (s *scalingState) outdatedCount() int {
	return s.countAllocations(func(alloc *liveAllocation) bool { return alloc.IsOutdated })
}
