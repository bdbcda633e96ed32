package python

import (
	"context"
	"math"
)

// This file replaces a process that an exception may have broken; health.go decides when. For a process that serves a
// single batch, that is simply done between two requests.
//
// A shared process must first finish the calls of all batches, so two semaphores work like a read-write lock whose
// waiting can be cancelled. Each running call holds one unit of callSemaphore, and whoever needs the process alone
// waits for all units. Units are acquired only under callAdmissionLock, so no new call starts during that wait.

// exclusiveCallWeight is the capacity of functionStep.callSemaphore, and thus the weight of a call that must run alone.
const exclusiveCallWeight = math.MaxInt32

// classifyCall classifies a call for the given number of records. Retries are numbered from 1, and 0 is the first call.
func (s *callSession) classifyCall(recordCount, retry int) callRole {
	policy := s.attempt.Calls.Policy()
	isFinalRetry := retry > 0 && retry >= policy.MaxRetries
	hasSeveralRecords := recordCount > 1 && s.callsOncePerRequest()

	switch {
	case policy.IsRetryOnOtherHost, isFinalRetry:
		return roleLastRetry
	case retry > 0, recordCount == 0:
		return roleIntermediateAttempt
	case hasSeveralRecords && policy.MaxRetries > 0:
		return roleIntermediateAttempt
	case hasSeveralRecords:
		return roleUnretriedBatch
	case policy.ExpectsFailures:
		return roleOutageProbe
	}
	return roleFirstCall
}

// admitCall prepares for a call by replacing the batch's process if it may be broken. The caller must call endCall
// after it has recorded the call's outcome.
//
// A shared process first finishes its running calls, whose success may still show that it is healthy. The old process
// always exits before its successor starts, because a GPU may not hold two models.
func (s *callSession) admitCall(role callRole) (endCall func(), err error) {
	if !s.sharesProcess || s.needsIsolatedProcess {
		return func() {}, s.replaceProcessIfBroken(role)
	}

	// Write the results first, so that a slow output never delays the calls of other batches.
	if err := s.flushResults(); err != nil {
		return nil, err
	}

	if err := s.callAdmissionLock.Acquire(s.ctx, 1); err != nil {
		return nil, context.Cause(s.ctx)
	}
	defer s.callAdmissionLock.Release(1)

	// Wait for an exclusive call to end, because its outcome affects the decision.
	if err := s.awaitCallSemaphore(1); err != nil {
		return nil, err
	}
	if err := s.acquireProcess(); err != nil {
		return nil, err
	}

	// Let the running calls finish, and then decide again, because their outcomes may change the decision.
	if s.shouldReplaceProcess(role) || s.callSemaphoreWeight(role) == exclusiveCallWeight {
		if err := s.awaitCallSemaphore(exclusiveCallWeight); err != nil {
			return nil, err
		}
		if err := s.replaceProcessIfBroken(role); err != nil {
			return nil, err
		}
	}

	units := s.callSemaphoreWeight(role)
	if err := s.callSemaphore.Acquire(s.ctx, units); err != nil {
		return nil, context.Cause(s.ctx)
	}
	return func() { s.callSemaphore.Release(units) }, nil
}

// awaitCallSemaphore waits until the given number of units are free. They stay free while the caller holds
// callAdmissionLock.
func (s *callSession) awaitCallSemaphore(units int64) error {
	if err := s.callSemaphore.Acquire(s.ctx, units); err != nil {
		return context.Cause(s.ctx)
	}
	s.callSemaphore.Release(units)
	return nil
}

func (s *callSession) callSemaphoreWeight(role callRole) int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.replacementPolicy.shouldRunExclusively(role) {
		return exclusiveCallWeight
	}
	return 1
}

func (s *callSession) shouldReplaceProcess(role callRole) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.replacementPolicy.shouldReplace(&s.process.health, role)
}

// replaceProcessIfBroken replaces the batch's process until it has one that the policy accepts for the call. No call
// may be running in the current process.
func (s *callSession) replaceProcessIfBroken(role callRole) error {
	for {
		if err := s.acquireProcess(); err != nil {
			return err
		}
		if !s.shouldReplaceProcess(role) {
			return nil
		}

		s.mu.Lock()
		s.replacementPolicy.recordReplacement(&s.process.health)
		s.mu.Unlock()

		s.processStopMu.Lock()
		s.process.isRetired.Store(true)
		s.process.StopGracefully()
		s.processStopMu.Unlock()
	}
}

// hasReplacedSinceSuccess reports whether a process has been replaced since the last successful call.
func (s *callSession) hasReplacedSinceSuccess() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.replacementPolicy.replacementsSinceSuccess > 0
}

func (s *callSession) processFailureCount() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.process.health.failedCallCount
}

// recordProcessHealth passes the outcome of a request's calls to the replacement policy.
func (s *callSession) recordProcessHealth(resp *callResponse, role callRole, failuresAtStart int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if resp.succeededCalls > 0 {
		s.replacementPolicy.recordSuccess(&s.process.health, failuresAtStart)
	}
	if f := resp.failure; f != nil && (f.kind == failureException || f.kind == failureTimeout) {
		s.replacementPolicy.recordFailure(&s.process.health, role, f.errorSite)
	}
}
